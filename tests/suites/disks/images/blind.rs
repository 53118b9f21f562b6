//! Power cuts during write-only workloads, and on a file with leaked space. The workloads avoid reads,
//! because a read loads tables and bitmaps and can thereby hide bugs in the write path.

use std::sync::Arc;

use lunkeep_target::image::{Access, BlockFile, CreateOptions, Environment, Format, Lineage, MemoryFile};
use lunkeep_tests::chain::Folder;
use lunkeep_tests::crash::{Search, Step, random_script, search, search_blind};
use lunkeep_tests::crash_file::Syncs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report;
use lunkeep_tests::test_environment::TestEnvironment;

use super::operations::{ignore_progress, image, read};

const MIB: u64 = 1 << 20;

/// A small disk of each kind, with its allocation unit and its parents.
fn disks() -> Vec<(Format, u64, MemoryFile, Lineage)> {
    let env = TestEnvironment::shared();
    let mut disks = Vec::new();
    for (format, unit) in [(Format::Vhd, 4096), (Format::Vhdx, MIB)] {
        let options = CreateOptions { block_size: Some(unit), ..CreateOptions::dynamic(3 * unit + 1024) };
        let base = image(format, &options, &[0, unit / 512 + 1]);
        disks.push((format, unit, base.clone(), Lineage::none()));
        let folder = Folder::default();
        folder.put("base", Arc::new(base));
        let child = folder.child_of(format, "base", Some(unit), &env);
        disks.push((format, unit, child, folder.lineage("child")));
    }
    disks
}

#[test]
fn write_only_workload_survives_power_cuts() {
    let seed = seed("blind");
    let mut random = Random::new(seed);
    let mut count = 0;
    for (format, unit, image, lineage) in disks() {
        let rounds = match (format, report::long_tier()) {
            (_, false) => 1,
            (Format::Vhd, true) => 200,
            (_, true) => 40,
        };
        let blocks = 3 * unit / 512 + 2;
        for round in 0..rounds {
            let script = random_script(blocks, unit / 512, 12, &mut random);
            let per_stretch = if format == Format::Vhd { 60 } else { 8 };
            let how = Search { syncs: Syncs::Honest, per_stretch, seed: seed ^ round };
            count += search_blind(format, &lineage, &image, &script, how).unwrap();
        }
    }
    println!("{count} power cuts, seed {seed}");
}

#[test]
fn negative_control_write_only_workload_is_unsafe_without_syncs() {
    for (format, unit, image, lineage) in disks() {
        let unit = unit / 512;
        let script = [
            Step::Write { at: 2 * unit, count: unit },
            Step::Flush,
            Step::Zero { at: 2 * unit, count: unit, may_deallocate: true },
            Step::Flush,
            Step::Write { at: 1, count: 1 },
        ];
        let how = Search { syncs: Syncs::None, per_stretch: 200, seed: 1 };
        assert!(search_blind(format, &lineage, &image, &script, how).is_err(), "{format}");
        let how = Search { syncs: Syncs::Honest, per_stretch: 30, seed: 1 };
        search_blind(format, &lineage, &image, &script, how).unwrap();
    }
}

/// A VHDX file with two leaked blocks that hold stale data.
fn leaky() -> MemoryFile {
    let options = CreateOptions { block_size: Some(MIB), ..CreateOptions::dynamic(5 * MIB) };
    let unit = MIB / 512;
    let file = image(Format::Vhdx, &options, &[0, unit, 2 * unit, 3 * unit]);
    // Clear the entries of blocks 1 and 2; the BAT is at 3 MiB.
    file.write_all_at(&[0; 16], 3 * MIB + 8).unwrap();
    file
}

#[test]
fn leaked_slot_reuse_survives_power_cuts() {
    let seed = seed("leaky");
    let mut random = Random::new(seed);
    let unit = MIB / 512;
    let mut count = 0;
    // Begin with two flushed writes: leaked file space is found at the first write, and becomes reusable
    // after two flushes.
    let begin = [
        Step::Write { at: 3, count: 1 },
        Step::Flush,
        Step::Write { at: 4, count: 1 },
        Step::Flush,
        Step::Write { at: 4 * unit + 7, count: 1 },
        Step::Write { at: unit + 7, count: 1 },
        Step::Flush,
    ];
    for round in 0..if report::long_tier() { 30 } else { 1 } {
        let more = random_script(5 * unit, unit, 6, &mut random);
        let script: Vec<Step> = begin.iter().copied().chain(more).collect();
        let how = Search { syncs: Syncs::Honest, per_stretch: 8, seed: seed ^ round };
        count += search(Format::Vhdx, &leaky(), &script, how).unwrap();
    }
    println!("{count} power cuts, seed {seed}");
}

#[test]
fn leaked_file_space_is_reused() {
    let env: Arc<dyn Environment> = TestEnvironment::shared();
    let file: Arc<dyn BlockFile> = Arc::new(leaky());
    let leaks = |file: &Arc<dyn BlockFile>| Format::Vhdx.check(file, false, &env).unwrap().leaks;
    assert_eq!(leaks(&file), 1);
    let len = file.len().unwrap();
    let disk = Format::Vhdx.open(Arc::clone(&file), Access::ReadWrite, &env).unwrap();
    for at in [0, 0, 4 * MIB, MIB] {
        disk.write_at(&[std::io::IoSlice::new(&[1; 512])], at).unwrap();
        disk.flush().unwrap();
    }
    disk.close().unwrap();
    assert_eq!((leaks(&file), file.len().unwrap()), (0, len));
}

#[test]
fn compaction_frees_leaked_space() {
    let env: Arc<dyn Environment> = TestEnvironment::shared();
    let file: Arc<dyn BlockFile> = Arc::new(leaky());
    let leaks = || Format::Vhdx.check(&file, false, &env).unwrap().leaks;
    let content = || read(Format::Vhdx, &file, &Lineage::none(), Access::ReadOnly).unwrap();
    let (before, len) = (content(), file.len().unwrap());
    assert_eq!(leaks(), 1);
    Format::Vhdx.compact(&file, &env, &mut ignore_progress).unwrap();
    assert_eq!((leaks(), file.len().unwrap()), (0, len - 2 * MIB));
    assert!(content() == before);
}
