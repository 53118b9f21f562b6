//! The disks that initiators have under their LUN numbers, for the next start of a server on the same address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::HostFiles;
use super::record::{self, Record};

/// The NAA designator of the disk under each LUN number. It is folded to 8 bytes, and includes the block size.
pub(crate) type Disks = BTreeMap<u16, u64>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct KnownDisks {
    /// By the names of the initiator and the target, both as ports and as nodes.
    pub(crate) nexuses: BTreeMap<String, Disks>,
}

impl Record for KnownDisks {
    const KIND: &'static str = "known disks";
    const VERSION: u32 = 1;
}

impl KnownDisks {
    /// The file in `folder` for the server whose first portal is `portal`.
    pub(crate) fn path(folder: &Path, portal: SocketAddr) -> PathBuf {
        folder.join(format!("initiators-{}-{}.json", portal.ip(), portal.port()).replace(':', "_"))
    }

    pub(crate) fn load(path: &Path) -> Result<Self, StoreError> {
        record::load(&HostFiles, path).map(Option::unwrap_or_default)
    }

    pub(crate) fn save(&self, path: &Path) -> Result<(), StoreError> {
        record::save(&HostFiles, path, self)
    }
}
