//! Handles unit attentions and deferred errors: restarts, resets, replaced devices and failed write-back.

use std::num::NonZeroU128;
use std::time::Instant;

use lunkeep_common::scsi::{Asc, Sense, SenseKey};

use super::job::Job;
use super::{CommandId, PolicyEvent, RetryQueue, safeguard_enabled};
use crate::block::io::{Event, Io, is_restart};

impl RetryQueue {
    /// Handles sense data from an Asynchronous Message, or from a command that was sent outside this queue.
    /// Only [unit attentions and deferred errors](Sense::is_attention_or_deferred) have an effect. For sense
    /// data from a command, `sent` is the value of [`RetryQueue::last_command`] when that command was sent.
    /// If the sense data reports a reset, this queue's commands up to `sent` are aborted and retried.
    pub fn handle_sense(&mut self, sense: Sense, sent: Option<CommandId>, now: Instant) {
        if sense.deferred {
            self.handle_deferred_error(sense);
        } else if sense.is_attention_or_deferred() {
            self.attention(sense.asc, sent.map(|CommandId(last)| CommandId(last + 1)), now);
        }
    }

    pub(super) fn attention(&mut self, asc: Asc, on: Option<CommandId>, now: Instant) {
        let restarts = is_restart(asc);
        let resets = [Asc::SCSI_BUS_RESET, Asc::BUS_DEVICE_RESET, Asc::COMMANDS_CLEARED_BY_ANOTHER_INITIATOR];
        // These unit attentions may mean that the logical unit was replaced. Treat a restart the same way,
        // because a LUN that was removed and added again also reports a restart.
        let replaces =
            [Asc::REPORTED_LUNS_CHANGED, Asc::INQUIRY_DATA_CHANGED, Asc::DEVICE_IDENTIFIER_CHANGED];
        let reshapes = [Asc::CAPACITY_DATA_CHANGED, Asc::MODE_PARAMETERS_CHANGED];
        self.identity_unconfirmed |= restarts || replaces.contains(&asc);
        // If the target has a write cache ID, let the next probe decide whether the restart lost the cache:
        // the ID changes if it did. Waiting is safe, because I/O is suspended until that probe.
        let deferred = restarts && self.cache.id.is_some() && asc != Asc::MEDIUM_MAY_HAVE_CHANGED;
        if restarts {
            self.start_replay();
        }
        if asc == Asc::MEDIUM_MAY_HAVE_CHANGED && self.has_unflushed_entries() && !self.replay.checks_content
        {
            // Do not replay the buffered writes, because they may belong to the previous medium.
            self.stop_replay();
        }
        if deferred {
            self.cache.restart = Some(asc);
        } else if restarts {
            self.lose_cache();
        }
        if let Some(on) = on.filter(|_| restarts || resets.contains(&asc)) {
            self.abort_commands_before(on, now);
        }
        self.probe_wanted |= self.identity_unconfirmed || reshapes.contains(&asc);
        if !reshapes.contains(&asc) && !deferred {
            self.events.push_back(Event::UnitAttention { asc });
        }
        self.consult_policy(PolicyEvent::Attention(asc), now);
    }

    /// Records the write cache identifier that a probe read from the target, or `None` if the probe failed.
    /// If the identifier is unchanged after a restart, no writes were lost. Call this before passing the
    /// probe's other results to the queue.
    pub(crate) fn handle_cache_id(&mut self, id: Option<NonZeroU128>) {
        let before = self.cache.id;
        if let Some(asc) = self.cache.restart.take() {
            if id != before {
                self.lose_cache();
            }
            self.cache.id = id;
            self.events.push_back(Event::UnitAttention { asc });
        } else if id.is_some() && id != before {
            // Assume a cache loss, because the target's write cache ID changed. The unit attention that
            // reported the restart may have been lost in a disconnect.
            if before.is_some() {
                self.handle_loss();
            }
            self.cache.id = id;
        }
    }

    /// The number of device restarts that may have lost the write cache. It is incremented before the
    /// restart's [`Event::UnitAttention`] is emitted.
    pub(crate) const fn unproven_restarts(&self) -> u64 {
        self.cache.unproven_restarts
    }

    fn lose_cache(&mut self) {
        self.cache.unproven_restarts += 1;
        if self.shape.geometry.volatile_cache {
            self.handle_loss();
        }
    }

    /// Handles a deferred error, after which unflushed writes may be lost.
    pub(super) fn handle_deferred_error(&mut self, sense: Sense) {
        if matches!(sense.key, SenseKey::NoSense | SenseKey::RecoveredError | SenseKey::Completed) {
            return;
        }
        self.handle_loss();
        self.events.push_back(Event::WriteLost { sense });
    }

    /// Handles a failed flush or FUA write. The device may have discarded unflushed writes, in which case
    /// another flush would succeed without storing them.
    pub(super) fn handle_failed_sync(&mut self) {
        self.handle_loss();
        self.events.push_back(Event::FlushFailed);
    }

    /// Handles a possible loss of unflushed writes: replays them, or reports them as lost if replay is off.
    fn handle_loss(&mut self) {
        self.jobs.values_mut().for_each(Job::handle_cache_loss);
        if !self.start_replay() {
            self.lose_writes();
        }
    }

    /// Makes the next flush fail if any writes are unflushed, and restarts partly completed requests.
    pub(super) fn lose_writes(&mut self) {
        if !safeguard_enabled!(self, Cache) {
            return;
        }
        let lost = self.cache.handle_loss();
        if !safeguard_enabled!(self, Survivors) {
            self.cache.handle_flush(self.cache.acknowledged());
        }
        for job in self.jobs.values_mut() {
            job.cache_lost |= lost && matches!(job.io, Io::Flush);
            job.rewind();
        }
        self.queue_all();
    }

    /// Aborts the commands that were sent before a reset, which may have terminated them without returning a
    /// status (SAM-5 §5.3.3). `on` is the command whose unit attention reported the reset.
    fn abort_commands_before(&mut self, on: CommandId, now: Instant) {
        if !safeguard_enabled!(self, Recheck) {
            return;
        }
        let mut ids: Vec<_> =
            self.commands.iter().filter(|(id, ..)| *id < on).map(|(_, job, _)| *job).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().for_each(|id| self.abort_job(id, now));
    }
}
