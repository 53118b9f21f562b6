//! Kills or pauses a host or the target in each phase of a migration from a to b.

use std::thread::sleep;
use std::time::Duration;

use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::{long_tier, table};
use rustix::process::Signal;

use super::rig::{Rig, Setup, signal_all};
use crate::cluster::fixture::PROGRAMS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The destination is announcing itself on the LUNs.
    Offered,
    /// `migrate_to` has begun, and the guest still runs on the source.
    Sending,
    /// The guest runs on the destination, and `migrate_to` has not ended.
    Sent,
    /// The source has no guest any more, and is handing the LUNs over.
    HandingOver,
    /// `migrate_from` has begun.
    Resuming,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Host(&'static str),
    Target,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    /// A pause that outlasts the lease.
    Pause,
    /// A pause of up to the length of the lease.
    Stall,
}

impl Phase {
    const ALL: [Self; 5] = [Self::Offered, Self::Sending, Self::Sent, Self::HandingOver, Self::Resuming];

    /// The agent's hook at which the migration is held. In the other phases, the target holds it.
    const fn hook(self) -> Option<&'static str> {
        match self {
            Self::Sending => Some("sending"),
            Self::Sent => Some("sent"),
            Self::Resuming => Some("resuming"),
            Self::Offered | Self::HandingOver => None,
        }
    }
}

/// Drops the next PERSISTENT RESERVE OUT that `node` sends to `lun`.
fn hold_reservation(rig: &Rig, node: &str, lun: &str) {
    let initiator = rig.trio.initiator_name(node);
    let scope = ["--lun", lun, "--initiator", &initiator, "--operation", "0x5f", "--times", "1"];
    PROGRAMS.ctl(&rig.trio.target, &[&["fault", "drop"], &scope[..]].concat());
}

/// Begins a migration, and holds it in `phase`. `lun` is where a reservation command is held.
fn migrate_until(rig: &Rig, phase: Phase, lun: &str) {
    match phase.hook() {
        Some(hook) => rig.hold(hook),
        None if phase == Phase::Offered => hold_reservation(rig, "b", lun),
        None => rig.hold("sent"),
    }
    rig.trio.cluster("c", &["move", "data", "b", "--wait", "0"]).expect_success();
    if let Some(hook) = phase.hook() {
        return rig.wait_for_hook(hook);
    }
    if phase == Phase::HandingOver {
        rig.wait_for_hook("sent");
        hold_reservation(rig, "a", lun);
        rig.release("sent");
    }
    rig.trio.wait_for("the target holds the command", |trio| {
        PROGRAMS.ctl(&trio.target, &["fault", "list"])["faults"][0]["met"] != 0
    });
}

/// Breaks the sessions of the node whose command was dropped, so that it need not wait for a timeout.
fn release_reservation(rig: &Rig, phase: Phase) {
    let initiator = rig.trio.initiator_name(if phase == Phase::Offered { "b" } else { "a" });
    let list = PROGRAMS.ctl(&rig.trio.target, &["session", "list"]);
    for session in list["sessions"].as_array().unwrap() {
        if session["initiator"] == initiator.as_str() {
            // The session of a killed node may be gone by now.
            PROGRAMS.try_ctl(&rig.trio.target, &["fault", "disconnect", &session["session"].to_string()]);
        }
    }
}

/// Lets the victim fail, lets the migration go on, and repairs the victim.
fn inject(rig: &mut Rig, phase: Phase, victim: Victim, fault: Fault, random: &mut Random) {
    let processes = match victim {
        Victim::Host(node) => rig.freeze(node),
        Victim::Target => vec![rig.trio.target.daemon().id()],
    };
    signal_all(&processes, if fault == Fault::Kill { Signal::KILL } else { Signal::STOP });
    match phase.hook() {
        Some(hook) => rig.release(hook),
        None if victim != Victim::Target => release_reservation(rig, phase),
        None => {}
    }
    sleep(Duration::from_millis(random.below(2000)));
    if fault != Fault::Stall {
        sleep(Duration::from_secs(5));
        if let Victim::Host(node) = victim {
            rig.wait_for_writes(|writer| writer != node);
        }
    }
    match (victim, fault) {
        (Victim::Host(node), Fault::Kill) => rig.power_on(node),
        (Victim::Target, Fault::Kill) => rig.restart_target(),
        _ => signal_all(&processes, Signal::CONT),
    }
    if victim == Victim::Target && fault != Fault::Kill && phase.hook().is_none() {
        release_reservation(rig, phase);
    }
}

/// Whether the fault may cost the guest its memory.
fn may_boot(phase: Phase, victim: Victim, fault: Fault) -> bool {
    // A host that wakes up may form a view without the owner, and then takes the group over.
    if victim != Victim::Target && fault != Fault::Kill {
        return true;
    }
    match phase {
        Phase::Offered | Phase::Sending => victim == Victim::Host("a"),
        Phase::Sent | Phase::HandingOver => true,
        Phase::Resuming => victim == Victim::Host("b"),
    }
}

/// Runs one case, and returns its outcome.
fn run(phase: Phase, victim: Victim, fault: Fault, random: &mut Random) -> String {
    let has_two_luns = random.one_in(2);
    let lun = if has_two_luns && random.one_in(2) { "1" } else { "0" };
    println!("{fault:?} of {victim:?} while {phase:?}; two LUNs: {has_two_luns}; held on LUN {lun}");
    let mut rig = Rig::start(Setup { has_two_luns, ..Setup::default() });
    migrate_until(&rig, phase, lun);
    inject(&mut rig, phase, victim, fault, random);
    rig.trio.wait_for("one copy runs, and no migration is under way", |trio| {
        rig.wait_for_writes(|_| true);
        let owner = trio.settle();
        trio.group(&owner).migration.is_none() && rig.copies() == [owner]
    });
    rig.wait_for_writes(|_| true);
    rig.check_disk();
    let boots = rig.boots();
    let boots_max = if may_boot(phase, victim, fault) { 2 } else { 1 };
    assert!(boots.len() <= boots_max, "the guest has booted on {boots:?}\n{}", rig.diagnostics());
    boots.get(1).map_or("continued".to_owned(), |node| format!("booted on {node}"))
}

/// Runs every combination in the long tier, and otherwise one that the seed chooses.
fn check(victim: Victim, fault: Fault) {
    let name = format!("migration with {fault:?} of {victim:?}");
    let seed = seed(&name);
    let mut random = Random::new(seed ^ u64::from(crc32c::crc32c(name.as_bytes())));
    let chosen = Phase::ALL[random.index(Phase::ALL.len())];
    let mut report = String::from("phase\tguest\n");
    for phase in Phase::ALL {
        let mut random = Random::new(random.next_u64());
        if long_tier() || phase == chosen {
            report += &format!("{phase:?}\t{}\n", run(phase, victim, fault, &mut random));
        }
    }
    table(&name, &report);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_killed_source() {
    check(Victim::Host("a"), Fault::Kill);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_paused_source() {
    check(Victim::Host("a"), Fault::Pause);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_stalled_source() {
    check(Victim::Host("a"), Fault::Stall);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_killed_destination() {
    check(Victim::Host("b"), Fault::Kill);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_paused_destination() {
    check(Victim::Host("b"), Fault::Pause);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_stalled_destination() {
    check(Victim::Host("b"), Fault::Stall);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_killed_target() {
    check(Victim::Target, Fault::Kill);
}

#[test]
#[ignore = "system tier"]
fn guest_survives_paused_target() {
    check(Victim::Target, Fault::Pause);
}
