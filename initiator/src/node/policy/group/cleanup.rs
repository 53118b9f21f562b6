//! Probes at start-up and failed stops: the group is claimed only when nothing of it is left on this node.

use std::time::Duration;

use super::{Group, Stage};
use crate::limits::AGENT_TIMEOUT_MIN;
use crate::node::agent::Operation;
use crate::node::policy::{EventKind, Moment};

/// What became of a resource in a clean-up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cleaned {
    /// Its name, which need not be in the configuration any more. `None`: all of them.
    pub(crate) resource: Option<String>,
    pub(crate) result: Result<(), String>,
    pub(crate) consequence: Consequence,
}

/// What follows from a failed stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Consequence {
    /// It is only logged.
    None,
    /// The group stays off this node.
    Ban,
    /// In addition a watchdog device resets the node.
    Reset,
}

impl Cleaned {
    /// For the event log.
    pub(crate) fn event(&self) -> (EventKind, String) {
        match &self.result {
            Ok(()) => (EventKind::Leaving, "stopped by the watchdog".to_owned()),
            Err(reason) => (EventKind::Failed, reason.clone()),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Leftovers {
    /// A clean-up is wanted or under way while the group is away.
    pub(super) cleaning: bool,
    /// See [`Group::poll_cleanup`].
    request: Option<bool>,
    failed: Option<FailedStop>,
    /// The operator has cleared the group's failures since then.
    pardoned: bool,
    killing_since: Option<Moment>,
}

#[derive(Clone, Debug)]
struct FailedStop {
    trouble: String,
    consequence: Consequence,
    retry_at: Moment,
}

impl Leftovers {
    /// Why the group stays off this node.
    pub(super) fn trouble(&self) -> Option<&String> {
        self.failed.as_ref().map(|failed| &failed.trouble)
    }

    pub(super) fn pardon(&mut self) {
        self.pardoned = self.failed.is_some();
    }
}

impl Group {
    /// Asks for a clean-up of a group that is away. It is not claimed before [`Group::killed`].
    pub(in crate::node) fn clean(&mut self) {
        self.leftovers.cleaning = true;
        self.leftovers.request = Some(std::mem::take(&mut self.leftovers.pardoned));
    }

    /// A clean-up to begin, and whether the operator has cleared the group's failures.
    pub(in crate::node) fn poll_cleanup(&mut self) -> Option<bool> {
        self.leftovers.request.take()
    }

    /// The outcome of a clean-up, which covers all resources of the group.
    pub(in crate::node) fn cleaned(&mut self, now: Moment, outcome: &[Cleaned]) {
        let failures = outcome.iter().filter(|cleaned| cleaned.consequence > Consequence::None);
        self.leftovers.failed = failures.max_by_key(|cleaned| cleaned.consequence).map(|cleaned| {
            let reason = cleaned.event().1;
            let trouble = match &cleaned.resource {
                Some(name) => format!("{name} could not be stopped: {reason}"),
                None => reason,
            };
            FailedStop { trouble, consequence: cleaned.consequence, retry_at: now + self.spec.retry_after }
        });
        self.leftovers.pardoned &= self.leftovers.failed.is_some();
        if self.leftovers.failed.is_some() && !self.leftovers.cleaning {
            self.tell(EventKind::GivenUp, None, "it stays off this node until its resources have stopped");
            if let Stage::Killing { again } = &mut self.stage {
                *again = false;
            }
        }
    }

    /// Whether only a reset of the node can end a resource: its stop has failed, or a kill has outlasted all time limits.
    pub(in crate::node) fn needs_reset(&self, now: Moment) -> bool {
        // Each `stop` can be tried twice, with a `monitor` after it.
        let limits = self.spec.resources.iter().map(|spec| {
            spec.timeout(Operation::Stop) + spec.timeout(Operation::Monitor).max(AGENT_TIMEOUT_MIN)
        });
        let limit = limits.sum::<Duration>() * 2;
        self.leftovers.failed.as_ref().is_some_and(|failed| failed.consequence == Consequence::Reset)
            || self
                .leftovers
                .killing_since
                .is_some_and(|since| now.saturating_sub(since) > limit.max(AGENT_TIMEOUT_MIN))
    }

    /// Retries a failed stop when it is due. Returns whether the group must not be claimed.
    pub(super) fn plan_cleanup(&mut self, now: Moment) -> bool {
        let Leftovers { cleaning, failed, pardoned, killing_since, .. } = &mut self.leftovers;
        *killing_since = matches!(self.stage, Stage::Killing { .. }).then(|| killing_since.unwrap_or(now));
        let due = failed.as_ref().is_some_and(|failed| *pardoned || now >= failed.retry_at);
        if due && !*cleaning && self.stage == Stage::Away {
            self.clean();
        }
        self.leftovers.cleaning || self.leftovers.failed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;
    use crate::node::settings;

    fn group() -> Group {
        let text = r#"
            cluster = "lab"
            node = [{ name = "a", addresses = ["10.0.0.1:1"] }]
            [[group]]
            name = "g"
            lun = [{ url = "iscsi://10.0.0.9/iqn.2026-11.org.example:lab/0" }]
            resource = [{ name = "r", run = "x", stop_timeout = "10s" }]"#;
        let cluster = settings::parse("x", text, Path::new("")).unwrap();
        Group::new(&cluster, Arc::new(cluster.groups[0].clone()), cluster.node("a").unwrap())
    }

    #[test]
    fn a_pardon_does_not_outlast_the_failure_that_it_was_for() {
        let (mut group, now) = (group(), Moment::ZERO);
        let failure = [Cleaned { resource: None, result: Err("busy".into()), consequence: Consequence::Ban }];
        group.cleaned(now, &failure);
        group.leftovers.pardon();
        // A retry that was under way succeeds.
        group.cleaned(now, &[]);
        group.cleaned(now, &failure);
        assert!(group.plan_cleanup(now));
        assert_eq!(group.poll_cleanup(), None);
    }

    #[test]
    fn a_kill_that_outlasts_all_time_limits_needs_a_reset() {
        let mut group = group();
        let at = Duration::from_secs;
        group.kill("test", false);
        group.plan_cleanup(at(100));
        assert!(!group.needs_reset(at(160)) && group.needs_reset(at(161)));
        group.killed(at(162));
        group.plan_cleanup(at(162));
        assert!(!group.needs_reset(at(162)));
    }
}
