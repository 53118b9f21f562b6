//! The gateways' protocol under pauses, partitions, stalled OSDs, lost monitors, failed opens and restarts.

use lunkeep_gateway_simulation::Safeguard;
use lunkeep_tests::simulation::runs::{Findings, check_invariants, expect_violation};

const TITLE: &str = "gateway simulation";

fn run(seed: u64, without: Option<Safeguard>) -> Findings {
    let outcome = lunkeep_gateway_simulation::run(seed, without);
    let mut findings = Findings::default();
    findings.wrong = outcome.wrong;
    for (what, count) in outcome.counts {
        (0..count).for_each(|_| findings.count(what));
    }
    findings.took("recovery", outcome.recovery);
    findings
}

#[test]
fn io_is_linearizable_and_fencing_works_under_all_faults() {
    let total = check_invariants(TITLE, "all faults", [400, 20_000], |seed| run(seed, None));
    for what in [
        "reads and writes",
        "fences",
        "planned moves",
        "blocklistings",
        "removed entries",
        "rejoins",
        "failed opens",
    ] {
        assert!(total[what] > 0, "{what}");
    }
}

#[test]
fn move_to_current_owner_cancels_move_in_progress() {
    let mut cancelled = false;
    for outcome in (0..20).map(lunkeep_gateway_simulation::cancel_move) {
        assert_eq!(outcome.wrong, None);
        cancelled |= outcome.counts.contains_key("cancelled moves");
    }
    assert!(cancelled);
}

#[test]
fn disabling_a_safeguard_violates_invariants() {
    for (safeguard, promise) in [
        (Safeguard::CompareAndSwap, "linearizable"),
        (Safeguard::Blocklist, "fence"),
        (Safeguard::Blocklist, "linearizable"),
        (Safeguard::LongEntries, "fence"),
        (Safeguard::EntryCheck, "fence"),
        (Safeguard::Shutdown, "fence"),
        (Safeguard::LatestMap, "fence"),
        (Safeguard::SpreadMap, "fence"),
        (Safeguard::Probe, "linearizable"),
        (Safeguard::Acknowledgements, "fence"),
        (Safeguard::FenceDrain, "fence"),
        (Safeguard::MoveDrain, "fence"),
        (Safeguard::LostInstance, "fence"),
        (Safeguard::Confirmation, "reservations"),
        (Safeguard::Enforcement, "fence"),
        (Safeguard::CatchUp, "reservations"),
        (Safeguard::StandbyCheck, "eligible"),
        (Safeguard::AskMonitors, "healthy"),
        (Safeguard::Linger, "fence"),
        (Safeguard::OwnClock, "healthy"),
        (Safeguard::Denial, "served"),
        (Safeguard::Rejoin, "served"),
    ] {
        expect_violation(TITLE, &format!("{safeguard:?}"), promise, |seed| run(seed, Some(safeguard)));
    }
}
