//! Power cuts during resize, compact and merge must leave a valid image in the old or the new state. Also
//! checks that operations skip unallocated space.

use std::io::{self, IoSlice};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};

use lunkeep_target::image::{
    Access, Allocation, BlockFile, CreateOptions, Disk, Environment, FileKey, Format, Lineage, MemoryFile,
    ParentFile, ParentFiles, chain::ParentSource, merge, tools,
};
use lunkeep_tests::chain::Folder;
use lunkeep_tests::counting_disk::CountingDisk;
use lunkeep_tests::crash::{content, stamp};
use lunkeep_tests::crash_file::{CrashFile, Syncs};
use lunkeep_tests::faulty_file::{FaultyFile, Operation};
use lunkeep_tests::random::Random;
use lunkeep_tests::test_environment::TestEnvironment;

const MIB: u64 = 1 << 20;

pub(super) fn ignore_progress(_: u64) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

/// Creates an image with a test pattern in each of `sectors`.
pub(super) fn image(format: Format, options: &CreateOptions, sectors: &[u64]) -> MemoryFile {
    let env = TestEnvironment::shared();
    let file = Arc::new(MemoryFile::default());
    format.create(&*file, options, &*env).unwrap();
    let disk = format.open(Arc::clone(&file) as _, Access::ReadWrite, &env).unwrap();
    for at in sectors {
        disk.write_at(&[IoSlice::new(&stamp(*at, 7, 512))], at * 512).unwrap();
    }
    disk.close().unwrap();
    (*file).clone()
}

pub(super) fn read(
    format: Format,
    file: &Arc<dyn BlockFile>,
    lineage: &Lineage,
    access: Access,
) -> Result<Vec<u8>, String> {
    let env = TestEnvironment::shared();
    let disk =
        format.open_in(Arc::clone(file), access, &env, lineage).map_err(|e| format!("{access:?}: {e}"))?;
    let seen = content(&*disk)?;
    disk.close().map_err(|e| e.to_string())?;
    Ok(seen)
}

/// Checks that `file` is valid and has one of the `allowed` contents, whether it is opened read-only or
/// writable.
pub(super) fn verify(
    format: Format,
    file: MemoryFile,
    lineage: &Lineage,
    allowed: &[&[u8]],
) -> Result<(), String> {
    let file: Arc<dyn BlockFile> = Arc::new(file);
    let env = TestEnvironment::shared();
    let report = format.check_in(&file, false, &env, lineage).map_err(|e| e.to_string())?;
    if !report.is_sound() {
        return Err(format!("check: {:?}", report.findings));
    }
    for access in [Access::ReadOnly, Access::ReadWrite, Access::ReadOnly] {
        let seen = read(format, &file, lineage, access)?;
        if !allowed.iter().any(|content| **content == *seen) {
            return Err(format!("{access:?}: {} bytes that are neither old nor new", seen.len()));
        }
    }
    Ok(())
}

pub(super) fn search(
    file: &CrashFile,
    verify: impl Fn(MemoryFile) -> Result<(), String>,
) -> Result<usize, String> {
    let flow = file.crash_images(300, &mut Random::new(1), |image| match verify(image.file) {
        Ok(()) => ControlFlow::Continue(()),
        Err(e) => ControlFlow::Break(format!("{e}\n  after {}: {}", image.after, image.story)),
    });
    match flow {
        ControlFlow::Continue(count) => Ok(count),
        ControlFlow::Break(violation) => Err(violation),
    }
}

/// Resizes an image, and checks the result of a simulated power cut at each point.
fn check_resize(format: Format, options: &CreateOptions, size: u64, syncs: Syncs) -> Result<usize, String> {
    let env = TestEnvironment::shared();
    let last = options.size.min(size) / 512 - 1;
    let before = image(format, options, &[0, 9, last]);
    let shared: Arc<dyn BlockFile> = Arc::new(before.clone());
    let old = read(format, &shared, &Lineage::none(), Access::ReadOnly)?;
    let mut new = old.clone();
    new.resize(usize::try_from(size).unwrap(), 0);
    let file = Arc::new(CrashFile::new(&before, syncs));
    format.resize(&(Arc::clone(&file) as _), size, &env).map_err(|e| e.to_string())?;
    let now: Arc<dyn BlockFile> = Arc::clone(&file) as _;
    assert!(read(format, &now, &Lineage::none(), Access::ReadOnly)? == new, "{format}: the new size");
    let identity = |file: &Arc<dyn BlockFile>| format.identity(file).ok();
    search(&file, |image| {
        // A VHDX's identifier must change atomically with its size, because child images use it to detect a
        // changed parent.
        let is_old = identity(&(Arc::new(image.clone()) as _)) == identity(&shared);
        let allowed: &[&[u8]] = match format {
            Format::Vhdx if is_old => &[&old],
            Format::Vhdx => &[&new],
            _ => &[&old, &new],
        };
        verify(format, image, &Lineage::none(), allowed)
    })
}

