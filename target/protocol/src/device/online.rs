//! Administrative changes to a running LUN: its visibility, ports, geometry and medium.
//!
//! There are two kinds of medium change:
//!
//! * The content stays the same ([`LogicalUnit::begin_change`] with [`MediumChange::Same`]). Commands
//!   continue, and [`LogicalUnit::end_change`] raises a unit attention if the size changed.
//! * The content is replaced ([`MediumChange::Loaded`], [`MediumChange::Replaced`]). Earlier commands must
//!   not reach the new content, so those waiting for data are ended, I/O in flight is drained, and new
//!   commands are rejected. Afterwards every nexus gets MEDIUM MAY HAVE CHANGED.
//!
//! The caller changes the medium itself, between the two calls.

use lunkeep_common::scsi::opcode_table::Operation;
use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::config::{InvalidShape, MediumShape};
use super::erase::EraseState;
use super::nexus::ExportPort;
use super::protection::Protection;
use super::state::MediumState;
use super::step::{Completion, NexusId, TaskId};
use super::task_set::{AbortedTask, Continuation, Phase};
use super::unit::LogicalUnit;

/// The kind of a medium change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MediumChange {
    /// The content is unchanged, as with a snapshot or growth.
    Same,
    /// A medium is inserted into an empty drive.
    Loaded,
    /// The content is reverted to an earlier state.
    Replaced {
        /// Proceed even if the LUN is reserved.
        force: bool,
    },
}

/// Why a change cannot be made now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefusal {
    /// FORMAT UNIT or SANITIZE is running.
    #[error("its medium is being erased (FORMAT UNIT or SANITIZE); wait until that has finished")]
    Erasing,
    /// Another medium change is in progress.
    #[error("another change of its medium is in progress; wait until that has finished")]
    Changing,
    /// A medium is still loaded.
    #[error("its medium is not ejected; eject it first")]
    NotEjected,
    /// The medium is not removable.
    #[error("its medium cannot be changed: it is not served as removable")]
    NotRemovable,
    /// An initiator has locked the medium with PREVENT ALLOW MEDIUM REMOVAL.
    #[error("an initiator prevents the removal of its medium")]
    Prevented,
    /// The LUN is reserved.
    #[error("an initiator has it reserved")]
    Reserved,
}

/// The commands affected by a change to the LUN, such as a medium change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interrupted {
    /// Commands that the caller must fail. They have started no I/O, or only reads.
    pub refused: Vec<AbortedTask>,
    /// Commands with writes in flight. They complete normally.
    pub finishing: Vec<TaskId>,
}

/// The medium change in progress, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Exchange {
    #[default]
    None,
    /// The change preserves the medium's content, so commands keep running.
    Same,
    /// The content is being replaced. Commands that need the medium fail with this code.
    Other(Asc),
}

impl Exchange {
    pub(super) const fn refusal(self) -> Option<Sense> {
        match self {
            Self::None | Self::Same => None,
            Self::Other(asc) => Some(Sense::new(SenseKey::NotReady, asc)),
        }
    }
}

impl LogicalUnit {
    /// Starts hiding the LUN from these nexuses: their commands now fail as for an unused LUN. Once the
    /// `finishing` tasks have ended, call [`LogicalUnit::continue_withdrawal`]. A medium change in progress
    /// is not affected.
    ///
    /// # Errors
    /// Returns [`ChangeRefusal::Erasing`], and changes nothing, while an erasure is running.
    pub fn begin_withdrawal(&mut self, ids: &[NexusId]) -> Result<Interrupted, ChangeRefusal> {
        self.may_leave()?;
        Ok(self.withdraw(ids))
    }

    /// Like [`Self::begin_withdrawal`], for a LUN that stays in service. An erasure goes on.
    #[doc(hidden)]
    pub fn withdraw(&mut self, ids: &[NexusId]) -> Interrupted {
        for id in ids {
            if let Some(attached) = self.nexuses.get_mut(id) {
                attached.leaving = true;
            }
        }
        let interrupted = self.tasks.withdraw(ids);
        self.interrupted_by(interrupted)
    }

