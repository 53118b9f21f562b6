//! The event types of earlier releases, and the policy functions that take those releases' configuration
//! types.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use super::report::{Report, Share, Situation};
use super::spec::{ClusterSpec, GroupSpec};
use crate::cluster::keys::NodeId;
pub use crate::node_daemon::policy::{
    Absent, Action, DesiredState as Wishes, Eligibility as Fitness, Failures, Held, Moment, Phase, Place,
    Placement, Refusal, ResourceState, Standing, UpdateOrigin as Voice, Verdict,
};
use crate::node_daemon::policy::{Block, Cleaned, Consequence, EventKind, GroupEvent, choose, group};

/// Defines [`Kind`] with the event kinds of earlier releases.
macro_rules! kinds {
    ($($released:ident),* $(,)?) => {
        /// The kind of an event; docs/reference/output.md lists them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[allow(missing_docs, reason = "frozen copy of a released type")]
        pub enum Kind {
            $($released),*
        }

        impl From<EventKind> for Kind {
            fn from(kind: EventKind) -> Self {
                match kind {
                    $(EventKind::$released => Self::$released,)*
                    later => later.general().into(),
                }
            }
        }

        impl From<Kind> for EventKind {
            fn from(kind: Kind) -> Self {
                match kind {
                    $(Kind::$released => Self::$released),*
                }
            }
        }
    };
}

kinds! {
    Claiming, Claimed, ClaimTook, Refused, Lost, Suspended, Resumed, Redirected, Starting, Started,
        Failed, Online, Leaving, Killed, Released, GivenUp, Output, NodeStarted, NodeLeaves, Silent,
        View, NoView, Wish, Differs,
}

/// An event of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Its kind.
    pub kind: Kind,
    /// Index of the resource concerned.
    pub resource: Option<usize>,
    /// A human-readable description.
    pub detail: String,
}

/// Decides which node should run `group`. `share` is the group's current state on node `me`.
#[must_use]
pub fn place(group: &GroupSpec, situation: &Situation, me: NodeId, share: &Share) -> Placement {
    choose(&group.settings(), &situation.current(), me, &share.clone().into())
}

impl Failures {
    /// Records a failure.
    pub fn note(&mut self, now: Moment, group: &GroupSpec) -> Verdict {
        self.record(now, &group.settings())
    }

    /// Temporarily bans the resource group from running on this node, and returns the time at which the ban
    /// expires.
    pub fn give_up(&mut self, now: Moment, group: &GroupSpec) -> Moment {
        self.ban(now, &group.settings())
    }

    /// Forgets all failures once the group has been online for its `restart_window`.
    pub fn well_since(&mut self, since: Moment, now: Moment, group: &GroupSpec) {
        self.online_since(since, now, &group.settings());
    }
}

impl Wishes {
    /// Drops the entries of groups and nodes that are not configured.
    pub fn retain(&mut self, cluster: &ClusterSpec) {
        self.prune(&cluster.settings());
    }
}

impl Absent {
    /// Whether `node` may be running `group` or about to start it, although no current report shows that.
    #[must_use]
    pub fn may_have(&self, group: &str, node: NodeId, situation: &Situation) -> bool {
        self.may_run(group, node, &situation.current())
    }

    /// Works out which absent nodes are known not to run each resource group, and which status reports are
    /// outdated. `last` returns a node's latest report.
    pub fn learn<'a>(
        &mut self,
        cluster: &ClusterSpec,
        situation: &Situation,
        last: impl Fn(NodeId) -> Option<&'a Report>,
    ) {
        let reports = cluster.nodes.keys().filter_map(|node| Some((*node, last(*node)?.clone().into())));
        let reports: BTreeMap<_, _> = reports.collect();
        self.update(&cluster.settings(), &situation.current(), |node| reports.get(&node));
    }
}

/// The state machine of one group on one node.
#[derive(Clone, Debug)]
pub struct Group {
    machine: group::Group,
    spec: Arc<GroupSpec>,
}

