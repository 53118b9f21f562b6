//! Exhaustive model checking of the claim protocol: each variant must satisfy or violate exactly the expected
//! properties.
//!
//! Where one safeguard masks the removal of another, there are two rows: one with the masking safeguard and
//! one without. The long tier also checks runs with two disconnects.

mod failover;
mod handover;
mod lease;
mod replay;
mod rivals;
mod several;
mod views;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use lunkeep_model::claim::{Bounds, Config, Kind, Move, P1, P2, P3, P4, Reset, Unknown};
use lunkeep_model::coordinator::{ONE_SIDE, Race};
use lunkeep_tests::report::{long_tier, table as report};

const BOUNDS: Bounds = Bounds { epochs: 3, writes: 2, cuts: 1, restarts: 1, crashes: 0 };
const TYPE_1: Kind = Kind::WriteExclusive;
const TYPE_3: Kind = Kind::ExclusiveAccess;
const TYPE_5: Kind = Kind::RegistrantsOnly;

/// A model variant, and the properties that it is expected to violate.
struct Row {
    name: &'static str,
    config: Config,
    breaks: &'static [&'static str],
}

const fn warm(kind: Kind) -> Config {
    Config::base(kind, false, BOUNDS)
}

const fn cold(kind: Kind) -> Config {
    Config::base(kind, true, BOUNDS)
}

/// Disables target restarts outside the long tier. For model variants that would otherwise have millions
/// of states.
fn limit_restarts(mut config: Config) -> Config {
    if !long_tier() {
        config.bounds.restarts = 0;
    }
    config
}