    /// The next step after `begin_withdrawal`: call it when the tasks in `Interrupted::finishing` have ended.
    /// Detaches the nexuses `ids` from the LUN if they have no more writes in flight.
    pub fn continue_withdrawal(&mut self, ids: &[NexusId]) -> Interrupted {
        let interrupted = self.tasks.withdraw(ids);
        let Interrupted { refused, finishing } = self.interrupted_by(interrupted);
        if finishing.is_empty() {
            // Ignore the result of `detach`, because these nexuses have no tasks left to abort.
            ids.iter().for_each(|&id| drop(self.detach(id)));
        }
        Interrupted { refused, finishing }
    }

    /// Changes the protection of a nexus that has been using the LUN. Once the `finishing` tasks have ended, a
    /// protected nexus changes nothing more.
    #[doc(hidden)]
    pub fn set_protection(&mut self, id: NexusId, new: Protection) -> Interrupted {
        let Some(attached) = self.nexuses.get_mut(&id) else { return Interrupted::default() };
        let old = std::mem::replace(&mut attached.protection, new);
        if old.is_read_only != new.is_read_only {
            // MODE SENSE reports the protection in the WP bit (SBC-3 §6.4.1).
            self.add_unit_attention(id, Asc::MODE_PARAMETERS_CHANGED);
        }
        if old == new || new == Protection::default() {
            return Interrupted::default();
        }
        let interrupted = self.tasks.clear_changes(id);
        self.interrupted_by(interrupted)
    }

    /// The response to a command that [`Self::set_protection`] has refused.
    #[doc(hidden)]
    pub fn refusal_under(&self, protection: Protection) -> Completion {
        let sense = protection.refusal_of(&self.config, Operation::Write16.info());
        self.check_condition(sense.unwrap_or_else(super::protection::sense))
    }

    /// The response to a command for a LUN that does not exist or was removed.
    #[must_use]
    pub fn not_here() -> Completion {
        Completion::check_condition(Sense::illegal_request(Asc::LOGICAL_UNIT_NOT_SUPPORTED))
    }

    /// Establishes a unit attention condition for one nexus.
    pub fn add_unit_attention(&mut self, id: NexusId, asc: Asc) {
        if let Some(slot) = self.nexuses.get(&id).map(|attached| attached.slot) {
            self.attentions.establish(asc, |other| other == slot);
        }
    }

    /// Tells a nexus that the medium is not the one that it has last seen.
    #[doc(hidden)]
    pub fn report_other_medium(&mut self, id: NexusId) {
        self.state.media_events.insert(id);
        self.add_unit_attention(id, Asc::MEDIUM_MAY_HAVE_CHANGED);
    }

    /// Whether `task` has not ended.
    #[doc(hidden)]
    pub fn has_task(&self, task: TaskId) -> bool {
        self.tasks.contains(task)
    }

    /// Fault injection: drops a command of this nexus. It stays in the task set without a response until it
    /// is aborted.
    pub fn lose(&mut self, id: NexusId, task: TaskId) {
        if self.nexuses.contains_key(&id) {
            self.tasks.insert(task, id, ReservationRule::Write, Phase::Lost);
        }
    }

    /// Raises REPORTED LUNS DATA HAS CHANGED for this nexus (SPC-4 §6.33).
    pub fn report_inventory_change(&mut self, id: NexusId) {
        self.add_unit_attention(id, Asc::REPORTED_LUNS_CHANGED);
    }

    /// Clears REPORTED LUNS DATA HAS CHANGED, because the nexus sent REPORT LUNS to another LUN of the target
    /// (SPC-4 §6.33).
    pub fn clear_inventory_change(&mut self, id: NexusId) {
        if let Some(slot) = self.nexuses.get(&id).map(|attached| attached.slot) {
            self.attentions.clear(slot, Asc::REPORTED_LUNS_CHANGED);
        }
    }

    /// Sets the LUN's target ports. A change raises a unit attention, because the ports appear in the
    /// standard INQUIRY data and in the Device Identification and SCSI Ports pages.
    pub fn set_ports(&mut self, ports: Vec<ExportPort>) {
        if self.reservations.set_ports(ports) {
            self.establish_unit_attention(Asc::INQUIRY_DATA_CHANGED, None);
        }
    }