fn resize_cases() -> [(Format, CreateOptions, u64); 12] {
    let vhd = CreateOptions { block_size: Some(4096), ..CreateOptions::dynamic(77 * 512) };
    let fixed = CreateOptions { block_size: Some(MIB), ..CreateOptions::fixed(2 * MIB) };
    let vhdx = CreateOptions { block_size: Some(MIB), ..CreateOptions::dynamic(MIB + 4096) };
    [
        (Format::Raw, CreateOptions::dynamic(64 * 512), 90 * 512),
        (Format::Raw, CreateOptions::dynamic(64 * 512), 32 * 512),
        // The first VHD resize stays within the last block. The second needs a longer block table.
        (Format::Vhd, vhd, 79 * 512),
        (Format::Vhd, vhd, 4000 * 512),
        (Format::Vhd, vhd, 60 * 512),
        (Format::Vhdx, vhdx, 3 * MIB),
        (Format::Vhdx, vhdx, MIB),
        // Grow a fixed disk, and shrink one.
        (Format::Vhdx, fixed, 4 * MIB + 512),
        (Format::Vhdx, fixed, MIB),
        (Format::Vhdx, vhdx, MIB + 8192),
        // No footer may appear in the disk.
        (Format::Vhd, CreateOptions::fixed(64 * 512), 100 * 512),
        (Format::Vhd, CreateOptions::fixed(64 * 512), 40 * 512),
    ]
}

#[test]
fn failed_fixed_vhd_resize_keeps_size() {
    let env = TestEnvironment::shared();
    let before = image(Format::Vhd, &CreateOptions::fixed(2 * MIB), &[0, 9, 4095]);
    let look = |file| read(Format::Vhd, &file, &Lineage::none(), Access::ReadOnly).unwrap();
    let old = look(Arc::new(before.clone()));
    let file = Arc::new(FaultyFile::new(before));
    file.fail(|op| matches!(op, Operation::Reserve(_)).then_some(io::ErrorKind::StorageFull));
    Format::Vhd.resize(&(Arc::clone(&file) as _), 4 * MIB, &env).expect_err("there is no space");
    file.heal();
    let now = look(file);
    assert!(now == old, "{} bytes now", now.len());
}

#[test]
fn resize_survives_power_cuts() {
    for (format, options, size) in resize_cases() {
        let count = check_resize(format, &options, size, Syncs::Honest);
        println!("{format} {} to {size}: {count:?}", options.size);
        assert!(count.is_ok(), "{format} {} to {size}: {count:?}", options.size);
    }
}

/// The larger table must be durable before the header that points to it.
#[test]
fn negative_control_vhd_growth_is_unsafe_without_syncs() {
    let (format, options, size) = resize_cases()[3];
    assert!(check_resize(format, &options, size, Syncs::None).is_err());
}

#[test]
fn compact_survives_power_cuts() {
    for (format, unit) in [(Format::Vhd, 4096), (Format::Vhdx, MIB), (Format::Raw, 4096)] {
        let env = TestEnvironment::shared();
        let block_size = (format != Format::Raw).then_some(unit);
        let options = CreateOptions { block_size, ..CreateOptions::dynamic(5 * unit) };
        let file = Arc::new(image(format, &options, &[0, unit / 512, 2 * unit / 512, 3 * unit / 512 + 1]));
        let disk = format.open(Arc::clone(&file) as _, Access::ReadWrite, &env).unwrap();
        disk.write_zeroes(unit, 512, false).unwrap();
        disk.write_zeroes(2 * unit, 512, false).unwrap();
        disk.close().unwrap();
        let shared: Arc<dyn BlockFile> = Arc::clone(&file) as _;
        let old = read(format, &shared, &Lineage::none(), Access::ReadOnly).unwrap();
        let crash = Arc::new(CrashFile::new(&file, Syncs::Honest));
        let disk = format.open(Arc::clone(&crash) as _, Access::ReadWrite, &env).unwrap();
        tools::compact(&*disk, &mut ignore_progress).unwrap();
        disk.close().unwrap();
        let count = search(&crash, |image| verify(format, image, &Lineage::none(), &[&old]));
        println!("{format}: {count:?}");
        assert!(count.is_ok(), "{format}: {count:?}");
        if format != Format::Raw {
            let info = format.inspect(&(crash as _)).unwrap();
            assert_eq!(info.allocated_blocks, Some(2), "{format}");
        }
    }
}

