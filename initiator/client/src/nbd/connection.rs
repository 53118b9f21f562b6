//! Serves one NBD client: the handshake, then concurrent requests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, split};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::export::Export;
use super::fail_stop::FailStop;
use super::negotiation::{Negotiated, Negotiation, Step};
use super::transmission::{ConnectionError, transmit};
use super::wire::{IHAVEOPT, NBDMAGIC, OPTION_LEN, handshake, option_header};
use crate::limits::{
    NBD_HANDSHAKE_LIMIT, NBD_OPTION_LEN_MAX, NBD_OPTIONS_MAX, NBD_REFRESH_LIMIT, NBD_REPLY_LIMIT,
};

/// Timeouts for a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Time to finish the handshake.
    pub(super) handshake: Duration,
    /// Time to read the remaining replies when the connection ends.
    pub(super) replies: Duration,
}

/// Bytes per receive call: a batch of short writes. Most of a longer payload bypasses the buffer.
const RECEIVE_LEN: usize = 64 * 1024;

/// Serves one client until it disconnects or `end` is cancelled. Accepted requests complete before this
/// returns. Once the device has lost acknowledged writes, all requests of this client fail.
///
/// # Errors
/// Fails if the socket breaks, the client violates the protocol, or the handshake times out.
pub async fn serve_connection<S>(
    stream: S,
    export: &Export,
    end: &CancellationToken,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let device = Arc::new(FailStop::new(export.device.clone(), CancellationToken::new()));
    serve_one_of(stream, &[Export { device, ..export.clone() }], end).await
}

/// [`serve_connection`] for a client that chooses among several exports.
pub(super) async fn serve_one_of<S>(
    stream: S,
    exports: &[Export],
    end: &CancellationToken,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let timeouts = Timeouts { handshake: NBD_HANDSHAKE_LIMIT, replies: NBD_REPLY_LIMIT };
    serve_with_timeouts(stream, exports, end, timeouts).await
}

/// [`serve_one_of`] with custom timeouts.
pub(super) async fn serve_with_timeouts<S>(
    stream: S,
    exports: &[Export],
    end: &CancellationToken,
    timeouts: Timeouts,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (reader, mut writer) = split(stream);
    let mut reader = BufReader::with_capacity(RECEIVE_LEN, reader);
    let negotiated = tokio::select! {
        negotiated = timeout(timeouts.handshake, negotiate(&mut reader, &mut writer, exports)) => negotiated,
        () = end.cancelled() => return Ok(()),
    };
    match negotiated.map_err(|_| ConnectionError::Slow)?? {
        Some((export, negotiated)) => {
            transmit(reader, writer, export, negotiated, end, timeouts.replies).await
        }
        None => Ok(()),
    }
}

/// Runs the handshake. Returns `None` if it ends cleanly without entering the transmission phase.
async fn negotiate<'a, R, W>(
    reader: &mut R,
    writer: &mut W,
    exports: &'a [Export],
) -> Result<Option<(&'a Export, Negotiated)>, ConnectionError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    writer.write_u64(NBDMAGIC).await?;
    writer.write_u64(IHAVEOPT).await?;
    writer.write_u16(handshake::FIXED_NEWSTYLE | handshake::NO_ZEROES).await?;
    writer.flush().await?;
    let flags = reader.read_u32().await?;
    let mut negotiation =
        Negotiation::new(exports, flags).ok_or(ConnectionError::Protocol("unknown client flag"))?;
    let mut out = BytesMut::new();
    for _ in 0..NBD_OPTIONS_MAX {
        let mut header = [0; OPTION_LEN];
        reader.read_exact(&mut header).await?;
        let (option, len) =
            option_header(&header).ok_or(ConnectionError::Protocol("bad magic number in an option"))?;
        let step = if len > NBD_OPTION_LEN_MAX {
            skip(reader, len).await?;
            negotiation.too_big(option, &mut out)
        } else {
            let mut data = vec![0; len as usize];
            reader.read_exact(&mut data).await?;
            if let Some(export) = negotiation.reports_size_of(option, &data) {
                // On timeout, report the last known size.
                drop(timeout(NBD_REFRESH_LIMIT, export.device.refresh()).await);
            }
            negotiation.handle(option, &data, &mut out)
        };
        writer.write_all(&out).await?;
        writer.flush().await?;
        out.clear();
        match step {
            Step::Option => {}
            Step::Transmit(export, negotiated) => return Ok(Some((export, negotiated))),
            Step::Close => return Ok(None),
        }
    }
    Err(ConnectionError::Protocol("too many options"))
}

/// Reads and discards `len` bytes.
async fn skip<R: AsyncRead + Unpin>(reader: &mut R, len: u32) -> io::Result<()> {
    let mut limited = reader.take(len.into());
    let skipped = tokio::io::copy(&mut limited, &mut tokio::io::sink()).await?;
    if skipped == u64::from(len) { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}
