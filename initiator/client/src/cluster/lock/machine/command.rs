//! The state machine's commands, their results, and its events.

use lunkeep_common::scsi::persistent::Key;

use super::bucket::{BucketError, Entry};
use super::resource::Mode;

/// Identifies a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Identifies a lock request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An operation for the driver to execute. Several may be in flight. Block numbers are relative to the lock
/// area.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Read blocks.
    Read {
        /// The first block.
        block: u64,
        /// The number of blocks.
        blocks: u32,
    },
    /// COMPARE AND WRITE of one block. It must be durable on completion.
    CompareAndWrite {
        /// The block.
        block: u64,
        /// The expected contents.
        expected: Vec<u8>,
        /// The new contents.
        new: Vec<u8>,
    },
    /// READ KEYS. The result must be read after this command was issued, not taken from a cache.
    ReadKeys,
    /// Fence a node that was evicted from the cluster, with PREEMPT AND ABORT.
    Fence {
        /// The key to preempt.
        victim: Key,
    },
    /// Repair the incomplete work of a fenced owner. No other node recovers it concurrently, and its locks
    /// are not granted until this completes. The command may be repeated, here or on another node, but never
    /// after the first of the locks has been freed.
    Recover {
        /// The dead owner's key.
        victim: Key,
        /// The locks that it holds.
        locks: Vec<Entry>,
    },
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Success.
    Good,
    /// The blocks that were read.
    Data(Vec<u8>),
    /// COMPARE AND WRITE found different contents.
    Miscompare,
    /// The registered keys.
    Keys(Vec<Key>),
    /// The node is fenced: RESERVATION CONFLICT, or the claim is lost.
    ShutOut,
    /// The command failed. It had no effect and cannot take effect later.
    Failed(String),
    /// The outcome is unknown. The command may still take effect later.
    Unknown,
}

/// Completes "the command ended with".
impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Good => f.write_str("GOOD"),
            Self::Data(_) => f.write_str("blocks of data"),
            Self::Miscompare => f.write_str("MISCOMPARE"),
            Self::Keys(_) => f.write_str("a list of keys"),
            Self::ShutOut => f.write_str("this node being fenced"),
            Self::Failed(reason) => write!(f, "a failure: {reason}"),
            Self::Unknown => f.write_str("an unknown outcome"),
        }
    }
}

/// A notification from the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The lock was granted.
    Granted {
        /// The request.
        id: RequestId,
    },
    /// A non-blocking request met a conflict.
    Refused {
        /// The request.
        id: RequestId,
        /// The conflicting holders and earlier waiters.
        by: Vec<Key>,
    },
    /// The request failed.
    Failed {
        /// The request.
        id: RequestId,
        /// The cause.
        error: LockError,
    },
    /// A conflicting request is waiting. The holder should release or downgrade the lock when convenient.
    Wanted {
        /// The holder's request.
        id: RequestId,
        /// The mode that the waiter wants.
        mode: Mode,
    },
    /// The lock's mode was changed.
    Converted {
        /// The request.
        id: RequestId,
        /// The new mode.
        mode: Mode,
    },
    /// An upgrade was refused because there are other holders. The lock stays shared.
    NotConverted {
        /// The request.
        id: RequestId,
    },
    /// The lock was released. It was either released on the LUN, or stays cached on this node for the next
    /// local request.
    Released {
        /// The request.
        id: RequestId,
    },
    /// A lock holder has not acknowledged a liveness probe within [`Pace::silence`](super::Pace::silence).
    /// The membership layer may decide to evict that node.
    Silent {
        /// The owner's key.
        owner: Key,
    },
    /// A dead owner's locks were freed.
    Recovered {
        /// The owner's key.
        owner: Key,
    },
    /// Fencing or recovering a dead node failed, and will be retried.
    NotRecovered {
        /// The error message.
        reason: String,
    },
    /// This node is fenced and has lost all its locks. No further events follow.
    Lost,
}

/// Why a lock request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// The lock block is corrupt or holds foreign data.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The lock block has no space for another entry.
    #[error("the lock block for this name is full")]
    Full,
    /// The device reported an error.
    #[error("{0}")]
    Device(String),
}
