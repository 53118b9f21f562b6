//! After any power cut, the image must open, pass a consistency check and contain all flushed data. The
//! negative control tests show that this fails if syncs are skipped.

use lunkeep_target::image::{CreateOptions, Format, MemoryFile};
use lunkeep_tests::crash::{Search, Step, random_script, search};
use lunkeep_tests::crash_file::Syncs;
use lunkeep_tests::random::{Random, seed};

use super::vhd_file::VhdFile;

fn image(format: Format, options: &CreateOptions) -> MemoryFile {
    let file = MemoryFile::default();
    // The search must not draw the same GUIDs again, or a VHD would keep its write ID.
    format.create(&file, options, &*super::operations::env_skipping_guids(100)).unwrap();
    file
}

#[test]
fn raw_survives_power_cuts() {
    let seed = seed("raw");
    let script = random_script(64, 8, 12, &mut Random::new(seed));
    let image = image(Format::Raw, &CreateOptions::dynamic(64 * 512));
    let how = Search { syncs: Syncs::Honest, per_stretch: 200, seed };
    let count = search(Format::Raw, &image, &script, how).unwrap();
    println!("{count} power cuts");
}

#[test]
fn negative_control_raw_loses_flushed_data_without_syncs() {
    let script = [Step::Write { at: 3, count: 1 }, Step::Flush, Step::Write { at: 4, count: 1 }];
    let image = image(Format::Raw, &CreateOptions::dynamic(64 * 512));
    let how = Search { syncs: Syncs::None, per_stretch: 200, seed: 1 };
    let violation = search(Format::Raw, &image, &script, how).unwrap_err();
    assert!(violation.contains("block 3 holds zeros"), "{violation}");
}

/// A VHD with 4 KiB blocks of 8 sectors. The last block is partial.
fn small_vhd() -> MemoryFile {
    let options = CreateOptions { block_size: Some(4096), ..CreateOptions::dynamic(77 * 512) };
    image(Format::Vhd, &options)
}

#[test]
fn dynamic_vhd_survives_power_cuts() {
    let seed = seed("vhd");
    let mut random = Random::new(seed);
    let mut count = 0;
    for round in 0..12 {
        let script = random_script(77, 8, 16, &mut random);
        let how = Search { syncs: Syncs::Honest, per_stretch: 60, seed: seed ^ round };
        count += search(Format::Vhd, &small_vhd(), &script, how).unwrap();
    }
    println!("{count} power cuts");
}

/// A VHD in the Windows 7 layout, with stale data under clear bitmap bits.
fn partial_vhd() -> MemoryFile {
    let mut vhd = VhdFile::dynamic(64 * 512).with(1, 0x800, 0xaa).with(0, 0x1a00, 0xbb).with(6, 0x2c00, 0xcc);
    for (block, bits) in vhd.blocks.iter_mut().zip([0b0000_0001, 0b1010_0110, 0b0111_1111]) {
        block.bitmap = vec![bits];
    }
    vhd.build()
}

#[test]
fn vhd_power_cut_never_exposes_stale_data_in_unwritten_sectors() {
    let seed = seed("vhd with clear bits");
    let mut random = Random::new(seed);
    let mut count = 0;
    for round in 0..8 {
        let script = random_script(64, 8, 12, &mut random);
        let how = Search { syncs: Syncs::Honest, per_stretch: 80, seed: seed ^ round };
        count += search(Format::Vhd, &partial_vhd(), &script, how).unwrap();
    }
    println!("{count} power cuts");
}

/// The payload must be durable before its bitmap bits.
#[test]
fn negative_control_vhd_bitmap_update_is_unsafe_without_data_sync() {
    let script = [Step::Write { at: 8, count: 1 }, Step::Flush, Step::Write { at: 20, count: 1 }];
    // Skip sync 3, which precedes the bitmap write. The open and the write ID take the first three.
    for (syncs, good) in [(Syncs::Honest, true), (Syncs::AllBut { divisor: 100, remainder: 3 }, false)] {
        let how = Search { syncs, per_stretch: 2000, seed: 1 };
        let found = search(Format::Vhd, &partial_vhd(), &script, how);
        assert_eq!(found.is_ok(), good, "{syncs:?}: {found:?}");
    }
}

/// A workload that allocates blocks, frees them, and reuses their file space.
const SLOT_REUSE: [Step; 10] = [
    Step::Write { at: 0, count: 24 },
    Step::Flush,
    Step::Zero { at: 0, count: 8, may_deallocate: true },
    Step::Flush,
    Step::Write { at: 33, count: 2 },
    Step::Write { at: 41, count: 1 },
    Step::Flush,
    Step::Write { at: 50, count: 1 },
    Step::Kill,
    Step::Write { at: 60, count: 1 },
];

#[test]
fn vhd_slot_reuse_survives_power_cuts() {
    let how = Search { syncs: Syncs::Honest, per_stretch: 2000, seed: 1 };
    let count = search(Format::Vhd, &small_vhd(), &SLOT_REUSE, how).unwrap();
    println!("{count} power cuts");
}

#[test]
fn negative_control_vhd_is_not_crash_safe_without_syncs() {
    let how = Search { syncs: Syncs::None, per_stretch: 2000, seed: 1 };
    let violation = search(Format::Vhd, &small_vhd(), &SLOT_REUSE, how).unwrap_err();
    println!("{violation}");
}

/// A flush with new blocks syncs twice: payload, then table. Each is needed.
#[test]
fn negative_control_vhd_flush_is_unsafe_if_either_sync_is_skipped() {
    let script = [Step::Write { at: 0, count: 16 }, Step::Flush, Step::Write { at: 20, count: 1 }];
    // Skip each of the flush's syncs in turn. The open and the write ID take the first three.
    for number in [3, 4] {
        let syncs = Syncs::AllBut { divisor: 100, remainder: number };
        let how = Search { syncs, per_stretch: 2000, seed: 1 };
        let violation = search(Format::Vhd, &small_vhd(), &script, how).unwrap_err();
        println!("without sync {number}: {violation}");
    }
    let how = Search { syncs: Syncs::Honest, per_stretch: 2000, seed: 1 };
    search(Format::Vhd, &small_vhd(), &script, how).unwrap();
}
