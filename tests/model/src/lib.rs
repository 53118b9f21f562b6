//! The protocol of claims, the race at coordinator units, and the agreement on views, as models that a model checker searches completely.
//!
//! A package of its own, so that it can be built with optimisation and everything else without: the checker visits millions of states.
//! The tables that say which variant must hold and which must fail are in `tests/suites/claim_model.rs` and beside it.
//!
//! Deliberately not here: the code that runs. What the models decide is the protocol; `tests/suites/claims.rs` and `membership.rs` run the code.

pub mod claim;
pub mod coordinator;
pub mod failover;
pub mod layout;
mod queue;
pub mod replay;
pub mod views;

use std::collections::BTreeSet;
use std::hash::Hash;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

/// What a search found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Different states that were visited.
    pub states: usize,
    /// Every reachable state was visited.
    pub complete: bool,
    /// Properties that do not hold.
    pub violated: BTreeSet<&'static str>,
    /// Things that should happen in some run and were not seen.
    pub unseen: BTreeSet<&'static str>,
    /// The shortest way to the first violated property, by name.
    pub example: Option<String>,
}

/// Searches `model`; with `until`, only until all of these are violated (then a search is complete only by accident).
#[must_use]
pub fn search<M>(model: M, until: Option<&[&'static str]>) -> Outcome
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync + std::fmt::Debug + 'static,
    M::Action: Clone + PartialEq + Send + Sync + std::fmt::Debug,
{
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let builder = model.checker().threads(threads);
    let builder = match until {
        Some(names) => builder.finish_when(HasDiscoveries::AllOf(names.iter().copied().collect())),
        // Nothing is ever named so: the search goes on after the last property was seen, to the last state.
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
