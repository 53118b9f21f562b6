//! Checks and executes one request, and encodes its reply.

use std::iter;

use bytes::Bytes;
use tracing::debug;

use super::errno;
use super::export::Export;
use super::negotiation::{ALLOCATION_CONTEXT, Negotiated};
use super::wire::{Chunk, Command, Request, allocation, command, simple_reply};
use crate::block::{Extent, ExtentKind, Io, IoError};
use crate::limits::{NBD_EXTENTS_MAX, NBD_TRANSFER_LEN_MAX};

/// A request and its payload.
pub(super) struct Job<'a> {
    pub(super) export: &'a Export,
    pub(super) negotiated: Negotiated,
    pub(super) request: Request,
    pub(super) data: Bytes,
}

/// A request's NBD error code and message.
struct RequestError(u32, String);

impl RequestError {
    fn invalid(why: impl Into<String>) -> Self {
        Self(errno::EINVAL, why.into())
    }
}

impl From<IoError> for RequestError {
    fn from(error: IoError) -> Self {
        debug!(%error, "an NBD request failed");
        Self(errno::of(&error), error.to_string())
    }
}

impl Job<'_> {
    /// Executes the request, and returns the reply's header and data.
    pub(super) async fn run(self) -> (Bytes, Bytes) {
        let Request { cookie, offset, len, command, .. } = self.request;
        let done = match command {
            Command::BlockStatus => return (self.block_status().await, Bytes::new()),
            _ => self.execute().await,
        };
        match done {
            Err(refusal) => (self.refused(&refusal), Bytes::new()),
            Ok(data) if !self.negotiated.structured => (simple_reply(cookie, 0), data),
            Ok(data) if command == Command::Read => (Chunk::Data { offset, len }.encode(cookie), data),
            Ok(_) => (Chunk::None.encode(cookie), Bytes::new()),
        }
    }

    fn refused(&self, RequestError(errno, message): &RequestError) -> Bytes {
        let cookie = self.request.cookie;
        if self.negotiated.structured {
            Chunk::Error { errno: *errno, message }.encode(cookie)
        } else {
            simple_reply(cookie, *errno)
        }
    }

    /// Executes any command except NBD_CMD_BLOCK_STATUS. Returns the data of a read.
    async fn execute(&self) -> Result<Bytes, RequestError> {
        let Request { offset, len, flags, command, .. } = self.request;
        self.check()?;
        let (force_unit_access, len) = (flags & command::FUA != 0, u64::from(len));
        let device = &self.export.device;
        let io = match command {
            Command::Read => Io::Read { offset, len },
            Command::Write => Io::Write { offset, data: self.data.clone(), force_unit_access },
            Command::Flush => Io::Flush,
            Command::WriteZeroes => {
                let may_unmap = flags & command::NO_HOLE == 0;
                Io::WriteZeroes { offset, len, may_unmap, force_unit_access }
            }
            Command::Trim => Io::Unmap { ranges: iter::once(offset..offset.saturating_add(len)).collect() },
            Command::Disconnect | Command::BlockStatus | Command::Unknown(_) => {
                return Err(RequestError::invalid("unsupported command"));
            }
        };
        let data = device.submit(io).await?;
        if command == Command::Trim && force_unit_access {
            device.submit(Io::Flush).await?;
        }
        if command == Command::Read && data.len() as u64 != len {
            return Err(RequestError(errno::EIO, "the device returned the wrong number of bytes".into()));
        }
        Ok(data)
    }

    /// Validates flags, range and permissions ("Request message", "Block size constraints").
    fn check(&self) -> Result<(), RequestError> {
        let Request { offset, len, flags, command: kind, .. } = self.request;
        let geometry = self.export.device.geometry();
        let allowed = match kind {
            Command::Read => command::FUA | if self.negotiated.structured { command::DF } else { 0 },
            Command::WriteZeroes => command::FUA | command::NO_HOLE,
            Command::BlockStatus => command::FUA | command::REQ_ONE,
            _ => command::FUA,
        };
        if flags & !allowed != 0 {
            return Err(RequestError::invalid(format!("flags {flags:#x} are invalid for this command")));
        }
        let writes = matches!(kind, Command::Write | Command::Trim | Command::WriteZeroes);
        if writes && self.export.is_read_only(&geometry) {
            return Err(RequestError(errno::EPERM, "the export is read-only".into()));
        }
        if kind == Command::Trim && !geometry.unmap {
            return Err(RequestError::invalid("the LUN cannot unmap"));
        }
        if kind == Command::Flush {
            let zero = offset == 0 && len == 0;
            return if zero {
                Ok(())
            } else {
                Err(RequestError::invalid("a flush must have zero offset and length"))
            };
        }
        if matches!(kind, Command::Read | Command::Write) && len > NBD_TRANSFER_LEN_MAX {
            return Err(RequestError::invalid(format!("{len} bytes are more than {NBD_TRANSFER_LEN_MAX}")));
        }
        let (len, block_len) = (u64::from(len), u64::from(geometry.block_len));
        if len == 0 || !offset.is_multiple_of(block_len) || !len.is_multiple_of(block_len) {
            return Err(RequestError::invalid(format!(
                "{len} bytes at {offset} are not aligned to blocks of {block_len}"
            )));
        }
        if offset.checked_add(len).is_none_or(|end| end > geometry.size) {
            // The NBD specification ("Error values") prescribes ENOSPC for writes, and EINVAL for reads and
            // trims.
            let errno = if writes && kind != Command::Trim { errno::ENOSPC } else { errno::EINVAL };
            return Err(RequestError(errno, format!("the LUN ends at {}", geometry.size)));
        }
        Ok(())
    }

    async fn block_status(&self) -> Bytes {
        match self.extents().await {
            Ok(extents) => Chunk::BlockStatus { context: ALLOCATION_CONTEXT, extents: &extents }
                .encode(self.request.cookie),
            Err(refusal) => self.refused(&refusal),
        }
    }

    async fn extents(&self) -> Result<Vec<(u32, u32)>, RequestError> {
        if !self.negotiated.allocation {
            return Err(RequestError::invalid("no metadata context was selected"));
        }
        self.check()?;
        let Request { offset, len, flags, .. } = self.request;
        let extents = match self.export.device.extents(offset..offset + u64::from(len)) {
            Some(answer) => answer.await?,
            // The device has stopped reporting extents since the negotiation, so everything counts as data.
            None => vec![Extent { len: len.into(), kind: ExtentKind::Data }],
        };
        let most = if flags & command::REQ_ONE != 0 { 1 } else { NBD_EXTENTS_MAX };
        let cut = states(&extents, len, most);
        if cut.is_empty() {
            return Err(RequestError(errno::EIO, "the device reported no status for these blocks".into()));
        }
        Ok(cut)
    }
}

/// Converts extents to at most `most` (length, state) pairs within the requested `left` bytes, merging
/// neighbours of equal state.
fn states(extents: &[Extent], mut left: u32, most: usize) -> Vec<(u32, u32)> {
    let mut found: Vec<(u32, u32)> = Vec::new();
    for extent in extents {
        let len = u32::try_from(extent.len).unwrap_or(u32::MAX).min(left);
        let state = match extent.kind {
            ExtentKind::Data => 0,
            ExtentKind::Hole => allocation::HOLE | allocation::ZERO,
            ExtentKind::Zero => allocation::ZERO,
        };
        if len == 0 {
            break;
        }
        let full = found.len() == most;
        match found.last_mut() {
            Some((before, same)) if *same == state => *before += len,
            _ if full => break,
            _ => found.push((len, state)),
        }
        left -= len;
    }
    found
}
