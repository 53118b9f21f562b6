//! The check that keeps a LUN's content from being replaced under a host that uses it.
//!
//! Linux and QEMU ignore the unit attention of a new medium, so their cached metadata and later writes would
//! corrupt the new content. A writer that is not logged in may have ended for good, so it does not prevent the
//! change. Its I/O fails instead if it returns without attaching the disk again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use super::{ChangeError, ServerHandle};
use crate::device::{ChangeRefusal, LogicalUnit};

use crate::lun::unit::Unit;

/// The most initiators that an error names.
const NAMED_MAX: usize = 3;

/// Refuses a change under the initiators that have written to a LUN and are logged in. It takes no lock of a
/// session, so it can run while the logical unit is locked.
pub(super) struct Check {
    target: IscsiName,
    number: u16,
    /// The node names in the InitiatorAlias of the LUN's sessions.
    nodes: BTreeMap<IscsiName, String>,
}

impl Check {
    fn run(&self, device: &LogicalUnit) -> Result<(), ChangeError> {
        let initiators = Vec::from_iter(device.attachments().present_writers());
        if initiators.is_empty() {
            return Ok(());
        }
        let mut nodes = Vec::new();
        for name in &initiators {
            nodes.push(self.nodes.get(name).cloned().unwrap_or_else(|| name.to_string()));
        }
        Err(ChangeError::InUse { target: self.target.clone(), number: self.number, initiators, nodes })
    }
}

impl ServerHandle {
    pub(super) fn writer_check(&self, target: &IscsiName, number: u16, unit: &Arc<Unit>) -> Check {
        let writers = unit.lock().attachments().present_writers();
        let mut nodes = BTreeMap::new();
        // Another target may export the unit too.
        for session in self.shared.sessions.all() {
            let initiator = &session.initiator;
            if writers.contains(&initiator.name)
                && let Some(port) = &session.target
                && let Some(alias) = self.shared.events.ports.alias(initiator, port)
                && session.view.has(unit)
            {
                nodes.insert(initiator.name.clone(), alias.node);
            }
        }
        Check { target: target.clone(), number, nodes }
    }

    pub(super) fn refuse_writers_of(
        &self,
        target: &IscsiName,
        number: u16,
        unit: &Arc<Unit>,
    ) -> Result<(), ChangeError> {
        self.writer_check(target, number, unit).run(&unit.lock())
    }

    /// The initiators that have written to a LUN, whether or not they are logged in.
    #[doc(hidden)]
    pub fn writers_of(&self, target: &IscsiName, number: u16) -> BTreeSet<IscsiName> {
        self.unit(target, number).map(|unit| unit.lock().attachments().record().written).unwrap_or_default()
    }

    /// Checks that [`Self::eject`] would be accepted.
    #[doc(hidden)]
    pub fn may_eject(&self, target: &IscsiName, number: u16, force: bool) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        let writers = self.writer_check(target, number, &unit);
        may_eject(&unit, &unit.lock(), &writers, force)
    }

    /// Fails with [`ChangeError::InUse`] if an initiator that is logged in has written to the LUN.
    #[doc(hidden)]
    pub fn refuse_writers(&self, target: &IscsiName, number: u16) -> Result<(), ChangeError> {
        let unit = self.unit(target, number)?;
        self.refuse_writers_of(target, number, &unit)
    }
}

pub(super) fn list(nodes: &[String]) -> String {
    let named = nodes[..nodes.len().min(NAMED_MAX)].join(", ");
    match nodes.len().saturating_sub(NAMED_MAX) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// Checks an eject of `unit`, whose locked state is `device`.
pub(super) fn may_eject(
    unit: &Unit,
    device: &LogicalUnit,
    writers: &Check,
    force: bool,
) -> Result<(), ChangeError> {
    let refused =
        |refusal| ChangeError::Unit { target: writers.target.clone(), number: writers.number, refusal };
    // tgt takes any LUN offline, even under its writers, so `tgtd` refuses only to load another medium.
    let is_tgtd = unit.config.reservations.store.medium().is_some();
    if !is_tgtd && !device.config().removable {
        return Err(refused(ChangeRefusal::NotRemovable));
    }
    if !is_tgtd && !force {
        writers.run(device)?;
    }
    device.may_take_offline(force).map_err(refused)
}