/// Counts calls, not time: one status query per block would be far too slow on a large empty disk.
#[test]
fn map_and_compact_skip_empty_blocks() {
    const BLOCKS: u64 = 32 << 10;
    for (format, unit) in [(Format::Raw, 4096), (Format::Vhd, 4096), (Format::Vhdx, MIB)] {
        let (env, folder) = (TestEnvironment::shared(), Folder::default());
        let block_size = (format != Format::Raw).then_some(unit);
        let options = CreateOptions { block_size, ..CreateOptions::dynamic(BLOCKS * unit) };
        let last = (BLOCKS - 1) * unit / 512;
        folder.put("base", Arc::new(image(format, &options, &[0, last])));
        if format != Format::Raw {
            folder.put("child", Arc::new(folder.child_of(format, "base", block_size, &env)));
        }
        for name in ["base", "child"] {
            let Some(file) = folder.file(name) else { continue };
            let disk = format.open_for_upkeep(file, &env, &folder.lineage(name)).unwrap();
            let disk = CountingDisk::new(disk);
            let mut runs = Vec::new();
            tools::map(&disk, |extent| runs.push((extent.mapped, extent.own))).unwrap();
            let own = name == "base";
            assert_eq!(runs, [(true, own), (false, own), (true, own)], "{format} {name}");
            let mapped = disk.ranges();
            tools::compact(&disk, &mut ignore_progress).unwrap();
            let compacted = disk.ranges() - mapped;
            assert!(
                mapped < 20 && compacted < 40,
                "{format} {name}: too many status queries: {mapped} to map, {compacted} to compact"
            );
        }
    }
}

/// A base and its child. The child adds sectors to units that the base has allocated, zeroes some of the
/// base's data, and allocates one unit that the base lacks.
struct Pair {
    format: Format,
    base: MemoryFile,
    child: MemoryFile,
    reads: Vec<u8>,
}

/// The child is `more` bytes larger than its base.
fn pair(format: Format, unit: u64, allocation: Allocation, more: u64) -> Pair {
    let env = TestEnvironment::shared();
    let block_size = ((format, allocation) != (Format::Vhd, Allocation::Fixed)).then_some(unit);
    let options = CreateOptions { block_size, allocation, ..CreateOptions::dynamic(3 * unit + 1024) };
    let base = image(format, &options, &[0, 2, unit / 512]);
    let folder = Folder::default();
    folder.put("base", Arc::new(base.clone()));
    let child = Arc::new(folder.child_of(format, "base", Some(unit), &env));
    format.resize(&(Arc::clone(&child) as _), options.size + more, &env).unwrap();
    let disk =
        format.open_in(Arc::clone(&child) as _, Access::ReadWrite, &env, &folder.lineage("child")).unwrap();
    for (at, generation) in [(1, 8), (2, 8), (2 * unit / 512 + 3, 8)] {
        disk.write_at(&[IoSlice::new(&stamp(at, generation, 512))], at * 512).unwrap();
    }
    disk.write_zeroes(unit, unit, true).unwrap();
    let reads = content(&*disk).unwrap();
    disk.close().unwrap();
    Pair { format, base, child: (*child).clone(), reads }
}

#[derive(Debug)]
struct NoParent;

impl ParentSource for NoParent {
    fn child(&self) -> Option<FileKey> {
        None
    }

    fn find<'a>(&'a self, _name: &str, _below: &'a [FileKey]) -> ParentFiles<'a> {
        Box::new(std::iter::empty())
    }
}

