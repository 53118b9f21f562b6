//! What the machine asks for, what it is told, and what comes of it.

use lunkeep_common::scsi::persistent::Key;

use super::bucket::{BucketError, Entry};
use super::resource::Mode;

/// Number of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CommandId(pub u64);

/// Number of a request for a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// What is to be done. Several may be under way at once. Blocks are counted from the beginning of the lock area.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Reads so many blocks.
    Read {
        /// The first.
        block: u64,
        /// How many.
        blocks: u32,
    },
    /// COMPARE AND WRITE of one block, on stable storage when it is answered.
    CompareAndWrite {
        /// Which.
        block: u64,
        /// What must be there.
        expected: Vec<u8>,
        /// What is there then.
        new: Vec<u8>,
    },
    /// READ KEYS: looked up after this was asked, and not before.
    ReadKeys,
    /// PREEMPT AND ABORT of this key, for whose departure a proof was given.
    Fence {
        /// Whose.
        victim: Key,
    },
    /// The owner is shut out. What it left half done is to be put in order now; nobody else does so, and nobody gets its locks before
    /// this is answered. It may come again, here or at another node, as long as not one of the locks was freed.
    Recover {
        /// The dead.
        victim: Key,
        /// What it holds.
        locks: Vec<Entry>,
    },
}

/// How a command ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// Done.
    Good,
    /// The blocks that were read.
    Data(Vec<u8>),
    /// COMPARE AND WRITE found something else.
    Miscompare,
    /// The registered keys.
    Keys(Vec<Key>),
    /// RESERVATION CONFLICT, or the claim is lost: the node is shut out.
    ShutOut,
    /// It failed, and changed nothing and will not.
    Failed(String),
    /// Nobody knows. It may even be done later.
    Unknown,
}

/// What happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The lock is there.
    Granted {
        /// For whom.
        id: RequestId,
    },
    /// Others have it, and the request did not want to wait.
    Refused {
        /// Whose.
        id: RequestId,
        /// Who has it, or waits for it already.
        by: Vec<Key>,
    },
    /// There will be no lock.
    Failed {
        /// For whom.
        id: RequestId,
        /// Why.
        error: LockError,
    },
    /// Somebody waits for what is held. To be answered with a release or a downgrade, as soon as that suits.
    Wanted {
        /// By whom it is held.
        id: RequestId,
        /// What is waited for.
        mode: Mode,
    },
    /// The lock is held in another mode now.
    Converted {
        /// By whom.
        id: RequestId,
        /// How.
        mode: Mode,
    },
    /// Others share the lock: it stays shared.
    NotConverted {
        /// Whose.
        id: RequestId,
    },
    /// A release is on the unit; or the lock is kept for the next who wants it here.
    Released {
        /// Whose.
        id: RequestId,
    },
    /// An owner was asked and has not answered for so long. Whoever decides on membership may say that it has departed.
    Silent {
        /// Its key.
        owner: Key,
    },
    /// Locks of the dead were freed.
    Recovered {
        /// Its key.
        owner: Key,
    },
    /// What a dead node left could not be put in order. It is tried again.
    NotRecovered {
        /// Why.
        reason: String,
    },
    /// This node is shut out: all its locks are gone. Nothing more happens.
    Lost,
}

/// Why there is no lock.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LockError {
    /// The block cannot be used.
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// No room.
    #[error("the lock block for this name is full")]
    Full,
    /// The device refuses.
    #[error("{0}")]
    Device(String),
}
