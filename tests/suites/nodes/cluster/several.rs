//! A group with several LUNs has one owner and one increasing epoch.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::{long_tier, table};
use rustix::process::Signal;

use super::fixture::{NAMES, PROGRAMS, ResourceStart, TIMES, ThreeNodes, is_alive, now};

/// Makes the program append its epoch to one file all the time, so that the file shows an overlap.
const TICKS: (&str, &str) =
    ("exec sleep 1000", "while echo $LUNKEEP_EPOCH >> FOLDER/ticks; do sleep 0.02; done");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Freeze,
    /// The owner is killed, and its successor is frozen after it has claimed the first LUN.
    FreezeSuccessorBetweenLuns,
}

/// Lets the owner fail, and repairs all nodes once another runs the program. Returns the outage.
fn fail_over(trio: &mut ThreeNodes, fault: Fault, random: &mut Random) -> Duration {
    let owner = trio.settle();
    sleep(Duration::from_millis(random.below(200)));
    let starts = trio.starts().len();
    let successor = NAMES.into_iter().find(|name| *name != owner).unwrap();
    if fault == Fault::FreezeSuccessorBetweenLuns {
        hold_up_second_lun(trio, successor);
    }
    let failed_at = now();
    let frozen = match fault {
        Fault::Freeze => {
            trio.node(&owner).signal(Signal::STOP);
            Some(owner.as_str())
        }
        Fault::Kill => {
            trio.node(&owner).kill();
            None
        }
        Fault::FreezeSuccessorBetweenLuns => {
            trio.node(&owner).kill();
            trio.wait_for("the successor has reached the second LUN", is_held_up);
            trio.node(successor).signal(Signal::STOP);
            trio.boot(&owner);
            Some(successor)
        }
    };
    let next = trio.wait_for_start(starts);
    sleep(Duration::from_millis(random.below(1000)));
    match frozen {
        Some(node) => trio.node(node).signal(Signal::CONT),
        None => trio.boot(&owner),
    }
    check_owner_is_kept(trio, &next);
    next.at - failed_at
}

/// Drops the next PERSISTENT RESERVE OUT that `node` sends to the second LUN.
fn hold_up_second_lun(trio: &ThreeNodes, node: &str) {
    let initiator = trio.initiator_name(node);
    let scope = ["--lun", "1", "--initiator", &initiator, "--operation", "0x5f", "--times", "1"];
    PROGRAMS.ctl(&trio.target, &[&["fault", "drop"], &scope[..]].concat());
}

fn is_held_up(trio: &ThreeNodes) -> bool {
    let list = PROGRAMS.ctl(&trio.target, &["fault", "list"]);
    list["faults"].as_array().unwrap().iter().all(|fault| fault["met"] != 0)
}

fn check_owner_is_kept(trio: &ThreeNodes, start: &ResourceStart) {
    trio.wait_for("every other node has given up", |trio| {
        let Some(status) = trio.status(&start.node) else { return false };
        let shares = &status.groups[0].nodes;
        shares
            .iter()
            .all(|share| share.name == start.node || (share.state == "away" && share.fitness == "able"))
    });
    trio.settle();
    let is_kept = trio.starts().last() == Some(start) && is_alive(start.pid);
    assert!(is_kept, "the healthy owner {} was fenced\n{}", start.node, trio.diagnostics());
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn failovers_with_random_pauses_neither_fence_a_healthy_owner_nor_overlap() {
    // The long run reports the outage, so it has the default timers.
    let (failovers, timers) = if long_tier() { (200, "") } else { (5, TIMES) };
    let mut random = Random::new(seed("failovers of two LUNs"));
    let mut trio = ThreeNodes::edited(2, &[TICKS, (TIMES, timers)]);
    let faults = [Fault::FreezeSuccessorBetweenLuns, Fault::Freeze, Fault::Kill, Fault::Freeze];
    let mut outages: BTreeMap<Option<Fault>, Vec<Duration>> = BTreeMap::new();
    for fault in faults.into_iter().cycle().take(failovers) {
        let outage = fail_over(&mut trio, fault, &mut random);
        outages.entry(Some(fault)).or_default().push(outage);
        outages.entry(None).or_default().push(outage);
    }
    let ticks = std::fs::read_to_string(trio.folder.file("ticks")).unwrap();
    let epochs: Vec<u32> = ticks.lines().map(|line| line.parse().unwrap()).collect();
    assert!(epochs.is_sorted(), "a program ran beside its successor\n{}", trio.diagnostics());
    assert!(trio.starts().is_sorted_by(|earlier, later| earlier.epoch < later.epoch));
    let mut report = String::from("fault\tfailovers\tmedian outage, ms\tlongest\n");
    for (fault, mut times) in outages {
        times.sort();
        let name = fault.map_or("all".to_owned(), |fault| format!("{fault:?}"));
        let median = times[times.len() / 2].as_millis();
        report += &format!("{name}\t{}\t{median}\t{}\n", times.len(), times[times.len() - 1].as_millis());
    }
    table("failovers of two LUNs", &report);
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn epoch_increases_when_luns_are_reordered_removed_and_replaced() {
    let trio = ThreeNodes::edited(3, &[]);
    let list = |luns: &[usize]| {
        let tables: Vec<_> =
            luns.iter().map(|&lun| format!("{{ url = \"{}\" }}", trio.target.url(lun))).collect();
        format!("lun = [{}]", tables.join(", "))
    };
    trio.cluster("a", &["stop", "data"]).expect_success();
    trio.claim_repeatedly(1, 5);
    trio.cluster("a", &["start", "data"]).expect_success();
    let mut last = trio.wait_for_start(1);
    assert_eq!(last.epoch, 7, "the epoch follows the highest of the LUNs");

    let lists: [&[usize]; 5] = [&[0, 1, 2], &[2, 1], &[1], &[0], &[2, 0]];
    for [before, after] in lists.array_windows() {
        trio.cluster("a", &["stop", "data"]).expect_success();
        let starts = trio.starts().len();
        for node in NAMES {
            trio.edit(node, &list(before), &list(after));
            trio.cluster(node, &["reload"]).expect_success();
        }
        trio.cluster("a", &["start", "data"]).expect_success();
        let next = trio.wait_for_start(starts);
        assert!(next.epoch > last.epoch, "{after:?}: epoch {} after {}", next.epoch, last.epoch);
        last = next;
    }
}
