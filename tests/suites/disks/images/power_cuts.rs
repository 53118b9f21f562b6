//! Power cuts at any point in a command. Each unsynced write, resize or rename may be lost independently; the
//! image must still be complete, with its old or its new content.
//!
//! The modules `operations` and `edits` test power cuts on one file at library level. This module covers all
//! files and directory entries that a command changes. `killed` covers kills, which lose no writes.

use std::io::IoSlice;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
use lunkeep_target::image::{Access, Disk, Environment, Format};
use lunkeep_tests::process::Daemon;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::long_tier;
use lunkeep_tests::traced_folder::{self, Cut, History, Recording, Synced};

const MIB: u64 = 1 << 20;

fn target(args: &[&str]) {
    lunkeep_tests::programs!().target(["image"].iter().chain(args)).expect_success();
}

fn open(path: &Path) -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let file = HostFile::open(path, Access::ReadWrite).unwrap();
    let lineage = ParentFolders::new(&[]).unwrap().lineage(&file).unwrap();
    Format::of_extension(path).unwrap().open_in(Arc::new(file), Access::ReadWrite, &env, &lineage).unwrap()
}

/// Creates a base and a child, each with its own data, and returns their contents.
fn prepare(folder: &Path, format: Format) -> (Vec<u8>, Vec<u8>) {
    let path = |name: &str| folder.join(format!("{name}.{}", format.name()));
    let text = |name: &str| path(name).to_str().unwrap().to_owned();
    let block = if format == Format::Vhd { "--block-size=512K" } else { "--block-size=1M" };
    target(&["create", "--size=2M", block, &text("base")]);
    let stamp = |name: &str, places: [u64; 2], byte: u8| {
        let disk = open(&path(name));
        for at in places {
            disk.write_at(&[IoSlice::new(&[byte; 4096])], at).unwrap();
        }
        let mut content = vec![0; usize::try_from(disk.geometry().size).unwrap()];
        disk.read_at(&mut content, 0).unwrap();
        disk.close().unwrap();
        content
    };
    let base = stamp("base", [0, MIB], 1);
    target(&["create", "--parent", &text("base"), block, &text("child")]);
    (base, stamp("child", [4096, MIB], 2))
}

/// A command, the image to check, and its allowed contents. `before` is `None` if the image does not exist
/// yet.
struct Case {
    args: Vec<String>,
    image: String,
    before: Option<Vec<u8>>,
    after: Vec<u8>,
    /// The name of the image that must have the content `after` once the command has finished.
    result: String,
}

fn cases(folder: &Path, format: Format) -> Vec<Case> {
    let (base, child) = prepare(folder, format);
    let name = |name: &str| format!("{name}.{}", format.name());
    let path = |file: &str| folder.join(name(file)).to_str().unwrap().to_owned();
    let case = |args: &[&str], image: &str, before: Option<&Vec<u8>>, after: &Vec<u8>| Case {
        args: args.iter().map(|arg| (*arg).to_owned()).collect(),
        image: name(image),
        before: before.cloned(),
        after: after.clone(),
        result: name(if args[..] == ["merge", &path("child")] { "base" } else { image }),
    };
    let zeros = vec![0; base.len()];
    vec![
        case(&["create", "--size=2M", &path("new")], "new", None, &zeros),
        case(&["create", "--parent", &path("base"), &path("new")], "new", None, &base),
        case(&["convert", &path("child"), &path("new")], "new", None, &child),
        case(&["snapshot", &path("child")], "child", Some(&child), &child),
        case(&["snapshot", "--break-children", &path("base")], "base", Some(&base), &base),
        case(&["reset", &path("child")], "child", Some(&child), &base),
        case(&["merge", &path("child")], "child", Some(&child), &child),
        case(&["merge", "--replace", &path("child")], "child", Some(&child), &child),
    ]
}

fn record(folder: &Path, args: &[String]) -> History {
    let elsewhere = lunkeep_tests::scratch::folder();
    run_recorded(Recording::of(folder, &elsewhere.path().join("trace")), args)
}

/// Like [`record`], without capturing the initial content.
fn record_changes(folder: &Path, args: &[String]) -> History {
    let elsewhere = lunkeep_tests::scratch::folder();
    run_recorded(Recording::without_content(folder, &elsewhere.path().join("trace")), args)
}

