//! Handles the events of a group's resources, and their failures.

use super::cleanup::can_block;
use super::{Action, Group, Stage};
use crate::node_daemon::agent::Agent;
use crate::node_daemon::outcome::{Exit, ResourceError};
use crate::node_daemon::policy::{EventKind, Moment, ResourceState, Verdict};

impl Group {
    pub fn started(&mut self, now: Moment, resource: usize) {
        if self.resources.state(resource) == ResourceState::Starting {
            self.resources.set(resource, ResourceState::Running);
            self.emit(EventKind::Started, Some(resource), "");
            self.advance(now);
        }
    }

    /// Handles a resource that failed while starting or running. After a `permanent` failure it is not
    /// restarted on this node.
    pub fn failed(&mut self, now: Moment, resource: usize, reason: &ResourceError, permanent: bool) {
        if !matches!(self.resources.state(resource), ResourceState::Starting | ResourceState::Running) {
            return;
        }
        let is_guest =
            self.spec.resources.get(resource).is_some_and(|resource| resource.agent == Agent::Qemu);
        let has_powered_off = is_guest && *reason == ResourceError::Ended(Exit::Code(0));
        self.resources.set(resource, ResourceState::Broken);
        if has_powered_off && self.stage == Stage::Up && !self.departures.is_committed() {
            self.is_powered_off = true;
            self.interrupt_migration("the guest has powered itself off".into());
            self.leave("the guest has powered itself off".into());
            return self.advance(now);
        }
        self.emit(EventKind::Failed, Some(resource), reason.to_string());
        self.not_received(reason.to_string());
        if let ResourceError::MigrateFrom(_) = reason {
            self.record_migration_failure(format!("{reason}, so it is started afresh"));
        }
        if self.departures.is_sending(resource) {
            self.fail_departure(now, format!("it has failed here: {reason}"));
        }
        if self.stage == Stage::Up {
            let verdict = if permanent {
                Verdict::GiveUp(self.failures.ban(now, &self.spec))
            } else {
                self.failures.record(now, &self.spec)
            };
            match verdict {
                Verdict::Restart(at) => self.resources.hold_back(resource, at),
                Verdict::GiveUp(until) => {
                    let name = self.spec.resources.get(resource).map_or("", |resource| &resource.name);
                    let left_alone = until.saturating_sub(now).as_secs();
                    self.trouble = Some(format!("{name}: {reason}"));
                    self.emit(
                        EventKind::GivenUp,
                        None,
                        format!("this node will not retry it for {left_alone} s"),
                    );
                    self.leave(
                        if permanent { "it cannot run here" } else { "it failed too often here" }.into(),
                    );
                }
            }
        }
        self.advance(now);
    }

    /// Handles the result of a stop. If it failed, the whole group is killed.
    pub fn stopped(&mut self, now: Moment, resource: usize, result: Result<(), ResourceError>) {
        if self.resources.state(resource) != ResourceState::Stopping {
            return;
        }
        match result {
            Ok(()) => {
                self.resources.set(resource, ResourceState::Stopped);
                self.advance(now);
            }
            Err(reason) => {
                self.emit(EventKind::Failed, Some(resource), reason.to_string());
                self.leftovers.retrying |= self.spec.resources.get(resource).is_some_and(can_block);
                self.kill("a resource could not be stopped", self.stage == Stage::Up);
            }
        }
    }

    /// Records that all processes of the group are dead, whether or not a kill was requested.
    pub fn killed(&mut self, now: Moment) {
        (self.leftovers.cleaning, self.leftovers.retrying) = (false, false);
        // Pending starts and stops were planned for the resources that were running.
        self.actions.retain(|action| !matches!(action, Action::Start { .. } | Action::Stop { .. }));
        if matches!(self.stage, Stage::Up | Stage::Receiving) {
            self.interrupt_migration("it was killed by its watchdog".into());
        }
        match self.stage {
            Stage::Killing { again: true } => self.stage = Stage::Up,
            Stage::Killing { again: false } | Stage::Down => self.stage = Stage::Down,
            Stage::Receiving => {
                self.record_migration_failure("it was killed by its watchdog".into());
                self.stage = Stage::Down;
            }
            Stage::Up if self.departures.is_committed() => self.stage = Stage::Down,
            Stage::Up => {
                self.emit(EventKind::Killed, None, "by its watchdog");
                self.count_kill(now);
            }
            Stage::Away | Stage::Claiming | Stage::Releasing => return,
        }
        (0..self.spec.resources.len()).for_each(|place| self.resources.set(place, ResourceState::Stopped));
        self.advance(now);
    }

    /// Kills the group because its guard process is dead or hung, and may have left resources running. No
    /// resource starts until they are killed.
    pub(in crate::node_daemon) fn abandoned(&mut self, now: Moment, why: &str) {
        if self.stage == Stage::Up {
            self.count_kill(now);
        } else if self.stage != Stage::Down {
            return self.not_received(why.to_owned());
        }
        self.kill(why, self.stage == Stage::Up);
    }

    /// Records one failure after all of the group's processes were killed unexpectedly. The failure is
    /// forgotten if this node turns out to have lost its claim on the LUNs.
    fn count_kill(&mut self, now: Moment) {
        (self.online, self.claim_uncertain_at) = (None, now);
        match self.failures.record(now, &self.spec) {
            Verdict::Restart(at) => {
                (0..self.spec.resources.len()).for_each(|place| self.resources.hold_back(place, at));
            }
            Verdict::GiveUp(_) => self.leave("it was killed too often here".into()),
        }
    }
}
