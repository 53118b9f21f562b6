//! Power cuts on VHDX images, at any moment of a session.

use lunkeep_target::image::{CreateOptions, Format, MemoryFile};
use lunkeep_tests::crash::{Search, Step, search};
use lunkeep_tests::crash_file::Syncs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report;
use lunkeep_tests::test_environment::TestEnvironment;

/// Logical blocks per allocation unit of [`small`], and in its whole disk. The last unit is partial.
const UNIT: u64 = 2048;
const BLOCKS: u64 = 2 * UNIT + 6;

fn small() -> MemoryFile {
    let options = CreateOptions { block_size: Some(UNIT * 512), ..CreateOptions::dynamic(BLOCKS * 512) };
    let file = MemoryFile::default();
    Format::Vhdx.create(&file, &options, &*TestEnvironment::shared()).unwrap();
    file
}

/// Generates a random workload. Each write covers only a few sectors, so that stale data in reused file space
/// would be visible.
fn script(steps: usize, random: &mut Random) -> Vec<Step> {
    let mut script = Vec::new();
    for _ in 0..steps {
        let start = random.below(3) * UNIT;
        let at = start + random.below(3);
        let count = 1 + random.below(2);
        let unit = UNIT.min(BLOCKS - start);
        script.push(match random.below(12) {
            0..=4 => Step::Write { at, count },
            5 => Step::Zero { at, count, may_deallocate: true },
            6 => Step::Zero { at: start, count: unit, may_deallocate: random.one_in(2) },
            7 | 8 => Step::Zero { at: start, count: unit, may_deallocate: true },
            9 => match random.below(3) {
                0 => Step::Reopen,
                _ => Step::Kill,
            },
            _ => Step::Flush,
        });
    }
    script.push(Step::Write { at: UNIT + 5, count: 1 });
    script
}

#[test]
fn vhdx_survives_power_cuts() {
    let seed = seed("vhdx");
    let mut random = Random::new(seed);
    let mut count = 0;
    let rounds = if report::long_tier() { 40 } else { 3 };
    for round in 0..rounds {
        let script = script(14, &mut random);
        let how = Search { syncs: Syncs::Honest, per_stretch: 8, seed: seed ^ round };
        count += search(Format::Vhdx, &small(), &script, how).unwrap();
    }
    println!("{count} power cuts");
}

/// A workload that allocates blocks, frees them, and reuses their file space.
const SLOT_REUSE: [Step; 12] = [
    Step::Write { at: 0, count: 3 },
    Step::Write { at: UNIT, count: 3 },
    Step::Flush,
    Step::Zero { at: 0, count: UNIT, may_deallocate: true },
    Step::Flush,
    Step::Flush,
    Step::Write { at: UNIT, count: 1 },
    Step::Flush,
    // Write only the disk's last sector. Its block reuses the file space of the first block.
    Step::Write { at: 2 * UNIT + 5, count: 1 },
    Step::Flush,
    Step::Kill,
    Step::Write { at: 1, count: 1 },
];

#[test]
fn vhdx_slot_reuse_survives_power_cuts() {
    let how = Search { syncs: Syncs::Honest, per_stretch: 24, seed: 1 };
    let count = search(Format::Vhdx, &small(), &SLOT_REUSE, how).unwrap();
    println!("{count} power cuts");
}

/// A workload that allocates blocks while freed file space is not yet safe to reuse: before the next flush,
/// and right after the space has been hole-punched.
const ALLOCATE_AFTER_UNMAP: [Step; 12] = [
    Step::Write { at: 0, count: 3 },
    Step::Write { at: UNIT, count: 3 },
    Step::Flush,
    Step::Zero { at: 0, count: UNIT, may_deallocate: true },
    Step::Write { at: 2 * UNIT + 5, count: 1 },
    Step::Flush,
    Step::Zero { at: UNIT, count: UNIT, may_deallocate: true },
    Step::Flush,
    Step::Write { at: 5, count: 1 },
    Step::Flush,
    Step::Kill,
    Step::Write { at: UNIT + 9, count: 1 },
];

#[test]
fn vhdx_allocation_right_after_unmap_survives_power_cuts() {
    let how = Search { syncs: Syncs::Honest, per_stretch: 60, seed: 1 };
    let count = search(Format::Vhdx, &small(), &ALLOCATE_AFTER_UNMAP, how).unwrap();
    println!("{count} power cuts");
}

#[test]
fn negative_control_vhdx_is_not_crash_safe_without_syncs() {
    let how = Search { syncs: Syncs::None, per_stretch: 400, seed: 1 };
    println!("{}", search(Format::Vhdx, &small(), &SLOT_REUSE, how).unwrap_err());
}

/// The syncs are, by index: 0 for the log, 1 and 2 for the headers, 3 and 4 for the flushes, 5 for applying
/// the logged pages, and 6 and 7 for the headers again. The test never skips a header sync, because that
/// would do no detectable damage: a header's content fits in one sector, which is never torn.
#[test]
fn negative_control_vhdx_is_unsafe_if_one_sync_is_skipped() {
    let script = [
        Step::Write { at: 0, count: 2 },
        Step::Flush,
        Step::Write { at: UNIT, count: 1 },
        Step::Flush,
        Step::Reopen,
        Step::Write { at: 0, count: 1 },
    ];
    let run = |syncs| {
        let how = Search { syncs, per_stretch: 600, seed: 1 };
        search(Format::Vhdx, &small(), &script, how)
    };
    run(Syncs::Honest).unwrap();
    for number in [0, 3, 4, 5] {
        let violation = run(Syncs::AllBut { divisor: 100, remainder: number });
        let violation = violation.expect_err(&format!("nothing noticed that sync {number} is missing"));
        println!("without sync {number}: {violation}");
    }
}
