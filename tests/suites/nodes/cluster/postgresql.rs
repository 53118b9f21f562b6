//! The packaged example as shipped: PostgreSQL on ext4 behind a floating address fails over while a client
//! commits.

mod address;
mod client;
mod machine;
mod outage;
mod rig;

use std::collections::BTreeSet;

use lunkeep_tests::report::{long_tier, table, test_name};
use rustix::process::Signal;

use self::outage::Outage;
use self::rig::{NAMES, Rig};
use super::fixture::now;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// SIGKILL for the owner's daemon.
    Kill,
    /// SIGSTOP for the owner's daemon. Its machine keeps running.
    Freeze,
    /// The owner loses both networks.
    Partition,
    Move,
    /// SIGKILL for the target.
    TargetRestart,
    /// The target's host crashes, and loses the writes that were not flushed.
    HostCrash,
}

impl Fault {
    const ALL: [Self; 6] =
        [Self::Kill, Self::Freeze, Self::Partition, Self::Move, Self::TargetRestart, Self::HostCrash];

    /// Injects the fault, and repairs it once the client commits again.
    fn inject(self, rig: &mut Rig, owner: usize) {
        let failover = |rig: &Rig| {
            let moved = || (0..NAMES.len()).any(|node| node != owner && rig.has_address(node));
            rig.wait("another node has the address", || moved().then_some(()));
            rig.await_commit(now());
        };
        match self {
            Self::Kill => {
                rig.signal(owner, Signal::KILL);
                failover(rig);
                rig.boot(owner);
            }
            Self::Freeze => {
                rig.signal(owner, Signal::STOP);
                failover(rig);
                rig.signal(owner, Signal::CONT);
            }
            Self::Partition => {
                rig.connect(owner, false);
                failover(rig);
                rig.connect(owner, true);
            }
            // Prefer node 2 as the destination, because failovers alone would never choose it.
            Self::Move => move_group(rig, if owner == 2 { 0 } else { 2 }),
            Self::TargetRestart => rig.restart_target(),
            Self::HostCrash => rig.crash_host(owner),
        }
    }
}

fn move_group(rig: &Rig, to: usize) {
    let moved = rig.cluster(to, &["move", "database", NAMES[to]]);
    assert!(moved.success(), "{moved}\n{}", rig.diagnostics());
}

#[test]
#[ignore = "system tier"]
fn failovers_keep_rows_and_one_address() {
    let Some(mut rig) = Rig::start(|config| config) else { return };
    let (mut outages, mut owner) = (Vec::new(), rig.settle());
    // Nodes that lost the resource group and have not run it since. The test ends by checking that each of
    // them can run the group again.
    let mut former = BTreeSet::new();
    for round in 0..if long_tier() { 6 } else { 1 } {
        let mut faults = Fault::ALL;
        // Rotate, so that every node gets every fault.
        faults[..3].rotate_left(round % 3);
        for fault in faults {
            let begin = now();
            fault.inject(&mut rig, owner);
            former.insert(owner);
            owner = rig.settle();
            former.remove(&owner);
            assert_eq!(rig.overlaps.first(), None, "{fault:?}\n{}", rig.diagnostics());
            outages.push((fault, Outage::of(begin, &rig.client.commits(), &rig.events())));
        }
    }
    for node in former {
        move_group(&rig, node);
        assert_eq!(rig.settle(), node, "{}", rig.diagnostics());
    }
    let rows = assert_rows_kept(&mut rig);
    assert_eq!(rig.overlaps.first(), None, "{}", rig.diagnostics());
    table("failovers of PostgreSQL", &outage::table(&outages, rows));
    rig.shut_down();
}

/// Stops the client, and returns how many rows it has committed.
fn assert_rows_kept(rig: &mut Rig) -> usize {
    rig.client.stop();
    let commits = rig.client.commits();
    let stored: BTreeSet<u64> =
        rig.psql("select id from rows").lines().map(|id| id.parse().unwrap()).collect();
    let lost: Vec<_> = commits.iter().filter(|commit| !stored.contains(&commit.row)).collect();
    assert!(lost.is_empty(), "lost: {lost:?}\n{}", rig.diagnostics());
    commits.len()
}

/// Crashes the target's host 20 times, and moves the resource group to another node after each crash. Returns
/// the number of group restarts caused by lost writes.
fn crash_and_move(edit: fn(String) -> String) -> Option<usize> {
    let mut rig = Rig::start(edit)?;
    let mut owner = rig.settle();
    for round in 0..20 {
        // Create a database just before the crash. The client never rewrites that database's catalog or file
        // metadata, so lost writes to them stay detectable.
        rig.psql(&format!("create database round{round}"));
        rig.crash_host(owner);
        owner = (rig.settle() + 1) % NAMES.len();
        rig.cluster(owner, &["start", "database"]).expect_success();
        move_group(&rig, owner);
        assert_eq!(rig.settle(), owner, "{}", rig.diagnostics());
        let query = format!("\\connect round{round}");
        rig.psql(&query);
        rig.psql(&format!("drop database round{round}"));
    }
    let rows = assert_rows_kept(&mut rig);
    let events = rig.events();
    let restarts = events.iter().filter(|event| event.detail.contains("lost unflushed writes")).count();
    let errors = events.iter().filter(|event| event.detail.contains("Input/output error")).count();
    assert!(restarts > 0 || errors == 0, "{}", rig.diagnostics());
    table(&test_name(), &format!("20 host crashes under PostgreSQL: {rows} rows kept, {restarts} restarts"));
    rig.shut_down();
    Some(restarts)
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn partition_duplicates_ip_address_if_overlap_is_allowed() {
        // Set a long `self_fence` timeout, so that the outcome does not depend on the machine's load.
        let edit = |config: String| {
            format!(
                "self_fence = \"30s\"\n{}",
                config.replace("name = \"address\"", "name = \"address\"\nallow_overlap = true")
            )
        };
        let Some(mut rig) = Rig::start(edit) else { return };
        let owner = rig.settle();
        Fault::Partition.inject(&mut rig, owner);
        rig.settle();
        assert!(
            rig.overlaps.first().is_some_and(|(_, nodes)| nodes.contains(&owner)),
            "{}",
            rig.diagnostics()
        );
        rig.shut_down();
    }

    #[test]
    #[ignore = "long tier"]
    fn target_host_crashes_do_not_restart_database() {
        assert!(crash_and_move(|config| config).is_none_or(|restarts| restarts == 0));
    }

    #[test]
    #[ignore = "long tier"]
    fn target_host_crash_restarts_database_if_write_replay_is_off() {
        let edit = |config: String| format!("replay_buffer = 0\n{config}");
        assert!(crash_and_move(edit).is_none_or(|restarts| restarts > 0));
    }
}
