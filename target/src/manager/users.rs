//! Finds who would be affected if the content of LUNs were replaced or deleted.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::inventory::Named;
use super::refusal::ApiError;
use super::state::Manager;
use crate::image::Disk as _;
use crate::refusal::Code;
use crate::server::ChangeError;

/// Who has access to some disks.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Users {
    /// The number of disks.
    pub(crate) disks: usize,
    /// One LUN for each disk.
    pub(crate) luns: Vec<UsedLun>,
    /// Every target that exports one of them.
    pub(crate) targets: Vec<String>,
    /// Every node that is logged in and sees one of them.
    pub(crate) hosts: Vec<String>,
    /// Whether one of them is reserved, or was written by a host that is still logged in. A change then needs
    /// `force`.
    pub(crate) in_use: bool,
    /// Changes with any other field. A revert, delete or remove that names it is then refused.
    pub(crate) fingerprint: String,
}

/// A disk and its use.
#[derive(Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct UsedLun {
    /// `TARGET/NUMBER`.
    pub(crate) lun: String,
    /// The image.
    pub(crate) path: PathBuf,
    /// Distinguishes the disk from another that had the same number and path.
    pub(crate) identity: String,
    /// The size in bytes.
    pub(crate) size: u64,
    /// Whether it is reserved.
    pub(crate) reserved: bool,
    /// Whether it has registrations.
    pub(crate) registered: bool,
    /// The logged-in nodes that have written to it.
    pub(crate) writers: Vec<String>,
}

impl Manager {
    /// Fails unless `disks` and their users are those that the client has seen. The caller has locked `disks`.
    pub(super) fn refuse_unseen(&self, disks: &[Named], fingerprint: Option<&str>) -> Result<(), ApiError> {
        if fingerprint.is_some_and(|seen| seen != self.users_of(disks).fingerprint) {
            return Err(ApiError::conflict(
                Code::Changed,
                "the disks or their users have changed, so nothing was done; check them and confirm again",
            ));
        }
        Ok(())
    }

    pub(super) fn users_of(&self, disks: &[Named]) -> Users {
        let units = BTreeSet::from_iter(disks.iter().map(|named| named.lun.naa));
        let exports = self.inventory.luns().into_iter().filter(|(_, lun)| units.contains(&lun.naa));
        let exports = Vec::from_iter(exports.map(|(address, _)| address));
        let ports = &self.server.events().ports;
        let hosts = self.server.sessions().into_iter().filter_map(|session| {
            let port = session.target?;
            let sees =
                exports.iter().any(|lun| lun.target == port.name && session.luns.contains(&lun.number));
            sees.then(|| ports.name(&session.initiator, &port).node)
        });
        let hosts = Vec::from_iter(BTreeSet::from_iter(hosts));
        let targets = Vec::from_iter(BTreeSet::from_iter(exports.iter().map(|lun| lun.target.to_string())));
        let served = self.server.targets();
        let used = |named: &Named| {
            let target = served.iter().find(|target| target.name == named.target);
            let status = target.and_then(|target| target.luns.iter().find(|lun| lun.number == named.number));
            let writers = match self.server.refuse_writers(&named.target, named.number) {
                Err(ChangeError::InUse { nodes, .. }) => nodes,
                _ => Vec::new(),
            };
            let path = named.lun.image().spec.path.clone();
            UsedLun {
                lun: named.name(),
                path,
                identity: named.lun.naa.to_string(),
                size: named.lun.disk.geometry().size,
                reserved: status.is_some_and(|status| status.reserved),
                registered: status.is_some_and(|status| !status.record.registrations.is_empty()),
                writers,
            }
        };
        let luns = Vec::from_iter(disks.iter().map(used));
        let mut hasher = DefaultHasher::new();
        (&luns, &targets, &hosts).hash(&mut hasher);
        Users {
            disks: luns.len(),
            in_use: luns.iter().any(|lun| lun.reserved || !lun.writers.is_empty()),
            fingerprint: format!("{:016x}", hasher.finish()),
            luns,
            targets,
            hosts,
        }
    }
}
