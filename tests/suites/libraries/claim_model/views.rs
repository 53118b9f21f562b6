//! Exhaustive check of the agreement on membership views.

use std::fmt::Write as _;

use lunkeep_model::views::{Agreement, GOES_ON, ONE_EPOCH, ONE_VIEW};
use lunkeep_tests::report::{long_tier, table as report};

type Change = fn(&mut Agreement);

/// Two nodes, with a coordinator as the tiebreaker.
const PAIR: Agreement = Agreement::base(&[1, 1], 1, 3, 1);
/// One node has as many votes as the other two together.
const UNEVEN: Agreement = Agreement::base(&[2, 1, 1], 1, 2, 0);
/// Two voting nodes and one without a vote.
const WITH_NON_VOTER: Agreement = Agreement::base(&[1, 1, 0], 1, 2, 0);
const THREE: Agreement = Agreement::base(&[1, 1, 1], 0, 2, 1);

#[test]
fn view_agreement_is_consistent_and_completes() {
    let mut rows = vec![
        ("two nodes, one coordinator", PAIR),
        ("two nodes, three coordinators", Agreement { coordinators: 3, needed: 2, restarts: 0, ..PAIR }),
        ("three nodes, no coordinator", THREE),
        ("a node with two votes", UNEVEN),
        ("a node without a vote", WITH_NON_VOTER),
    ];
    if long_tier() {
        rows.extend([
            ("two nodes, more ballots", Agreement { ballots: 4, restarts: 0, ..PAIR }),
            ("two nodes, more ballots, one restart", Agreement { ballots: 4, ..PAIR }),
            ("a node without a vote, more ballots", Agreement { ballots: 3, ..WITH_NON_VOTER }),
            ("a node with two votes, more ballots", Agreement { ballots: 3, ..UNEVEN }),
        ]);
    }
    let mut table = String::new();
    for (name, model) in rows {
        let outcome = model.search(None);
        let _ = writeln!(table, "{name}\t{}\t{:?}", outcome.states, outcome.violated);
        assert!(
            outcome.complete && outcome.violated.is_empty() && outcome.unseen.is_empty(),
            "{name}: {outcome:#?}"
        );
    }
    report("view-model-holds", &table);
}

#[test]
fn disabling_a_safeguard_breaks_view_agreement() {
    let rows: [(&str, Agreement, Change, &str); 10] = [
        ("a node forgets which epochs it used", THREE, |m| m.remembers = false, ONE_EPOCH),
        ("no wait before excluding a peer", THREE, |m| m.waits = false, ONE_VIEW),
        ("no wait after a restart, two nodes", PAIR, |m| m.waits_after_start = false, ONE_VIEW),
        ("no wait after a restart, three nodes", THREE, |m| m.waits_after_start = false, ONE_VIEW),
        ("coordinators write without comparing", PAIR, |m| m.compares = false, ONE_VIEW),
        ("coordinators vote for unrecorded nodes", PAIR, |m| m.in_common = false, ONE_VIEW),
        ("one coordinator of three decides", PAIR, |m| (m.coordinators, m.needed) = (3, 1), ONE_VIEW),
        ("coordinator records include non-voters", WITH_NON_VOTER, |m| m.only_voters = false, ONE_VIEW),
        ("last view ignored", PAIR, |m| m.last_view_counts = false, GOES_ON),
        ("last view ignored, uneven votes", UNEVEN, |m| m.last_view_counts = false, GOES_ON),
    ];
    let mut table = String::new();
    for (name, mut model, change, breaks) in rows {
        change(&mut model);
        let outcome = model.search(Some(&[breaks]));
        let _ = writeln!(table, "{name}\t{}\t{:?}", outcome.states, outcome.violated);
        assert!(outcome.violated.contains(breaks), "{name}: {outcome:#?}");
    }
    report("view-model-breaks", &table);
}
