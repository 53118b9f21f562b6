//! A connection to the server: the handshake that the kernel leaves to user space, and a keepalive.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::SETUP_LIMIT;
use crate::limits::NBD_OPTION_LEN_MAX;
use crate::nbd::wire::{
    Command, IHAVEOPT, NBDMAGIC, OptionReply, REPLY_LEN, Request, handshake, info, option,
};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Geometry {
    pub(super) size: u64,
    pub(super) block_len: u32,
    /// Transmission flags.
    pub(super) flags: u16,
}

/// A connection to the default export, in the transmission phase with simple replies.
pub(super) struct Session {
    pub(super) stream: UnixStream,
    pub(super) geometry: Geometry,
}

impl Session {
    pub(super) async fn open(server: &Path) -> io::Result<Self> {
        let opened = timeout(SETUP_LIMIT, Self::negotiate(server)).await.map_err(io::Error::from).flatten();
        opened.map_err(|error| io::Error::other(format!("cannot connect to {}: {error}", server.display())))
    }

    async fn negotiate(server: &Path) -> io::Result<Self> {
        let refused = || io::Error::other("the NBD handshake failed");
        let mut stream = UnixStream::connect(server).await?;
        if stream.read_u64().await? != NBDMAGIC || stream.read_u64().await? != IHAVEOPT {
            return Err(refused());
        }
        stream.read_u16().await?;
        stream.write_u32(handshake::FIXED_NEWSTYLE.into()).await?;
        stream.write_u64(IHAVEOPT).await?;
        // The option's 8 bytes: an empty name, and one information request.
        for word in [option::GO, 8, 0, 1 << 16 | u32::from(info::BLOCK_SIZE)] {
            stream.write_u32(word).await?;
        }
        let mut geometry = Geometry::default();
        loop {
            // Skip the reply's magic number and option code.
            stream.read_exact(&mut [0; 12]).await?;
            let (reply, len) = (stream.read_u32().await?, stream.read_u32().await?);
            if reply == OptionReply::Ack as u32 {
                return Ok(Self { stream, geometry });
            }
            if reply != OptionReply::Info as u32 || len > NBD_OPTION_LEN_MAX {
                return Err(refused());
            }
            let mut data = vec![0; len as usize];
            stream.read_exact(&mut data).await?;
            let mut data = data.as_slice();
            match data.read_u16().await? {
                info::EXPORT => {
                    (geometry.size, geometry.flags) = (data.read_u64().await?, data.read_u16().await?)
                }
                info::BLOCK_SIZE => geometry.block_len = data.read_u32().await?,
                _ => {}
            }
        }
    }

    /// Returns when the server has closed the connection, or has not responded for `silence` seconds.
    pub(super) async fn watch(mut self, silence: Option<u64>) -> io::Error {
        // Ping with a zero-length read. The server rejects it without contacting the target, so a slow target
        // does not cause a timeout.
        let ping = Request { flags: 0, command: Command::Read, cookie: 0, offset: 0, len: 0 }.encode();
        while timeout(SECOND, self.stream.read_u8()).await.is_err() {
            let Some(silence) = silence else { continue };
            let mut reply = pin!(async {
                self.stream.write_all(&ping).await?;
                self.stream.read_exact(&mut [0; REPLY_LEN]).await
            });
            // Wait in one-second steps, so that a long pause of the whole machine uses up only one second of
            // the timeout.
            let mut waited = 0;
            while timeout(SECOND, &mut reply).await.is_err() {
                waited += 1;
                if waited >= silence.max(2) {
                    return io::Error::other(format!("the server has not responded for {waited} s"));
                }
            }
        }
        io::Error::other("the server has closed the connection")
    }
}
