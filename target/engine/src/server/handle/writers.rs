//! The check that keeps a LUN's content from being replaced under a host that uses it.
//!
//! Linux and QEMU ignore the unit attention of a new medium, so their cached metadata and later writes would
//! corrupt the new content. A writer that is not logged in may have ended for good, so it does not prevent the
//! change. Its I/O fails instead if it returns without attaching the disk again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lunkeep_common::name::IscsiName;

use super::{ChangeError, ServerHandle};
use crate::lun::unflushed;
use crate::lun::unit::Unit;
use crate::lun::writers::Writers;

/// The most initiators that an error names.
const NAMED_MAX: usize = 3;

/// Finds the initiators that have written to a LUN and are logged in. Takes no lock of a session, so it can
/// run while the logical unit is locked.
pub(super) struct Check {
    target: IscsiName,
    number: u16,
    writers: Arc<Writers>,
    /// The writers that were not logged in when the check was prepared.
    absent: BTreeSet<IscsiName>,
    /// The node names in the InitiatorAlias of the others.
    nodes: BTreeMap<IscsiName, String>,
}

impl Check {
    pub(super) fn run(&self) -> Result<(), ChangeError> {
        let initiators: Vec<_> = self.writers.names().difference(&self.absent).cloned().collect();
        if initiators.is_empty() {
            return Ok(());
        }
        let node = |name| self.nodes.get(name).cloned().unwrap_or_else(|| name.to_string());
        let nodes = initiators.iter().map(node).collect();
        Err(ChangeError::InUse { target: self.target.clone(), number: self.number, initiators, nodes })
    }

    /// Fails the I/O of the absent writers. Returns those for which that is new, and must be stored.
    pub(super) fn exclude_absent(self, unit: &Arc<Unit>) -> BTreeSet<IscsiName> {
        let mut excluded = self.absent;
        excluded.retain(|name| unit.lock().discard_writes_of(name));
        if !excluded.is_empty() {
            unflushed::start(unit);
        }
        excluded
    }
}

impl ServerHandle {
    pub(super) fn writers(&self, target: &IscsiName, number: u16, unit: &Arc<Unit>) -> Check {
        let mut absent = unit.writers.names();
        let mut nodes = BTreeMap::new();
        // Another target may export the unit too.
        for session in self.shared.sessions.all() {
            if !session.has_left.load(Ordering::Relaxed) && session.view.has(unit) {
                let Some(port) = &session.target else { continue };
                let initiator = &session.initiator;
                absent.remove(&initiator.name);
                let alias = self.shared.events.ports.alias(initiator, port);
                nodes.extend(alias.map(|name| (initiator.name.clone(), name.node)));
            }
        }
        Check { target: target.clone(), number, writers: unit.writers.clone(), absent, nodes }
    }

    /// Fails with [`ChangeError::InUse`] if an initiator that is logged in has written to the LUN.
    #[doc(hidden)]
    pub fn refuse_writers(&self, target: &IscsiName, number: u16) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        self.writers(target, number, &unit).run()
    }
}

pub(super) fn list(nodes: &[String]) -> String {
    let named = nodes[..nodes.len().min(NAMED_MAX)].join(", ");
    match nodes.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
