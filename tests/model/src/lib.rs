//! Models of the claim protocol, the coordinator race and view agreement, for exhaustive model checking.
//!
//! This is a separate package so that it can be optimised in debug builds: the checker visits millions of
//! states. The expected result for each variant is in the suite `claim_model`.
//!
//! The models check the protocols, not the product code. The suites `claims` and `membership` run
//! that code.

pub mod claim;
pub mod coordinator;
pub mod failover;
pub mod handover;
pub mod layout;
pub mod lease;
mod queue;
pub mod replay;
pub mod rivals;
pub mod several;
pub mod views;

use std::collections::BTreeSet;
use std::hash::Hash;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Number of distinct states visited.
    pub states: usize,
    /// Every reachable state was visited.
    pub complete: bool,
    /// Properties that do not hold.
    pub violated: BTreeSet<&'static str>,
    /// Reachability properties that no state satisfied.
    pub unseen: BTreeSet<&'static str>,
    /// The shortest action sequence that violates the alphabetically first violated property.
    pub example: Option<String>,
}

// A public generic function would be compiled in the calling crate, without optimisation.
macro_rules! impl_search {
    ($($model:ty),*) => {$(
        impl $model {
            /// Searches the state space. With `until`, it stops once all of those properties are violated,
            /// and does not count as complete.
            #[must_use]
            pub fn search(self, until: Option<&[&'static str]>) -> Outcome {
                search(self, until)
            }
        }
    )*};
}

impl_search!(
    claim::Config,
    coordinator::Race,
    failover::Failover,
    handover::Handover,
    layout::Layouts,
    lease::Leases,
    replay::Replay,
    rivals::Rivals,
    several::Several,
    views::Agreement
);

fn search<M>(model: M, until: Option<&[&'static str]>) -> Outcome
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync + std::fmt::Debug + 'static,
    M::Action: Clone + PartialEq + Send + Sync + std::fmt::Debug,
{
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let builder = model.checker().threads(threads);
    let builder = match until {
        Some(names) => builder.finish_when(HasDiscoveries::AllOf(names.iter().copied().collect())),
        // No property has this name, so the search continues until it has visited every state.
        None => builder.finish_when(HasDiscoveries::AllOf(std::iter::once("never").collect())),
    };
    let checker = builder.spawn_bfs().join();
    let found = checker.discoveries();
    let properties = checker.model().properties();
    let named = |expectation: Expectation, there: bool| {
        let of = properties.iter().filter(|p| p.expectation == expectation);
        of.map(|p| p.name).filter(|name| found.contains_key(name) == there).collect::<BTreeSet<_>>()
    };
    let violated = named(Expectation::Always, true);
    let example = violated.first().and_then(|name| found.get(name)).map(|path| {
        let steps: Vec<String> = path.clone().into_actions().iter().map(|step| format!("{step:?}")).collect();
        steps.join(", ")
    });
    Outcome {
        states: checker.unique_state_count(),
        complete: until.is_none() && checker.is_done(),
        violated,
        unseen: named(Expectation::Sometimes, false),
        example,
    }
}
