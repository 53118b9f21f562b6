//! Orders the resources of a group: each starts once its dependencies run, and stops once no other resource
//! depends on it.

use serde::{Deserialize, Serialize};

use super::Moment;
use super::action::Action;
use crate::node_daemon::settings::ResourceSettings;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResourceState {
    #[default]
    #[serde(rename = "-")]
    Stopped,
    #[serde(rename = "s")]
    Starting,
    #[serde(rename = "r")]
    Running,
    /// The resource has failed, and still has to be stopped.
    #[serde(rename = "b")]
    Broken,
    #[serde(rename = "d")]
    Stopping,
}

impl ResourceState {
    /// The label that status output shows for this state.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Broken => "broken",
            Self::Stopping => "stopping",
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Slot {
    state: ResourceState,
    not_before: Moment,
    /// A reload has changed or removed the resource, so it must stop.
    is_outdated: bool,
}

/// Whether a resource may start, may only keep running, or must stop for the given reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gate {
    Start,
    Keep,
    Stop(&'static str),
}

/// All resources of a group.
#[derive(Clone, Debug)]
pub(super) struct Resources {
    slots: Vec<Slot>,
}

impl Resources {
    pub(super) fn new(specs: &[ResourceSettings]) -> Self {
        Self { slots: vec![Slot::default(); specs.len()] }
    }

    /// Stops the resources for which `is_outdated` holds, and keeps them stopped.
    pub(super) fn set_outdated(
        &mut self,
        specs: &[ResourceSettings],
        is_outdated: impl Fn(&ResourceSettings) -> bool,
    ) {
        self.slots.iter_mut().zip(specs).for_each(|(slot, spec)| slot.is_outdated = is_outdated(spec));
    }

    pub(super) fn are_outdated_stopped(&self) -> bool {
        self.slots.iter().all(|slot| !slot.is_outdated || slot.state == ResourceState::Stopped)
    }

    /// Switches to `specs`. `former` gives the index that a resource had before.
    pub(super) fn replace(&mut self, specs: &[ResourceSettings], former: impl Fn(&str) -> Option<usize>) {
        let before = std::mem::replace(self, Self::new(specs));
        for (slot, spec) in self.slots.iter_mut().zip(specs) {
            let kept = former(&spec.name).and_then(|index| before.slots.get(index));
            *slot = kept.filter(|slot| !slot.is_outdated).cloned().unwrap_or_default();
        }
    }

    pub(super) fn states(&self) -> Vec<ResourceState> {
        self.slots.iter().map(|slot| slot.state).collect()
    }

    pub(super) fn state(&self, resource: usize) -> ResourceState {
        self.slots.get(resource).map_or(ResourceState::Stopped, |slot| slot.state)
    }

    pub(super) fn set(&mut self, resource: usize, state: ResourceState) {
        if let Some(slot) = self.slots.get_mut(resource) {
            slot.state = state;
        }
    }

    /// Keeps the resource from starting before `until`.
    pub(super) fn hold_back(&mut self, resource: usize, until: Moment) {
        if let Some(slot) = self.slots.get_mut(resource) {
            slot.not_before = until;
        }
    }

    pub(super) fn all(&self, state: ResourceState) -> bool {
        self.slots.iter().all(|slot| slot.state == state)
    }

    /// Picks the next resource to start or stop. The goal is to run all resources if `up` is true, and
    /// otherwise to stop them all. Resources start only if `sure` is true, meaning that the target has
    /// confirmed this node's claim.
    pub(super) fn next(
        &mut self,
        specs: &[ResourceSettings],
        gates: &[Gate],
        up: bool,
        sure: bool,
        now: Moment,
    ) -> Option<Action> {
        // Whether each resource and all its dependencies run. One pass suffices, because dependencies come
        // first.
        let mut sound: Vec<bool> = Vec::with_capacity(specs.len());
        let (resource, state) = specs.iter().enumerate().find_map(|(resource, spec)| {
            let slot = self.slots.get(resource)?;
            let supplied = !slot.is_outdated && spec.after.iter().all(|need| sound.get(*need) == Some(&true));
            sound.push(supplied && slot.state == ResourceState::Running);
            let needed = |(user, spec): (usize, &ResourceSettings)| {
                spec.after.contains(&resource) && self.state(user) != ResourceState::Stopped
            };
            let free = !specs.iter().enumerate().any(needed);
            let gate = *gates.get(resource)?;
            let wanted = up && supplied && !matches!(gate, Gate::Stop(_));
            match slot.state {
                ResourceState::Stopped if wanted && sure && gate == Gate::Start && now >= slot.not_before => {
                    Some((resource, ResourceState::Starting))
                }
                ResourceState::Broken if free => Some((resource, ResourceState::Stopping)),
                ResourceState::Starting | ResourceState::Running if free && !wanted => {
                    Some((resource, ResourceState::Stopping))
                }
                _ => None,
            }
        })?;
        self.set(resource, state);
        Some(if state == ResourceState::Starting {
            Action::Start { resource }
        } else {
            Action::Stop { resource }
        })
    }
}
