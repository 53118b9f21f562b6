//! Notes whether transfers that need large packets get through, so that a timeout can point to a wrong MTU.

use std::fmt;

use super::FullFeature;
use crate::iscsi::commands::{Request, Transfer};

/// The MTU of standard Ethernet.
const STANDARD_FRAME_LEN: usize = 1500;
/// The operation codes of READ (6), (10), (12) and (16).
const READS: [u8; 4] = [0x08, 0x28, 0xa8, 0x88];

/// A transfer of this many bytes, which do not fit into a standard frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LargeTransfer {
    Read(usize),
    Write(usize),
}

impl LargeTransfer {
    fn of(request: &Request) -> Option<Self> {
        match &request.transfer {
            Transfer::Out(data) if data.len() > STANDARD_FRAME_LEN => Some(Self::Write(data.len())),
            // Other commands only offer room for their answer, which is usually short.
            Transfer::In(len) if *len as usize > STANDARD_FRAME_LEN && READS.contains(&request.cdb[0]) => {
                Some(Self::Read(*len as usize))
            }
            _ => None,
        }
    }
}

impl fmt::Display for LargeTransfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read(len) => write!(f, "a read of {len} bytes"),
            Self::Write(len) => write!(f, "a write of {len} bytes"),
        }
    }
}

/// The directions in which the target has answered a large transfer. A network can fail in only one.
#[derive(Debug, Default)]
pub(super) struct Passed {
    read: bool,
    write: bool,
}

impl Passed {
    /// Notes that the target has answered `request`.
    pub(super) fn note(&mut self, request: &Request) {
        match LargeTransfer::of(request) {
            Some(LargeTransfer::Read(_)) => self.read = true,
            Some(LargeTransfer::Write(_)) => self.write = true,
            None => {}
        }
    }

    const fn includes(&self, transfer: LargeTransfer) -> bool {
        match transfer {
            LargeTransfer::Read(_) => self.read,
            LargeTransfer::Write(_) => self.write,
        }
    }
}

impl FullFeature {
    /// A large transfer that is outstanding on a silent connection, if none like it has been answered before.
    pub(crate) fn stalled_transfer(&self) -> Option<LargeTransfer> {
        for task in self.tasks.values() {
            // If the target answers pings, its storage is slow, and the network is not at fault.
            if task.sent.is_some()
                && self.is_pinging(task.cid)
                && let Some(transfer) = LargeTransfer::of(&task.request)
                && !self.passed.includes(transfer)
            {
                return Some(transfer);
            }
        }
        None
    }
}
