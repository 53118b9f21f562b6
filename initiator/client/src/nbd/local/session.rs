//! A connection to the server: the handshake that the kernel leaves to user space, and a keepalive.

use std::io;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::SETUP_LIMIT;
use crate::nbd::client::negotiate;
use crate::nbd::wire::client::Export;
use crate::nbd::wire::{Command, REPLY_LEN, Request};

const SECOND: Duration = Duration::from_secs(1);

/// A connection to the default export, in the transmission phase with simple replies.
pub(super) struct Session {
    pub(super) stream: UnixStream,
    pub(super) export: Export,
}

impl Session {
    pub(super) async fn open(server: &Path) -> io::Result<Self> {
        let open = async {
            let mut stream = UnixStream::connect(server).await?;
            let export = negotiate(&mut stream).await?;
            Ok(Self { stream, export })
        };
        let opened = timeout(SETUP_LIMIT, open).await.map_err(io::Error::from).flatten();
        opened.map_err(|error| io::Error::other(format!("cannot connect to {}: {error}", server.display())))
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