fn row(name: &'static str, config: Config, change: fn(&mut Config), breaks: &'static [&'static str]) -> Row {
    let mut config = config;
    change(&mut config);
    Row { name, config, breaks }
}

/// The variants that must satisfy all properties.
fn safe_variants() -> Vec<Row> {
    vec![
        row("base warm, type 1", warm(TYPE_1), |_| {}, &[]),
        row("base warm, type 3", warm(TYPE_3), |_| {}, &[]),
        row("base warm, type 5", warm(TYPE_5), |_| {}, &[]),
        row("base warm, planned move", warm(TYPE_1), |c| c.moves = Move::SuccessorPreempts, &[]),
        row(
            "base warm, planned move, type 5",
            limit_restarts(warm(TYPE_5)),
            |c| c.moves = Move::SuccessorPreempts,
            &[],
        ),
        row(
            "base warm, parked for the successor",
            limit_restarts(warm(TYPE_1)),
            |c| c.moves = Move::Park,
            &[],
        ),
        row(
            "base warm, parked for the successor, type 5",
            limit_restarts(warm(TYPE_5)),
            |c| c.moves = Move::Park,
            &[],
        ),
        row("base warm, a node restarts", limit_restarts(warm(TYPE_1)), |c| c.bounds.crashes = 1, &[]),
        row(
            "base cold, a node restarts, type 5",
            limit_restarts(cold(TYPE_5)),
            |c| c.bounds.crashes = 1,
            &[],
        ),
        row("base warm, type 3 with reads", limit_restarts(warm(TYPE_3)), |c| c.reads = true, &[]),
        row("base cold, type 3 with reads", limit_restarts(cold(TYPE_3)), |c| c.reads = true, &[]),
        row("C3: base cold, type 1", cold(TYPE_1), |_| {}, &[]),
        row("C4: base cold, type 5", cold(TYPE_5), |_| {}, &[]),
        row("C5: cold, RESERVE drains, no reset", cold(TYPE_1), reserve_drains, &[]),
        row("C6: cold, reset unless recorded", cold(TYPE_1), |c| c.reset = Reset::UnlessRecorded, &[]),
        row(
            "C6: cold, reset unless recorded, type 5",
            cold(TYPE_5),
            |c| c.reset = Reset::UnlessRecorded,
            &[],
        ),
        row("C8: warm, no record", warm(TYPE_1), |c| c.record = false, &[]),
        row("C9: warm, no reset", warm(TYPE_1), |c| c.reset = Reset::Never, &[]),
        row("warm, holder not verified", warm(TYPE_1), |c| c.verify = false, &[]),
        row(
            "M5: unmatched PREEMPT succeeds, holder verified",
            warm(TYPE_1),
            |c| c.unmatched_conflicts = false,
            &[],
        ),
        row("M7b: blind registration, type 1", warm(TYPE_1), |c| c.blind_register = true, &[]),
    ]
}

/// Negative controls: variants with a safeguard removed.
fn negative_controls() -> Vec<Row> {
    vec![
        row("M1: no abort, with the reset", warm(TYPE_1), |c| c.abort = false, &[]),
        row("M1: no abort, without the reset", warm(TYPE_1), no_abort, &[P1, P2]),
        row("M1: no abort, type 3 with reads", warm(TYPE_3), no_abort_reads, &[P1, P2, P4]),
        row("M2: reservations lost in a restart", warm(TYPE_1), |c| c.persist = false, &[P1, P2, P3]),
        row("M3: a login leaves tasks running", warm(TYPE_1), |c| c.login_ends_tasks = false, &[P2]),
        row("M4: check before the task set, with the reset", warm(TYPE_1), |c| c.check_inside = false, &[]),
        row("M4: check before the task set, no reset", warm(TYPE_1), check_outside_task_set, &[P1, P2]),
        row(
            "M5: unmatched PREEMPT succeeds, holder not verified",
            warm(TYPE_1),
            unmatched_preempt_succeeds,
            &[P3],
        ),
        row("M6: keys without epoch", warm(TYPE_1), node_keys, &[P1, P2, P3]),
        row("M7a: blind registration, type 5", warm(TYPE_5), |c| c.blind_register = true, &[P1, P2]),
        row("M8: hand-over by release", warm(TYPE_1), |c| c.moves = Move::Release, &[P1, P2, P3]),
        row(
            "M9: unregister after an unknown outcome",
            warm(TYPE_1),
            |c| c.unknown = Unknown::Unregister,
            &[P1, P2, P3],
        ),
        row(
            "C0: cold, reset after own reserve",
            cold(TYPE_1),
            |c| c.reset = Reset::AfterOwnReserve,
            &[P1, P2],
        ),
        row("C1: cold, no reset", cold(TYPE_1), |c| c.reset = Reset::Never, &[P1, P2]),
        row(
            "C2: cold, reset skips the sender's tasks",
            cold(TYPE_1),
            |c| c.reset_covers_own = false,
            &[P1, P2],
        ),
        row("C7: cold, no record", cold(TYPE_1), |c| c.record = false, &[P3]),
        row("reads under type 1", warm(TYPE_1), |c| c.reads = true, &[P4]),
        row("reads under type 5", warm(TYPE_5), |c| c.reads = true, &[P4]),
    ]
}

fn reserve_drains(config: &mut Config) {
    config.reserve_drains = true;
    config.reset = Reset::Never;
}

fn no_abort(config: &mut Config) {
    config.abort = false;
    config.reset = Reset::Never;
}

fn no_abort_reads(config: &mut Config) {
    no_abort(config);
    config.reads = true;
}

fn unmatched_preempt_succeeds(config: &mut Config) {
    config.unmatched_conflicts = false;
    config.verify = false;
}

fn node_keys(config: &mut Config) {
    config.epoch_keys = false;
    config.past_p3 = true;
}

fn check_outside_task_set(config: &mut Config) {
    config.check_inside = false;
    config.reset = Reset::Never;
}

/// Checks every row, and returns a report and the mismatches. Safe variants are always searched exhaustively.
/// Outside the long tier, the search of an unsafe variant stops once all expected violations are found.
fn check_rows(rows: &[Row]) -> (String, Vec<String>) {
    let (mut table, mut wrong) = (String::new(), Vec::new());
    for Row { name, config, breaks } in rows {
        let exhaustive = breaks.is_empty() || long_tier();
        let outcome = config.clone().search((!exhaustive).then_some(*breaks));
        let breaks: BTreeSet<_> = breaks.iter().copied().collect();
        let _ = writeln!(table, "{name}\t{}\t{:?}", outcome.states, outcome.violated);
        let empty = breaks.is_empty() && !outcome.unseen.is_empty();
        if outcome.violated != breaks || outcome.complete != exhaustive || empty {
            wrong.push(format!("{name}: expected {breaks:?}, and found {outcome:#?}"));
        }
    }
    (table, wrong)
}

#[test]
fn protocol_variants_are_safe() {
    let mut rows = safe_variants();
    // Outside the long tier, check only the first rows, which model the implemented protocol.
    rows.truncate(if long_tier() { rows.len() } else { 2 });
    let (table, wrong) = check_rows(&rows);
    report("claim-model-holds", &table);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn disabling_a_safeguard_violates_expected_properties() {
    let (table, wrong) = check_rows(&negative_controls());
    report("claim-model-breaks", &table);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn coordinator_race_has_one_winner() {
    type Change = fn(&mut Race);
    let rows: [(&str, Change, bool); 6] = [
        ("base", |_| {}, true),
        ("two coordinators, one is enough", |race| (race.coordinators, race.needed) = (2, 1), false),
        ("an unregistered node may preempt", |race| race.stranger_conflicts = false, false),
        ("own key not checked after a lost response", |race| race.looks_for_itself = false, false),
        ("a fenced node registers again", |race| race.registers_again = true, false),
        ("winning one coordinator is enough", |race| race.needed = 1, false),
    ];
    let mut table = String::new();
    for (name, change, holds) in rows {
        let mut race = Race::base();
        change(&mut race);
        let exhaustive = holds || long_tier();
        let outcome = race.search((!exhaustive).then_some(&[ONE_SIDE]));
        let _ = writeln!(table, "{name}\t{}\t{:?}", outcome.states, outcome.violated);
        assert!(
            outcome.complete == exhaustive && (!holds || outcome.unseen.is_empty()),
            "{name}: {outcome:#?}"
        );
        assert_eq!(outcome.violated.contains(ONE_SIDE), !holds, "{name}: {outcome:#?}");
    }
    report("claim-model-coordinators", &table);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn protocol_is_safe_with_two_disconnects() {
        let mut rows = safe_variants();
        rows.iter_mut().for_each(|row| row.config.bounds.cuts = 2);
        let (table, wrong) = check_rows(&rows);
        report("claim-model-two-cuts", &table);
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}
