//! State changes made by commands, their unit attentions, and the start and end of an erasure.

use lunkeep_common::scsi::opcode_table::ReservationRule;
use lunkeep_common::scsi::{Asc, Sense, SenseFormat, Status};

use super::erase::{Erase, EraseState, OverwritePattern, Progress};
use super::media::MediaFailure;
use super::online::Exchange;
use super::parameters::{EraseKind, SavedParameters};
use super::state::{Change, MediumState};
use super::step::{Completion, NexusId, Step, TaskId};
use super::task_set::Phase;
use super::unit::LogicalUnit;

impl LogicalUnit {
    /// The current sense data format (D_SENSE).
    #[must_use]
    pub const fn sense_format(&self) -> SenseFormat {
        if self.state.mode.descriptor_sense { SenseFormat::Descriptor } else { SenseFormat::Fixed }
    }

    /// Builds a CHECK CONDITION for an error that the transport detected.
    #[must_use]
    pub fn check_condition(&self, sense: Sense) -> Completion {
        Completion { sense_format: self.sense_format(), ..Completion::check_condition(sense) }
    }

    /// Applies the current sense data format to a completed step.
    pub(super) fn with_sense_format(&self, mut step: Step) -> Step {
        if let Step::Done(completion) = &mut step {
            completion.sense_format = self.sense_format();
        }
        step
    }

    /// Sets the state of the medium. An eject or load is a media event for every nexus.
    pub(super) fn set_medium(&mut self, medium: MediumState) {
        let old = std::mem::replace(&mut self.state.medium, medium);
        if (old == MediumState::Absent) != (medium == MediumState::Absent) {
            self.state.media_events = self.nexuses.keys().copied().collect();
        }
    }

    /// Applies a change requested by `nexus` and raises unit attentions for the other nexuses.
    pub(super) fn apply(&mut self, nexus: NexusId, change: Change) {
        match change {
            Change::Medium(medium) => {
                let loaded = self.state.medium == MediumState::Absent && medium == MediumState::Ready;
                self.set_medium(medium);
                if medium == MediumState::Absent {
                    self.invalidate_copies();
                    self.tasks.fail_after_eject();
                }
                if loaded {
                    self.state.loads += 1;
                    // A token may have been completed after the eject.
                    self.tokens.changed(&(0..u64::MAX));
                    self.tasks.fail_after_load();
                    self.establish_unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED, Some(nexus));
                }
            }
            Change::Prevent(true) => drop(self.state.preventing.insert(nexus)),
            Change::Prevent(false) => drop(self.state.preventing.remove(&nexus)),
            Change::Mode { values, saved } => {
                let changed = self.state.mode != values;
                self.state.mode = values;
                if saved {
                    self.state.saved.mode = values;
                }
                if changed {
                    self.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, Some(nexus));
                }
            }
            Change::Identifying(saved) => {
                self.state.saved = *saved;
                self.establish_unit_attention(Asc::DEVICE_IDENTIFIER_CHANGED, Some(nexus));
            }
            Change::Clock(clock) => {
                self.state.clock = clock;
                self.establish_unit_attention(Asc::TIMESTAMP_CHANGED, Some(nexus));
            }
            Change::ClearEraseFailure(saved) => {
                self.state.saved = *saved;
                self.state.erase = EraseState::Idle;
            }
        }
    }

    /// Starts a validated SANITIZE or FORMAT UNIT.
    pub(super) fn begin_erase(
        &mut self,
        task: TaskId,
        nexus: NexusId,
        rule: ReservationRule,
        wanted: (EraseKind, Option<OverwritePattern>),
        immediate: bool,
    ) -> Step {
        if let Some(refusal) = self.check_reservations(nexus, rule) {
            return Step::Done(refusal.completion());
        }
        if let Some(sense) = self.access_refusal() {
            return Step::Done(Completion::check_condition(sense));
        }
        // Return BUSY during a reservation change, a parameter save or a medium change. In particular, a
        // fence that has already started would not wait for this erasure's writes.
        if self.reservations.is_changing() || self.state.saving || self.state.exchange != Exchange::None {
            return Step::Done(Completion::without_data(Status::Busy));
        }
        let Some(by) = self.nexuses.get(&nexus).map(|attached| (nexus, attached.nexus.clone())) else {
            return Step::Aborted;
        };
        let ((kind, pattern), progress) = (wanted, Progress::default());
        let old = self.state.saved.clone();
        let before = SavedParameters { erasing: Some(kind), ..old.clone() };
        let after = SavedParameters { erasing: None, ..old.clone() };
        let waiting = Some((task, immediate));
        self.state.erase = EraseState::Running { kind, progress: progress.clone(), by, waiting };
        self.tokens.changed(&(0..u64::MAX));
        self.attachments.write(nexus, false);
        let drain = self.tasks.touched().map(|(task, _)| task).collect();
        self.tasks.insert(task, nexus, rule, Phase::Erase);
        Step::Erase(Box::new(Erase { drain, pattern, progress, before, old, after }))
    }

    /// Call once the erase-in-progress flag is saved durably. Returns the command's completion if it had
    /// IMMED set.
    pub fn erase_begun(&mut self) -> Option<(TaskId, Completion)> {
        let EraseState::Running { waiting, .. } = &mut self.state.erase else { return None };
        let (task, _) = waiting.take_if(|(_, immediate)| *immediate)?;
        self.tasks.take_erase(task)?;
        self.leave_order(task);
        Some((task, Completion::good()))
    }

    /// Call if the erase-in-progress flag could not be saved, so nothing was erased. Returns the command's
    /// completion.
    pub fn erase_never_begun(&mut self) -> Option<(TaskId, Completion)> {
        let task = self.end_erase()?;
        Some((task, self.check_condition(self.access_refusal().unwrap_or_else(|| MediaFailure::Save.into()))))
    }

    /// Call when the erasure has finished or failed. Returns the command's completion if the command is still
    /// waiting.
    pub fn erase_done(&mut self, result: Result<(), MediaFailure>) -> Option<(TaskId, Completion)> {
        let EraseState::Running { kind, .. } = self.state.erase else { return None };
        self.state.saved.erasing = result.is_err().then_some(kind);
        if let Err(failure) = result {
            self.state.count_failure(failure);
        }
        let task = self.end_erase()?;
        let not_served = result.err().and_then(|failure| self.not_served(failure));
        let completion = match not_served.or(self.state.erase.refusal()) {
            None => Completion::good(),
            Some(sense) => self.check_condition(sense),
        };
        Some((task, completion))
    }

    /// Marks the erasure as no longer running, and returns the task that is still waiting for it, if any.
    fn end_erase(&mut self) -> Option<TaskId> {
        let ended = EraseState::from_saved(&self.state.saved);
        let EraseState::Running { waiting, .. } = std::mem::replace(&mut self.state.erase, ended) else {
            return None;
        };
        let (task, _) = waiting?;
        self.tasks.take_erase(task)?;
        self.leave_order(task);
        Some(task)
    }

    /// Cancels a running erasure, for shutdown.
    pub fn stop_erase(&self) {
        if let EraseState::Running { progress, .. } = &self.state.erase {
            progress.stop();
        }
    }
}
