//! Identifies the cache that holds a disk's unflushed writes, so that the next process can tell whether they are
//! still there.

use std::path::PathBuf;

use lunkeep_host::{Answer, instance};
use serde::{Deserialize, Serialize};

/// The place in which a disk keeps acknowledged writes until they are flushed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteCache {
    /// The [`instance`] of a cache that outlives this process, such as the page cache of one mount.
    pub id: String,
    /// The private directory with the socket of the LUN's `qemu-nbd`, which has a cache of its own. It removes
    /// the socket after it has closed the image.
    pub qemu: Option<PathBuf>,
    /// Whether opening the disk showed that writes of the previous process were lost.
    #[serde(skip)]
    pub has_lost_writes: bool,
}

impl WriteCache {
    /// Whether this cache, or the storage, is known to have all that was in `previous`.
    pub(super) fn continues(&self, previous: &Self) -> bool {
        let has_qemu_closed = match &previous.qemu {
            Some(directory) => directory.read_dir().is_ok_and(|mut entries| entries.next().is_none()),
            None => true,
        };
        instance::has_ended(&previous.id, &self.id) == Answer::No && !self.has_lost_writes && has_qemu_closed
    }
}