    /// Whether the LUN has a persistent or an SPC-2 reservation.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.reservations.is_reserved()
    }

    /// Progress of the running erasure in units of 1/65536, or `None` if there is none.
    #[must_use]
    pub fn erasing(&self) -> Option<u16> {
        match &self.state.erase {
            EraseState::Running { progress, .. } => Some(progress.get()),
            _ => None,
        }
    }

    /// Whether a medium is loaded.
    #[must_use]
    pub fn has_medium(&self) -> bool {
        self.state.medium != MediumState::Absent
    }

    /// How often an initiator has loaded the medium.
    pub const fn loads(&self) -> u64 {
        self.state.loads
    }

    /// Whether `task` is a START STOP UNIT that is flushing the medium that it has ejected.
    pub fn is_eject(&self, task: TaskId) -> bool {
        matches!(self.tasks.continuation(task), Some(Continuation::Ejected))
    }

    /// Whether `task` is a START STOP UNIT that loads the medium if its flush succeeds.
    pub fn is_load(&self, task: TaskId) -> bool {
        matches!(self.tasks.continuation(task), Some(Continuation::Load))
    }

    /// The tasks with writes in flight.
    pub fn writing(&self) -> impl Iterator<Item = TaskId> {
        self.tasks.changing().into_iter().map(|(task, ..)| task)
    }

    /// Ejects the medium. Flushing it is up to the caller. Pending commands that need it fail, except for
    /// SYNCHRONIZE CACHE and those with a write in flight.
    ///
    /// # Errors
    /// Fails if an erasure or another change is in progress, if the medium is not removable, or if an
    /// initiator prevents its removal and `force` is not set.
    pub fn eject(&mut self, force: bool) -> Result<(), ChangeRefusal> {
        if !self.config.removable {
            return Err(ChangeRefusal::NotRemovable);
        }
        self.take_offline(force)
    }

    /// Checks that [`Self::take_offline`] would be accepted.
    #[doc(hidden)]
    pub fn may_take_offline(&self, force: bool) -> Result<(), ChangeRefusal> {
        self.changeable()?;
        if !force && !self.state.preventing.is_empty() {
            return Err(ChangeRefusal::Prevented);
        }
        Ok(())
    }

    /// Like [`Self::eject`], but also for a fixed medium.
    #[doc(hidden)]
    pub fn take_offline(&mut self, force: bool) -> Result<(), ChangeRefusal> {
        self.may_take_offline(force)?;
        self.state.preventing.clear();
        self.set_medium(MediumState::Absent);
        self.invalidate_copies();
        self.tasks.fail_after_eject();
        Ok(())
    }

    /// Starts a medium change, which [`LogicalUnit::end_change`] ends.
    ///
    /// # Errors
    /// Fails, and changes nothing, if an erasure or another change is in progress, if [`Self::may_load`]
    /// rejects a load, or if the LUN is reserved and a replacement is not forced.
    pub fn begin_change(&mut self, change: MediumChange) -> Result<Interrupted, ChangeRefusal> {
        self.changeable()?;
        let asc = match change {
            MediumChange::Same => {
                self.state.exchange = Exchange::Same;
                return Ok(Interrupted::default());
            }
            MediumChange::Loaded => {
                self.may_load()?;
                Asc::MEDIUM_NOT_PRESENT
            }
            MediumChange::Replaced { force } => {
                self.may_replace_content(force)?;
                Asc::BECOMING_READY
            }
        };
        self.state.exchange = Exchange::Other(asc);
        self.attachments.set_changing_content(true);
        // Stop third-party copies and revoke ROD tokens, because they refer to the old content.
        self.end_copies_of(|_| true);
        self.tokens.changed(&(0..u64::MAX));
        self.invalidate_copies();
        let interrupted = self.tasks.clear_medium();
        Ok(self.interrupted_by(interrupted))
    }

    /// Checks that the reservations allow the content to be replaced, and that no erasure is running.
    #[doc(hidden)]
    pub fn may_replace_content(&self, force: bool) -> Result<(), ChangeRefusal> {
        if !force && self.reservations.is_in_use() {
            return Err(ChangeRefusal::Reserved);
        }
        self.may_leave()
    }

    /// Checks that a medium can be inserted.
    ///
    /// # Errors
    /// Fails if the LUN has a medium.
    pub fn may_load(&self) -> Result<(), ChangeRefusal> {
        match (self.config.removable, self.has_medium()) {
            (false, true) => Err(ChangeRefusal::NotRemovable),
            (true, true) => Err(ChangeRefusal::NotEjected),
            (_, false) => Ok(()),
        }
    }

    /// Removes the refused tasks from `TaskOrder`, so that they no longer block other tasks.
    fn interrupted_by(&mut self, (refused, finishing): (Vec<AbortedTask>, Vec<TaskId>)) -> Interrupted {
        refused.iter().for_each(|task| self.leave_order(task.task));
        Interrupted { refused, finishing }
    }

    /// The CHECK CONDITION for commands interrupted by a change of the medium or of the owning gateway.
    #[must_use]
    pub fn interrupted(&self) -> Completion {
        let refusal = self.state.exchange.refusal();
        let sense = refusal.unwrap_or(Sense::new(SenseKey::NotReady, Asc::BECOMING_READY));
        Completion { sense_format: self.sense_format(), ..Completion::check_condition(sense) }
    }

    /// Ends a medium change. `shape` is the new geometry, or `None` if the change failed and left the medium
    /// as it was.
    ///
    /// # Errors
    /// Returns [`InvalidShape`] if the geometry is invalid. The LUN then stays without a medium, or keeps its
    /// old geometry.
    pub fn end_change(
        &mut self,
        change: MediumChange,
        shape: Option<MediumShape>,
    ) -> Result<(), InvalidShape> {
        self.state.exchange = Exchange::None;
        self.attachments.set_changing_content(false);
        let Some(shape) = shape else { return Ok(()) };
        let old = self.config.medium;
        // Unless a new medium was loaded, take only the size from `shape`. The LUN may now use a parent or
        // child image with a different allocation unit or UNMAP support, but these properties are only hints,
        // and changing them would require a unit attention.
        let shape = match change {
            MediumChange::Loaded => shape,
            MediumChange::Same | MediumChange::Replaced { .. } => MediumShape { size: shape.size, ..old },
        };
        let new = self.state.device_type.medium(shape).checked()?;
        self.config.medium = new;
        // Revoke the ROD tokens for blocks beyond the new size.
        self.tokens.changed(&(new.size..u64::MAX));
        match change {
            MediumChange::Same if old.size != new.size => {
                self.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, None);
            }
            MediumChange::Same => {}
            MediumChange::Loaded | MediumChange::Replaced { .. } => {
                if change == MediumChange::Loaded {
                    self.state.can_load = true;
                    self.set_medium(MediumState::Ready);
                }
                self.establish_unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED, None);
            }
        }
        // The fields that the Block Limits and Logical Block Provisioning pages report.
        let pages = |shape: &MediumShape| {
            (shape.logical_block, shape.physical_block, shape.allocation_unit, shape.thin)
        };
        if pages(&old) != pages(&new) {
            self.establish_unit_attention(Asc::INQUIRY_DATA_CHANGED, None);
        }
        Ok(())
    }

    /// Sets whether unmapped blocks read as zeros (LBPRZ, SBC-3 §4.7.4.4). The default is true.
    pub fn set_unmapped_reads_zero(&mut self, reads_zero: bool) {
        if std::mem::replace(&mut self.state.unmapped_reads_zero, reads_zero) != reads_zero {
            self.establish_unit_attention(Asc::INQUIRY_DATA_CHANGED, None);
        }
    }

    /// Revokes all ROD tokens and stops all third-party copies, for when the medium's content is gone.
    pub(super) fn invalidate_copies(&mut self) {
        self.tokens.changed(&(0..u64::MAX));
        self.end_copies_of(|_| true);
    }

    /// Fails if an erasure or another medium change is in progress.
    fn changeable(&self) -> Result<(), ChangeRefusal> {
        self.may_leave()?;
        if self.state.exchange == Exchange::None { Ok(()) } else { Err(ChangeRefusal::Changing) }
    }

    /// Checks that the LUN can be removed. Removal is allowed during a medium change, because that change may
    /// be stuck on hung storage.
    ///
    /// # Errors
    /// Returns [`ChangeRefusal::Erasing`] while an erasure is running.
    pub fn may_leave(&self) -> Result<(), ChangeRefusal> {
        if self.state.erase.is_running() { Err(ChangeRefusal::Erasing) } else { Ok(()) }
    }
}
