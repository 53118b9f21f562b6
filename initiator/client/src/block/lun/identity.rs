//! Tracks which initiator ports this process uses at which target portal groups.
//!
//! Two sessions of one initiator port at one portal group would keep evicting each other. A file lock on the
//! ISID (the path slot in `engine::state`) prevents that between processes, and this module prevents it
//! within a process.

use std::collections::HashSet;

use lunkeep_common::name::{IscsiName, PortalGroupTag};
use parking_lot::Mutex;

use crate::iscsi::engine::Identity;

static USED: Mutex<Option<HashSet<Port>>> = Mutex::new(None);

type Port = (IscsiName, [u8; 6], IscsiName, Option<PortalGroupTag>);

/// A guard that marks an initiator port as in use at one target portal group until it is dropped.
#[derive(Debug)]
pub(super) struct PortInUse(Port);

impl PortInUse {
    /// Marks the initiator port as in use at `group`. Returns `None` if it is already in use there.
    pub(super) fn take(
        identity: &Identity,
        target: &IscsiName,
        group: Option<PortalGroupTag>,
    ) -> Option<Self> {
        let port = (identity.name.clone(), identity.isid.0, target.clone(), group);
        let mut used = USED.lock();
        used.get_or_insert_default().insert(port.clone()).then(|| Self(port))
    }
}

impl Drop for PortInUse {
    fn drop(&mut self) {
        if let Some(used) = USED.lock().as_mut() {
            used.remove(&self.0);
        }
    }
}