fn merge_into(
    pair: &Pair,
    base: Arc<dyn BlockFile>,
    child: &Arc<dyn BlockFile>,
    env: &Arc<dyn Environment>,
    progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<(), merge::MergeError> {
    let key = |inode| FileKey { device: 1, inode };
    let parent =
        ParentFile { file: base, key: key(1), label: "base".to_owned(), parents: Arc::new(NoParent) };
    merge::merge(pair.format, (child, key(2)), parent, false, env, progress)
}

/// A test environment that skips the first `count` GUIDs of its sequence, because existing images may have
/// them.
pub(super) fn env_skipping_guids(count: usize) -> Arc<dyn Environment> {
    let env = TestEnvironment::shared();
    for _ in 0..count {
        env.random_guid().unwrap();
    }
    env
}

/// Checks that after a power cut the child's content is unchanged, and that repeating the merge completes it.
fn verify_interrupted_merge(pair: &Pair, base: MemoryFile, child: &MemoryFile) -> Result<(), String> {
    let env = env_skipping_guids(40);
    let (base, child): (Arc<dyn BlockFile>, Arc<dyn BlockFile>) = (Arc::new(base), Arc::new(child.clone()));
    let folder = Folder::default();
    folder.put("base", Arc::clone(&base));
    if read(pair.format, &child, &folder.lineage("child"), Access::ReadOnly)? != pair.reads {
        return Err("the child reads as something else".to_owned());
    }
    merge_into(pair, Arc::clone(&base), &child, &env, &mut ignore_progress).map_err(|e| e.to_string())?;
    let report = pair.format.check(&base, false, &env).map_err(|e| e.to_string())?;
    let whole = read(pair.format, &base, &Lineage::none(), Access::ReadOnly)?;
    if report.is_sound() && whole == pair.reads {
        Ok(())
    } else {
        Err("the second merge did not end it".to_owned())
    }
}

/// Cuts the power at each change that a merge makes to the child, or else to the base. The other file is as
/// it was at its last sync before that change.
fn check_merge(pair: &Pair, cuts_child: bool) {
    let (cut, other) = if cuts_child { (&pair.child, &pair.base) } else { (&pair.base, &pair.child) };
    let states = Arc::new(Mutex::new(Vec::new()));
    let (crashing, synced) =
        (Arc::new(CrashFile::new(cut, Syncs::Honest)), Arc::new(FaultyFile::new(other.clone())));
    let (counted, watched, seen) = (Arc::clone(&crashing), Arc::downgrade(&synced), Arc::clone(&states));
    synced.fail(move |operation| {
        if matches!(operation, Operation::Sync) {
            seen.lock().unwrap().push((counted.changes(), watched.upgrade().unwrap().content()));
        }
        None
    });
    let [base, child]: [Arc<dyn BlockFile>; 2] =
        if cuts_child { [synced, crashing.clone()] } else { [crashing.clone(), synced] };
    merge_into(pair, base, &child, &env_skipping_guids(20), &mut ignore_progress).unwrap();
    let states = states.lock().unwrap();
    let flow = crashing.crash_images(if cuts_child { 100 } else { 300 }, &mut Random::new(1), |image| {
        let other =
            states.iter().rfind(|(changes, _)| *changes < image.after).map_or(other, |(_, file)| file);
        let (base, child) = if cuts_child { (other, &image.file) } else { (&image.file, other) };
        match verify_interrupted_merge(pair, base.clone(), child) {
            Ok(()) => ControlFlow::Continue(()),
            Err(e) => ControlFlow::Break(format!("{e}, after {}: {}", image.after, image.story)),
        }
    });
    assert!(matches!(flow, ControlFlow::Continue(_)), "{}, cuts child {cuts_child}: {flow:?}", pair.format);
}

#[test]
fn repeated_merge_survives_power_cuts() {
    for (format, unit) in [(Format::Vhd, 4096), (Format::Vhdx, MIB)] {
        let pair = pair(format, unit, Allocation::Dynamic, 0);
        let [base, child] = [&pair.base, &pair.child].map(|file| Arc::new(file.clone()));
        let env = env_skipping_guids(90);
        merge_into(&pair, base.clone(), &(child.clone() as _), &env, &mut |_| ControlFlow::Break(()))
            .unwrap_err();
        check_merge(&Pair { base: (*base).clone(), child: (*child).clone(), ..pair }, true);
    }
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn merge_is_repeatable_after_power_cut() {
    for (format, unit, allocation, more) in [
        (Format::Vhd, 4096, Allocation::Dynamic, 0),
        (Format::Vhdx, MIB, Allocation::Dynamic, 0),
        (Format::Vhd, 4096, Allocation::Dynamic, 600 * 4096),
        (Format::Vhd, 4096, Allocation::Fixed, 8192),
        (Format::Vhdx, MIB, Allocation::Dynamic, 2 * MIB),
        (Format::Vhdx, MIB, Allocation::Fixed, 2 * MIB),
    ] {
        let pair = pair(format, unit, allocation, more);
        check_merge(&pair, true);
        check_merge(&pair, false);
    }
}

#[test]
fn partly_merged_vhdx_has_an_identity_of_its_own() {
    let pair = pair(Format::Vhdx, MIB, Allocation::Dynamic, 0);
    let [base, child] = [&pair.base, &pair.child].map(|file| Arc::new(file.clone()) as Arc<dyn BlockFile>);
    let identity = || Format::Vhdx.identity(&base).unwrap();
    let (before, mut during) = (identity(), None);
    let mut progress = |_| {
        during = Some(identity());
        ControlFlow::Continue(())
    };
    merge_into(&pair, Arc::clone(&base), &child, &env_skipping_guids(20), &mut progress).unwrap();
    assert!(![before, identity()].contains(&during.unwrap()));
}

/// The footer from before the resize remains between two blocks, where compaction truncates the file.
#[test]
fn grown_vhd_keeps_its_size_after_power_cut_in_compact() {
    let (env, format) = (TestEnvironment::shared(), Format::Vhd);
    let file: Arc<dyn BlockFile> = Arc::new(MemoryFile::default());
    format.create(&*file, &CreateOptions::dynamic(5 * MIB), &*env).unwrap();
    let open = || format.open(Arc::clone(&file), Access::ReadWrite, &env).unwrap();
    let write = |disk: &dyn Disk, at| disk.write_at(&[IoSlice::new(&[1; 512])], at).unwrap();
    let disk = open();
    for at in [0, 2 * MIB, 4 * MIB] {
        write(&*disk, at);
    }
    disk.close().unwrap();
    format.resize(&file, 6 * MIB, &env).unwrap();
    let disk = open();
    write(&*disk, 5 * MIB);
    disk.write_zeroes(0, 2 * MIB, true).unwrap();
    let expected = content(&*disk).unwrap();
    disk.close().unwrap();

    let crashing = Arc::new(CrashFile::new(&copy(&*file), Syncs::Honest));
    format.compact(&(Arc::clone(&crashing) as _), &env, &mut ignore_progress).unwrap();
    assert!(crashing.len().unwrap() < file.len().unwrap());
    search(&crashing, |image| {
        let found = read(format, &(Arc::new(image) as _), &Lineage::none(), Access::ReadWrite)?;
        if found == expected { Ok(()) } else { Err(format!("other content, of {} bytes", found.len())) }
    })
    .unwrap();
}

/// Copies `file` into memory.
pub(super) fn copy(file: &dyn BlockFile) -> MemoryFile {
    let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
    file.read_exact_at(&mut bytes, 0).unwrap();
    let copy = MemoryFile::default();
    copy.write_all_at(&bytes, 0).unwrap();
    copy
}

/// A merge changes the parent's identifier, and first stores the new identifier in the child. A copy of the
/// child from before the merge must therefore fail to open.
#[test]
fn negative_control_stale_child_does_not_open_after_merge() {
    for (format, unit) in [(Format::Vhd, 4096), (Format::Vhdx, MIB)] {
        let pair = pair(format, unit, Allocation::Dynamic, 0);
        let env = env_skipping_guids(20);
        let base = Arc::new(pair.base.clone());
        let child: Arc<dyn BlockFile> = Arc::new(pair.child.clone());
        merge_into(&pair, Arc::clone(&base) as _, &child, &env, &mut ignore_progress).unwrap();
        let untold = verify_interrupted_merge(&pair, (*base).clone(), &pair.child).unwrap_err();
        assert!(untold.contains("is not the parent"), "{untold}");
        let disk: Arc<dyn Disk> = format.open(base, Access::ReadOnly, &env).unwrap();
        assert!(content(&*disk).unwrap() == pair.reads);
    }
}

/// Like [`copy`], for a sparse file.
pub(super) fn copy_sparse(file: &dyn BlockFile) -> MemoryFile {
    let copy = MemoryFile::with_len(file.len().unwrap());
    let mut at = 0;
    while let Some(data) = file.next_data(at).unwrap() {
        let mut bytes = vec![0; usize::try_from(data.end - data.start).unwrap()];
        file.read_exact_at(&mut bytes, data.start).unwrap();
        copy.write_all_at(&bytes, data.start).unwrap();
        at = data.end;
    }
    copy
}

mod long {
    use super::*;

    /// New blocks and their BAT entries must be durable before the new size is, and everything must be durable
    /// before the command returns. When shrinking, the new size must be durable before the file is truncated.
    #[test]
    #[ignore = "long tier"]
    fn negative_control_fixed_vhdx_resize_is_unsafe_without_syncs() {
        for (format, options, size) in resize_cases() {
            if format != Format::Vhdx || options.allocation != Allocation::Fixed {
                continue;
            }
            assert!(check_resize(format, &options, size, Syncs::None).is_err(), "to {size}");
            let without =
                |remainder| check_resize(format, &options, size, Syncs::AllBut { divisor: 1000, remainder });
            let needed: Vec<u64> = (0..12).filter(|number| without(*number).is_err()).collect();
            println!("to {size}: required syncs {needed:?}");
            assert!(!needed.is_empty(), "resize to {size}: no skipped sync caused damage");
        }
    }
}