fn run_recorded(recording: Recording, args: &[String]) -> History {
    let mut command = recording.command(lunkeep_tests::programs!().target);
    let mut process = Daemon::start(command.arg("image").args(args));
    let status = process.wait(lunkeep_tests::process::TIMEOUT).expect("the command did not exit");
    assert!(status.success(), "{args:?}: {}", process.log());
    let id = process.id();
    recording.finish(id)
}

fn verify(format: Format, case: &Case, cut: &Cut) -> Result<(), String> {
    let over = cut.moments.end == usize::MAX;
    if over && cut.reads(format, &case.result)? != case.after {
        return Err(format!("{} is not what the command makes", case.result));
    }
    if !cut.names.contains_key(&case.image) {
        return if case.before.is_none() && !over { Ok(()) } else { Err(format!("{} is gone", case.image)) };
    }
    let seen = cut.reads(format, &case.image)?;
    if seen == case.after || !over && case.before.as_ref() == Some(&seen) {
        return Ok(());
    }
    Err(format!("{} reads neither as before nor as after", case.image))
}

fn search(
    format: Format,
    case: &Case,
    history: &History,
    works: impl Fn(Synced<'_>) -> bool,
    seed: u64,
) -> Result<usize, String> {
    let per_event = if long_tier() { 60 } else { 6 };
    let flow =
        history.cuts(works, per_event, &mut Random::new(seed), |cut| match verify(format, case, &cut) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => ControlFlow::Break(format!("{error}\n  {}", cut.story)),
        });
    match flow {
        ControlFlow::Continue(count) => Ok(count),
        ControlFlow::Break(violation) => Err(violation),
    }
}

#[test]
#[ignore = "system tier"]
fn commands_are_atomic_across_power_cuts() {
    if !traced_folder::available() {
        return;
    }
    let seed = seed("commands under power cuts");
    for format in [Format::Vhdx, Format::Vhd] {
        let prepared = lunkeep_tests::scratch::folder();
        for number in 0..cases(prepared.path(), format).len() {
            let folder = lunkeep_tests::scratch::folder();
            let case = &cases(folder.path(), format)[number];
            let history = record(folder.path(), &case.args);
            let count = search(format, case, &history, |_| true, seed);
            let what = format!("{format} {:?}", case.args);
            println!("{what}: {} changes and syncs, {count:?} power cuts", history.len());
            assert!(count.is_ok(), "{what}: {count:?}, seed {seed}");
            // Negative control: with syncs ignored, the check must fail for every command.
            let nothing = search(format, case, &history, |_| false, seed);
            assert!(nothing.is_err(), "{what}: the check passed with all syncs ignored, seed {seed}");
        }
    }
}

/// Counts operations, not time. `create`, `snapshot` and `reset` must do the same file operations and write
/// the same amount for any disk size, except for a VHD's block table of 4 bytes per block.
#[test]
#[ignore = "system tier"]
fn image_command_io_does_not_grow_with_disk_size() {
    if !traced_folder::available() {
        return;
    }
    for (format, small, large, more) in [(Format::Vhdx, "1G", "64T", 0), (Format::Vhd, "1G", "512G", 1 << 20)]
    {
        let work = |size: &str| {
            let folder = lunkeep_tests::scratch::folder();
            let path = |name: &str| folder.path().join(format!("{name}.{}", format.name()));
            let text = |name: &str| path(name).to_str().unwrap().to_owned();
            let (size, image) = (format!("--size={size}"), text("disk"));
            [vec!["create", &size, &image], vec!["snapshot", &image], vec!["reset", &image]].map(|args| {
                // Record only the changes, since capturing the existing image would read all of it.
                let args: Vec<String> = args.into_iter().map(str::to_owned).collect();
                let history = record_changes(folder.path(), &args);
                (history.len(), history.bytes_written())
            })
        };
        let (small, large) = (work(small), work(large));
        println!("{format}: changes and syncs, and bytes written: {small:?}, {large:?}");
        for ((changes, bytes), (of_large, bytes_of_large)) in small.into_iter().zip(large) {
            assert!(
                of_large <= changes + more / (64 << 10),
                "{format}: {changes} operations for the small disk, {of_large} for the large"
            );
            assert!(
                bytes_of_large <= bytes + more,
                "{format}: {bytes} bytes written for the small disk, {bytes_of_large} for the large"
            );
        }
    }
}