/// Forwards methods to the state machine, which documents them.
macro_rules! forward {
    ($receiver:ty; $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(
            #[allow(missing_docs, clippy::needless_arbitrary_self_type, reason = "generated forwarders")]
            pub fn $name(self: $receiver, $($argument: $type),*) $(-> $result)? {
                self.machine.$name($($argument),*)
            }
        )*
    };
}

impl Group {
    /// Creates a group that is not running on this node.
    #[must_use]
    pub fn new(cluster: &ClusterSpec, spec: Arc<GroupSpec>, me: NodeId) -> Self {
        Self { machine: group::Group::new(&cluster.settings(), Arc::new(spec.settings()), me), spec }
    }

    /// Its configuration.
    #[must_use]
    pub const fn spec(&self) -> &Arc<GroupSpec> {
        &self.spec
    }

    /// Builds the group's entry in this node's report.
    pub fn share(&self, now: Moment) -> Share {
        self.machine.share(now).into()
    }

    /// Decides whether to claim, keep or release the group, and queues the resulting actions.
    pub fn plan(&mut self, now: Moment, situation: &Situation) {
        self.machine.plan(now, &situation.current());
    }

    /// Allows another node to preempt a leftover claim of this node, if that node is waiting for the LUN.
    pub fn answer(&mut self, situation: &Situation) {
        self.machine.answer(&situation.current());
    }

    /// Returns the next event to log.
    pub fn poll_notice(&mut self) -> Option<Notice> {
        let GroupEvent { kind, resource, detail } = self.machine.poll_event()?;
        Some(Notice { kind: kind.into(), resource, detail })
    }

    forward! {
        &Self;
        fn is_away() -> bool;
        fn lease() -> Moment;
        fn overtakes(place: Place) -> bool;
    }

    forward! {
        &mut Self;
        fn poll_action() -> Option<Action>;
        fn path(path: Result<(), String>);
        fn claimed(now: Moment, epoch: u32, is_member: bool);
        fn refused(now: Moment, refusal: &Refusal);
        fn confirmed(now: Moment);
        fn redirected(through: Option<NodeId>, epoch: Option<u32>);
        fn not_redirected(now: Moment, reason: &str);
        fn not_fenced(node: NodeId);
        fn lent(to: Option<NodeId>);
        fn suspended();
        fn lost(now: Moment, reason: &str);
        fn released(now: Moment, detail: &str);
        fn started(now: Moment, resource: usize, result: Result<(), String>);
        fn broke(now: Moment, resource: usize, reason: &str);
        fn stopped(now: Moment, resource: usize, result: Result<(), String>);
        fn killed(now: Moment);
        fn unguarded(now: Moment);
    }
}

/// Methods for stopping leftover resources. The cluster simulation calls them in place of the node daemon.
impl Group {
    forward! {
        &mut Self;
        fn clean();
    }

    forward! {
        &Self;
        fn publish_block(wishes: &mut Wishes) -> bool;
    }

    /// Returns `Some` if the caller should now try to stop leftover resources. The set names the resources
    /// that will not be tried again.
    pub fn poll_cleanup(&mut self) -> Option<BTreeSet<String>> {
        self.machine.poll_cleanup().map(|request| request.abandon)
    }

    /// Reports the end of a clean-up. `failed` names the resources that could not be stopped.
    pub fn cleaned(&mut self, now: Moment, failed: &BTreeSet<String>) {
        let failure = |name: &String| Cleaned {
            resource: Some(name.clone()),
            result: Err("`stop` failed".into()),
            consequence: Consequence::Block,
        };
        self.machine.cleaned(now, &failed.iter().map(failure).collect::<Vec<_>>());
    }
}

/// Lets the cluster simulation issue an operator's commands.
impl Wishes {
    /// Applies a `cluster unblock` command that node `by` received, so that the group can start elsewhere
    /// although it failed to stop on `node`. Returns whether `node` was blocking the group.
    pub fn unblock(&mut self, group: &str, node: NodeId, by: NodeId) -> bool {
        self.block(group, node) == Block::Active && self.set_block(group, node, Block::Waived, by)
    }
}
