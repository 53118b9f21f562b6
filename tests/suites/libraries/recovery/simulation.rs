//! Every command completes exactly once with the right data, under all faults that its recovery level covers.

use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report;

use super::world::{Plan, Sabotage, World};

const PLAN: Plan = Plan {
    level: 2,
    connections: 1,
    commands: 60,
    losses: 0,
    cuts: 0,
    wait: 0,
    // Noticing a disconnect takes up to 5 s, Time2Wait 2 s, the login 8 s and a repeated request 3 s.
    grace: 20,
    sabotage: Sabotage::None,
};

/// Runs per plan. In the long tier, there are about ten thousand over all plans.
fn runs() -> u64 {
    if report::long_tier() { 1000 } else { 4 }
}

/// Runs `plan` with many seeds. A failure reports its seed.
fn run_plan(name: &str, plan: Plan) {
    let mut seeds = Random::new(seed(name));
    let (mut faults, mut cuts) = (0, 0);
    for number in 0..runs() {
        let seed = seeds.next_u64();
        match World::new(plan, seed).run() {
            Ok(world) => {
                assert_eq!(world.completed, plan.commands);
                faults += world.faults;
                cuts += world.cuts;
            }
            Err(error) => panic!("run {number} of {plan:?} with seed {seed}: {error}"),
        }
    }
    assert!(plan.losses == 0 || faults > 0, "the simulation lost no PDUs");
    assert!(plan.cuts == 0 || cuts > 0, "the simulation dropped no connections");
}

#[test]
fn fault_free_commands_complete_once() {
    for level in 0..=2 {
        for connections in [1, 4] {
            run_plan("sound", Plan { level, connections, ..PLAN });
        }
    }
}

#[test]
fn erl1_recovers_damaged_and_lost_pdus() {
    for losses in [100, 20, 8] {
        run_plan("lossy", Plan { level: 1, losses, ..PLAN });
    }
}

#[test]
fn erl1_recovers_on_several_connections() {
    for connections in [2, 4] {
        run_plan("lossy connections", Plan { level: 1, connections, losses: 15, ..PLAN });
    }
}

#[test]
fn erl2_reassigns_tasks_after_disconnect() {
    for connections in [1, 2, 4] {
        run_plan("cut", Plan { connections, cuts: 40, ..PLAN });
    }
}

#[test]
fn erl2_honours_time2wait() {
    for connections in [1, 2] {
        run_plan("cut and wait", Plan { connections, cuts: 40, wait: 2, ..PLAN });
    }
}

#[test]
fn erl2_recovers_from_lost_pdus_and_disconnects() {
    for connections in [1, 3] {
        run_plan("lossy and cut", Plan { connections, losses: 20, cuts: 60, ..PLAN });
    }
}

/// Disabling any one recovery mechanism must make the simulation fail.
#[test]
fn negative_control_each_safeguard_is_needed() {
    for (sabotage, plan) in [
        (Sabotage::Snacks, Plan { level: 1, losses: 15, ..PLAN }),
        (Sabotage::RecoveryR2ts, Plan { level: 1, losses: 15, ..PLAN }),
        (Sabotage::Retries, Plan { level: 1, losses: 15, ..PLAN }),
        (Sabotage::Reassigns, Plan { cuts: 40, ..PLAN }),
    ] {
        let plan = Plan { sabotage, ..plan };
        let noticed = (1..=5).any(|seed| World::new(plan, seed).run().is_err());
        assert!(noticed, "the disabled safeguard caused no failure: {plan:?}");
    }
}

/// Regression seeds, each with its plan.
#[test]
fn regression_seeds_pass() {
    let cut = Plan { connections: 2, cuts: 40, grace: 0, ..PLAN };
    let both = Plan { losses: 20, cuts: 60, grace: 0, ..PLAN };
    let sound = Plan { level: 0, connections: 4, ..PLAN };
    for (plan, seed) in [
        (sound, 4_427_239_450_548_547_201),
        (cut, 3_790_433_215_055_998_520),
        (cut, 346_803_572_939_817_830),
        (cut, 8_458_050_719_800_704_013),
        (both, 7_290_047_914_208_253_027),
        (Plan { connections: 1, ..cut }, 17_843_624_343_929_524_956),
        (Plan { connections: 1, ..cut }, 12_383_070_079_281_763_684),
        (Plan { connections: 1, ..cut }, 17_405_003_201_314_778_192),
        (both, 4_355_536_641_021_213_551),
        (Plan { cuts: 40, wait: 2, ..PLAN }, 12_526_008_336_110_328_123),
    ] {
        if let Err(error) = World::new(plan, seed).run() {
            panic!("{plan:?} with seed {seed}: {error}");
        }
    }
}
