//! The image commands, called as functions.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;

use clap::Parser;

use super::*;
use crate::image::Access;

#[derive(Debug, Parser)]
struct Program {
    #[command(flatten)]
    image: ImageArgs,
}

fn parse(args: &[&str], paths: &[&Path]) -> Command {
    let words = ["image"].iter().chain(args).map(OsString::from).chain(paths.iter().map(|p| p.into()));
    Program::try_parse_from(words).unwrap().image.command
}

fn execute(args: &[&str], paths: &[&Path]) -> Result<(), String> {
    let done = match parse(args, paths) {
        Command::Create(args) => create::create(&args, &AtomicBool::new(false)),
        Command::Info(args) => info::run(&args),
        Command::Check(args) => match check::check(&args) {
            check::CheckExit::Sound => Ok(()),
            other => return Err(format!("{other:?}")),
        },
        Command::Convert(args) => convert::convert(&args, &AtomicBool::new(false)),
        Command::Map(args) => tools::map(&args),
        Command::Compare(args) => tools::compare(&args, &AtomicBool::new(false)),
        Command::Digest(args) => tools::digest(&args, &AtomicBool::new(false)),
        Command::Resize(args) => tools::resize(&args, &AtomicBool::new(false)),
        Command::Compact(args) => tools::compact(&args, &AtomicBool::new(false)),
        Command::Snapshot(args) => snapshot::snapshot(&args, &AtomicBool::new(false)),
        Command::Reset(args) => snapshot::reset(&args, &AtomicBool::new(false)),
        Command::Merge(args) => snapshot::merge(&args, &AtomicBool::new(false)),
        Command::Rebase(args) => rebase::rebase(&args, &AtomicBool::new(false)),
        Command::Measure(args) => measure::measure(&args, &AtomicBool::new(false)),
        Command::Forget(args) => dependents::forget(&args),
        Command::State(_) => unreachable!("`image state` is tested with Ceph, not here"),
    };
    done.map_err(|error| error.to_string())
}

fn names(folder: &Path) -> Vec<PathBuf> {
    let mut names: Vec<PathBuf> = std::fs::read_dir(folder).unwrap().map(|e| e.unwrap().path()).collect();
    names.sort();
    names
}

#[test]
fn create_never_overwrites() {
    let folder = tempfile::tempdir().unwrap();
    for (name, more) in
        [("a.vhd", ""), ("b.vhd", "--fixed"), ("c.raw", ""), ("d.img", "--fixed"), ("e", "--format=vhd")]
    {
        let path = folder.path().join(name);
        let args: Vec<&str> = ["create", "--size=1.5M", more].into_iter().filter(|a| !a.is_empty()).collect();
        execute(&args, &[&path]).unwrap();
        execute(&["info"], &[&path]).unwrap();
        let before = std::fs::read(&path).unwrap();
        assert!(execute(&args, &[&path]).unwrap_err().contains("exists already"), "{name}");
        assert_eq!(std::fs::read(&path).unwrap(), before);
        execute(&["check"], &[&path]).unwrap();
    }
    assert_eq!(names(folder.path()).len(), 5, "no temporary file is left");
}

#[test]
fn invalid_options_leave_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.vhd");
    for (args, word) in [
        (&["create", "--size=1000"][..], "size 1000"),
        (&["create", "--size=3000G"], "size"),
        (&["create", "--size=1G", "--sector-size=4096"], "sector size 4096"),
        (&["create", "--size=1G", "--block-size=3M"], "block size"),
        (&["create", "--size=1G", "--block-size=2M", "--fixed"], "block size"),
    ] {
        let error = execute(args, &[&path]).unwrap_err();
        assert!(error.contains(word) && error.contains("a.vhd"), "{args:?}: {error}");
    }
    let error = execute(&["create", "--size=1G"], &[&folder.path().join("a.qcow2")]).unwrap_err();
    assert!(error.contains("is read-only"), "{error}");
    let error = execute(&["create", "--size=1G"], &[&folder.path().join("a.vmdk")]).unwrap_err();
    assert!(error.contains("--format"), "{error}");
    assert!(names(folder.path()).is_empty());
}

#[test]
fn convert_preserves_content() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let mut bytes = vec![0; 3 << 20];
    for (at, fill) in [(0, 1), (4096, 2), (1 << 20, 3), ((3 << 20) - 512, 4)] {
        bytes[at..at + 512].fill(fill);
    }
    std::fs::write(path("a.raw"), &bytes).unwrap();
    for (from, to, more) in [
        ("a.raw", "b.vhd", &[][..]),
        ("b.vhd", "c.vhd", &["--fixed"]),
        ("c.vhd", "d.vhd", &["--block-size=4096"]),
        ("d.vhd", "e.raw", &[]),
    ] {
        execute(&[&["convert"], more].concat(), &[&path(from), &path(to)]).unwrap();
        execute(&["check"], &[&path(to)]).unwrap();
    }
    assert!(std::fs::read(path("e.raw")).unwrap() == bytes);
    let small = std::fs::metadata(path("d.vhd")).unwrap().len();
    assert!(small < 64 << 10, "{small} bytes for four blocks");
    let error = execute(&["convert"], &[&path("a.raw"), &path("b.vhd")]).unwrap_err();
    assert!(error.contains("--force"), "{error}");
    execute(&["convert", "--force"], &[&path("a.raw"), &path("b.vhd")]).unwrap();
    let error = execute(&["convert", "--force"], &[&path("b.vhd"), &path("b.vhd")]).unwrap_err();
    assert!(error.contains("onto itself"), "{error}");
    assert_eq!(names(folder.path()).len(), 5, "no temporary file is left");
}

#[test]
fn interrupted_convert_leaves_no_file() {
    let folder = tempfile::tempdir().unwrap();
    let (from, to) = (folder.path().join("a.raw"), folder.path().join("b.vhd"));
    std::fs::write(&from, vec![1; 1 << 20]).unwrap();
    let Command::Convert(args) = parse(&["convert"], &[&from, &to]) else { panic!("not a convert") };
    let error = convert::convert(&args, &AtomicBool::new(true)).unwrap_err().to_string();
    assert!(error.contains("interrupted"), "{error}");
    assert_eq!(names(folder.path()), [from]);
}

#[test]
fn check_exit_codes_match_qemu() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.vhd");
    execute(&["create", "--size=1M"], &[&path]).unwrap();
    let exit = |args: &[&str], path: &Path| match parse(args, &[path]) {
        Command::Check(args) => check::check(&args),
        _ => panic!("not a check"),
    };
    assert_eq!(exit(&["check"], &path), check::CheckExit::Sound);
    let good = std::fs::read(&path).unwrap();
    // Append unreferenced space, followed by the footer.
    let footer = good[..512].to_vec();
    std::fs::write(&path, [&good[..], &[7; 1 << 20], &footer].concat()).unwrap();
    assert_eq!(exit(&["check"], &path), check::CheckExit::Leaks);
    assert_eq!(exit(&["check", "--repair", "--json"], &path), check::CheckExit::Sound);
    assert_eq!(exit(&["check"], &path), check::CheckExit::Sound);
    // Corrupt the block allocation table, so that its first entry points at the header.
    let mut bad = good;
    bad[1536..1540].copy_from_slice(&[0, 0, 0, 1]);
    std::fs::write(&path, &bad).unwrap();
    assert_eq!(exit(&["check"], &path), check::CheckExit::Damaged);
    assert_eq!(exit(&["check", "--repair"], &path), check::CheckExit::Damaged);
    std::fs::write(&path, b"KDMV\x01\0\0\0").unwrap();
    assert_eq!(exit(&["check"], &path), check::CheckExit::Unsupported);
    assert_eq!(exit(&["check"], &folder.path().join("absent.vhd")), check::CheckExit::Failed);
}

fn write(path: &Path, at: u64, bytes: &[u8]) {
    let opened = open::open(path, None, Access::ReadWrite, &open::ParentArgs::default())
        .map_err(|e| e.to_string())
        .unwrap();
    let disk = opened.disk(Access::ReadWrite).unwrap();
    disk.write_at(&[std::io::IoSlice::new(bytes)], at).unwrap();
    disk.close().unwrap();
}

/// Snapshot and merge preserve the content. Reset reverts it to that of the parent.
#[test]
fn snapshot_merge_and_reset_produce_expected_content() {
    for extension in ["vhd", "vhdx"] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
        let active = path("disk");
        execute(&["create", "--size=8M"], &[&active]).unwrap();
        write(&active, 0, &[1; 4096]);
        execute(&["snapshot"], &[&active]).unwrap();
        write(&active, 4096, &[2; 4096]);
        execute(&["snapshot", "--name=two"], &[&active]).unwrap();
        write(&active, 512, &[3; 512]);
        for image in ["disk", "disk.two", "disk.1"] {
            execute(&["check"], &[&path(image)]).unwrap();
            execute(&["info", "--json"], &[&path(image)]).unwrap();
        }
        let whole = folder.path().join("whole.raw");
        execute(&["convert"], &[&active, &whole]).unwrap();
        let raw = std::fs::read(&whole).unwrap();
        assert_eq!((raw[0], raw[512], raw[1024], raw[4096], raw[8192]), (1, 3, 1, 2, 0), "{extension}");
        execute(&["map"], &[&active]).unwrap();
        // An existing snapshot is not overwritten.
        let error = execute(&["snapshot", "--name=two"], &[&active]).unwrap_err();
        assert!(error.contains("exists already"), "{error}");
        execute(&["merge", "--replace"], &[&active]).unwrap();
        execute(&["compare"], &[&active, &whole]).unwrap();
        assert!(!path("disk.two").exists());
        write(&active, 0, &[9; 512]);
        let error = execute(&["compare"], &[&active, &whole]).unwrap_err();
        assert!(error.contains("differs first at byte 0"), "{error}");
        execute(&["reset"], &[&active]).unwrap();
        execute(&["compare"], &[&active, &path("disk.1")]).unwrap();
        execute(&["merge"], &[&active]).unwrap();
        execute(&["check"], &[&active]).unwrap();
        assert!(execute(&["merge"], &[&path("disk.1")]).unwrap_err().contains("no parent"));
        assert_eq!(names(folder.path()).len(), 4, "no temporary file is left");
    }
}

#[test]
fn resize_preserves_content() {
    for (name, more) in
        [("a.vhd", ""), ("b.vhd", "--fixed"), ("c.vhd", "--block-size=4096"), ("d.vhdx", ""), ("e.raw", "")]
    {
        let folder = tempfile::tempdir().unwrap();
        let (image, before) = (folder.path().join(name), folder.path().join("before.raw"));
        let args: Vec<&str> = ["create", "--size=3M", more].into_iter().filter(|a| !a.is_empty()).collect();
        execute(&args, &[&image]).unwrap();
        write(&image, 0, &[1; 4096]);
        write(&image, (3 << 20) - 4096, &[2; 4096]);
        execute(&["convert"], &[&image, &before]).unwrap();
        execute(&["resize", "--size=300M"], &[&image]).unwrap();
        execute(&["check"], &[&image]).unwrap();
        execute(&["compare"], &[&image, &before]).unwrap();
        write(&image, (300 << 20) - 512, &[4; 512]);
        assert!(execute(&["resize", "--size=3M"], &[&image]).unwrap_err().contains("--shrink"), "{name}");
        let error = execute(&["resize", "--size=3M", "--shrink"], &[&image]).unwrap_err();
        assert!(error.contains(&format!("data at byte {}", (300 << 20) - 512)), "{name}: {error}");
        write(&image, (300 << 20) - 512, &[0; 512]);
        execute(&["resize", "--size=3M", "--shrink"], &[&image]).unwrap();
        execute(&["check"], &[&image]).unwrap();
        execute(&["compare"], &[&image, &before]).unwrap();
        execute(&["digest"], &[&image]).unwrap();
    }
}

#[test]
fn compact_reclaims_zeroed_blocks() {
    use std::os::unix::fs::MetadataExt;
    for name in ["a.vhd", "b.vhdx", "c.raw"] {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join(name);
        execute(&["create", "--size=40M"], &[&image]).unwrap();
        write(&image, 0, &vec![0; 20 << 20]);
        write(&image, 1 << 20, &[7; 4096]);
        let used = || std::fs::metadata(&image).unwrap().blocks() * 512;
        let before = used();
        execute(&["compact"], &[&image]).unwrap();
        assert!(before > 19 << 20 && used() < 6 << 20, "{name}: {before} bytes before, {} after", used());
        execute(&["check"], &[&image]).or_else(|e| if e == "Leaks" { Ok(()) } else { Err(e) }).unwrap();
    }
}

#[test]
fn interrupted_commands_change_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let stopped = AtomicBool::new(true);
    let Command::Create(args) = parse(&["create", "--size=1M", "--fixed"], &[&path("a.vhd")]) else {
        panic!()
    };
    assert!(create::create(&args, &stopped).unwrap_err().to_string().contains("interrupted"));
    assert!(names(folder.path()).is_empty());
    execute(&["create", "--size=1M"], &[&path("a.vhdx")]).unwrap();
    let Command::Snapshot(args) = parse(&["snapshot"], &[&path("a.vhdx")]) else { panic!() };
    assert!(snapshot::snapshot(&args, &stopped).unwrap_err().to_string().contains("interrupted"));
    assert_eq!(names(folder.path()), [path("a.vhdx")]);
    execute(&["snapshot"], &[&path("a.vhdx")]).unwrap();
    write(&path("a.vhdx"), 0, &[1; 512]);
    let before = std::fs::read(path("a.vhdx")).unwrap();
    let Command::Reset(args) = parse(&["reset"], &[&path("a.vhdx")]) else { panic!() };
    assert!(snapshot::reset(&args, &stopped).unwrap_err().to_string().contains("interrupted"));
    assert!(std::fs::read(path("a.vhdx")).unwrap() == before);
    assert_eq!(names(folder.path()).len(), 3);
}

/// A base, a modified copy of it, and a child of the base.
fn family(extension: &str) -> (tempfile::TempDir, impl Fn(&str) -> PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let (root, extension) = (folder.path().to_owned(), extension.to_owned());
    let path = move |name: &str| root.join(format!("{name}.{extension}"));
    execute(&["create", "--size=20M"], &[&path("base")]).unwrap();
    for (at, fill) in [(0, 1), (5 << 20, 2), (19 << 20, 3)] {
        write(&path("base"), at, &[fill; 8192]);
    }
    std::fs::copy(path("base"), path("other")).unwrap();
    write(&path("other"), 5 << 20, &[9; 4096]);
    write(&path("other"), 7 << 20, &[9; 512]);
    execute(&["create", "--parent", path("base").to_str().unwrap()], &[&path("child")]).unwrap();
    for (at, fill) in [(512, 4), (12 << 20, 5), (19 << 20, 0)] {
        write(&path("child"), at, &vec![fill; 4096]);
    }
    (folder, path)
}

#[test]
fn rebase_preserves_content() {
    for extension in ["vhd", "vhdx"] {
        let (folder, path) = family(extension);
        let before = folder.path().join("before.raw");
        execute(&["convert"], &[&path("child"), &before]).unwrap();
        let to = |name: &str| format!("--parent={}", path(name).display());
        execute(&["rebase", &to("other")], &[&path("child")]).unwrap();
        execute(&["compare"], &[&path("child"), &before]).unwrap();
        execute(&["check"], &[&path("child")]).unwrap();
        std::fs::remove_file(path("base")).unwrap();
        execute(&["compare"], &[&path("child"), &before]).unwrap();
        // Rebase onto a parent with no data in common.
        execute(&["create", "--size=20M"], &[&path("empty")]).unwrap();
        execute(&["rebase", &to("empty")], &[&path("child")]).unwrap();
        std::fs::remove_file(path("other")).unwrap();
        execute(&["compare"], &[&path("child"), &before]).unwrap();
        execute(&["check"], &[&path("child")]).unwrap();
        execute(&["create", "--size=20M"], &[&path("alone")]).unwrap();
        let error = execute(&["rebase", &to("empty")], &[&path("alone")]).unwrap_err();
        assert!(error.contains("no parent"), "{error}");
    }
}

#[test]
fn unsafe_rebase_switches_parent_without_copying_data() {
    for extension in ["vhd", "vhdx"] {
        let (folder, path) = family(extension);
        let to = format!("--parent={}", path("other").display());
        std::fs::remove_file(path("base")).unwrap();
        let error = execute(&["rebase", &to], &[&path("child")]).unwrap_err();
        assert!(error.contains("--unsafe"), "{error}");
        execute(&["rebase", "--unsafe", &to], &[&path("child")]).unwrap();
        execute(&["check"], &[&path("child")]).unwrap();
        let copy = folder.path().join("copy.raw");
        execute(&["convert"], &[&path("child"), &copy]).unwrap();
        let bytes = std::fs::read(copy).unwrap();
        assert_eq!((bytes[5 << 20], bytes[7 << 20], bytes[12 << 20], bytes[19 << 20]), (9, 9, 5, 0));
    }
}

#[test]
fn measure_predicts_size_of_converted_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let mut bytes = vec![0; 9 << 20];
    for (at, fill) in [(0, 1), (4096, 2), ((2 << 20) - 512, 3), (2 << 20, 3), ((9 << 20) - 512, 4)] {
        bytes[at..at + 512].fill(fill);
    }
    std::fs::write(path("a.raw"), &bytes).unwrap();
    for (n, more) in [
        &["--format=vhd"][..],
        &["--format=vhd", "--fixed"],
        &["--format=vhd", "--block-size=64K"],
        &["--format=vhdx"],
        &["--format=vhdx", "--block-size=1M"],
        &["--format=vhdx", "--fixed"],
        &["--format=raw"],
    ]
    .into_iter()
    .enumerate()
    {
        let to = path(&format!("copy{n}"));
        execute(&[&["convert"], more].concat(), &[&path("a.raw"), &to]).unwrap();
        let Command::Measure(args) = parse(&[&["measure"], more].concat(), &[&path("a.raw")]) else {
            panic!()
        };
        let found = measure::measured(&args, &AtomicBool::new(false)).unwrap();
        assert_eq!(std::fs::metadata(&to).unwrap().len(), found.required, "{more:?}");
        // Five written sectors, each in its own 4096-byte unit.
        assert_eq!(found.data, 5 * 4096, "{more:?}");
        assert!(found.fully_allocated >= found.required);
    }
    execute(&["measure", "--size=1T", "--format=vhdx"], &[]).unwrap();
    assert!(execute(&["measure", "--size=3T", "--format=vhd"], &[]).unwrap_err().contains("size"));
}

/// The `--parent` flag for `path`.
fn parent(path: &Path) -> String {
    format!("--parent={}", path.display())
}

#[test]
fn compact_and_rebase_keep_children_valid() {
    for extension in ["vhd", "vhdx"] {
        let (folder, path) = family(extension);
        let before = folder.path().join("before.raw");
        execute(&["create", &parent(&path("child"))], &[&path("grandchild")]).unwrap();
        execute(&["convert"], &[&path("grandchild"), &before]).unwrap();
        // Compact the child, which has zeroed blocks to reclaim.
        execute(&["compact"], &[&path("child")]).unwrap();
        execute(&["check"], &[&path("grandchild")]).unwrap();
        execute(&["rebase", &parent(&path("other"))], &[&path("child")]).unwrap();
        execute(&["check"], &[&path("grandchild")]).unwrap();
        execute(&["compare"], &[&path("grandchild"), &before]).unwrap();
    }
}

#[test]
fn merge_grows_smaller_parent() {
    for (extension, kind) in [("vhd", ""), ("vhd", "--fixed"), ("vhdx", ""), ("vhdx", "--fixed")] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
        let whole = folder.path().join("whole.raw");
        let args: Vec<&str> = ["create", "--size=3M", kind].into_iter().filter(|a| !a.is_empty()).collect();
        execute(&args, &[&path("base")]).unwrap();
        write(&path("base"), 0, &[1; 4096]);
        execute(&["create", &parent(&path("base"))], &[&path("child")]).unwrap();
        execute(&["resize", "--size=9M"], &[&path("child")]).unwrap();
        write(&path("child"), 8 << 20, &[2; 4096]);
        execute(&["convert"], &[&path("child"), &whole]).unwrap();
        execute(&["merge"], &[&path("child")]).unwrap();
        for image in ["base", "child"] {
            execute(&["check"], &[&path(image)]).unwrap();
            execute(&["compare"], &[&path(image), &whole]).unwrap();
        }
    }
}

/// The child has been grown beyond the size of its parent.
#[test]
fn resetting_child_image_keeps_its_size() {
    for extension in ["vhd", "vhdx"] {
        let (folder, path) = family(extension);
        let larger = folder.path().join("larger.raw");
        execute(&["convert"], &[&path("base"), &larger]).unwrap();
        execute(&["resize", "--size=30M"], &[&larger]).unwrap();
        execute(&["resize", "--size=30M"], &[&path("child")]).unwrap();
        write(&path("child"), 29 << 20, &[6; 512]);
        execute(&["reset"], &[&path("child")]).unwrap();
        execute(&["check"], &[&path("child")]).unwrap();
        execute(&["compare"], &[&path("child"), &larger]).unwrap();
        let opened = |path: &Path| open::open(path, None, Access::ReadOnly, &open::ParentArgs::default());
        let disk = opened(&path("child")).unwrap().disk(Access::ReadOnly).unwrap();
        assert_eq!(disk.geometry().size, 30 << 20, "{extension}");
    }
}

#[test]
fn merge_invalidates_other_children_of_the_parent() {
    for extension in ["vhd", "vhdx"] {
        let (folder, path) = family(extension);
        let whole = folder.path().join("whole.raw");
        execute(&["create", &parent(&path("base"))], &[&path("sibling")]).unwrap();
        execute(&["convert"], &[&path("child"), &whole]).unwrap();
        execute(&["merge", "--break-children"], &[&path("child")]).unwrap();
        execute(&["check"], &[&path("child")]).unwrap();
        execute(&["compare"], &[&path("child"), &whole]).unwrap();
        let error = execute(&["digest"], &[&path("sibling")]).unwrap_err();
        assert!(error.contains("is not the parent"), "{extension}: {error}");
    }
}

#[test]
fn children_stay_valid_after_merge_with_replace_flag() {
    for extension in ["vhd", "vhdx"] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
        let before = folder.path().join("before.raw");
        execute(&["create", "--size=8M"], &[&path("disk")]).unwrap();
        for n in 1..4 {
            write(&path("disk"), u64::from(n) << 20, &[n; 4096]);
            execute(&["snapshot"], &[&path("disk")]).unwrap();
        }
        execute(&["convert"], &[&path("disk"), &before]).unwrap();
        execute(&["merge", "--replace"], &[&path("disk.2")]).unwrap();
        execute(&["check"], &[&path("disk")]).unwrap();
        execute(&["compare"], &[&path("disk"), &before]).unwrap();
        assert!(!path("disk.1").exists());
    }
}

#[test]
fn chain_depth_is_limited() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    execute(&["create", "--size=1M"], &[&path("disk.vhd")]).unwrap();
    for _ in 1..crate::limits::MAX_CHAIN_DEPTH {
        execute(&["snapshot"], &[&path("disk.vhd")]).unwrap();
    }
    let before = names(folder.path());
    for (args, image) in
        [(&["snapshot"][..], "disk.vhd"), (&["create", &parent(&path("disk.vhd"))], "child.vhd")]
    {
        let error = execute(args, &[&path(image)]).unwrap_err();
        assert!(error.contains("disk.vhd has 64 files in its chain already"), "{args:?}: {error}");
        assert_eq!(names(folder.path()), before);
    }
    execute(&["check"], &[&path("disk.vhd")]).unwrap();
}

#[test]
fn snapshot_of_raw_image_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("x.raw");
    execute(&["create", "--size=1M"], &[&path]).unwrap();
    let error = execute(&["snapshot"], &[&path]).unwrap_err();
    assert!(error.contains("x.raw") && error.contains("convert it to VHDX"), "{error}");
    assert_eq!(names(folder.path()), [path]);
}

#[test]
fn rebase_rejects_loops() {
    for extension in ["vhd", "vhdx"] {
        let (_folder, path) = family(extension);
        execute(&["create", &parent(&path("child"))], &[&path("grandchild")]).unwrap();
        for to in ["child", "grandchild"] {
            for how in [&["rebase"][..], &["rebase", "--unsafe"]] {
                let to = parent(&path(to));
                let error = execute(&[how, &[&to]].concat(), &[&path("child")]).unwrap_err();
                assert!(error.contains("contain a loop"), "{how:?}: {error}");
            }
        }
    }
}

#[test]
fn parent_search_skips_other_images_with_the_same_name() {
    for extension in ["vhd", "vhdx"] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
        for name in ["gold", "vm", "moved"] {
            std::fs::create_dir(folder.path().join(name)).unwrap();
        }
        execute(&["create", "--size=8M"], &[&path("gold/disk")]).unwrap();
        write(&path("gold/disk"), 0, &[1; 512]);
        for child in ["vm/disk", "vm/other"] {
            execute(&["create", &parent(&path("gold/disk"))], &[&path(child)]).unwrap();
        }
        std::fs::rename(path("gold/disk"), path("moved/disk")).unwrap();
        let there = format!("--parent-dir={}", folder.path().join("moved").display());
        // The search must skip `vm/disk`, which has the parent's file name but is either the child itself or
        // its sibling. Test read-only and writable opens.
        for child in ["vm/disk", "vm/other"] {
            for command in ["digest", "compact"] {
                execute(&[command, &there], &[&path(child)]).unwrap();
                let error = execute(&[command], &[&path(child)]).unwrap_err();
                assert!(child == "vm/other" || error.contains("loop"), "{command} {child}: {error}");
            }
        }
    }
}

/// Leaves the image as if `serve` had been killed after an unflushed write.
fn write_and_be_killed(path: &Path, at: u64, bytes: &[u8]) {
    let opened = open::open(path, None, Access::ReadWrite, &open::ParentArgs::default());
    let opened = opened.unwrap();
    opened.host.allow_sidecar(true);
    opened.disk(Access::ReadWrite).unwrap().write_at(&[std::io::IoSlice::new(bytes)], at).unwrap();
}

#[test]
fn create_and_rebase_recover_unflushed_writes_of_parent() {
    let (folder, path) = family("vhdx");
    let (before, copy) = (folder.path().join("before.raw"), folder.path().join("copy.raw"));
    execute(&["convert"], &[&path("child"), &before]).unwrap();
    // Use 1 MiB blocks, so that each write below allocates a new block.
    execute(&["create", "--size=20M", "--block-size=1M"], &[&path("killed")]).unwrap();
    write_and_be_killed(&path("killed"), 9 << 20, &[7; 4096]);
    execute(&["create", &parent(&path("killed"))], &[&path("new")]).unwrap();
    execute(&["convert"], &[&path("new"), &copy]).unwrap();
    assert_eq!(std::fs::read(&copy).unwrap()[9 << 20], 7, "an acknowledged write was lost");
    write_and_be_killed(&path("killed"), 10 << 20, &[8; 4096]);
    execute(&["rebase", &parent(&path("killed"))], &[&path("child")]).unwrap();
    execute(&["check", "--repair"], &[&path("killed")]).unwrap();
    execute(&["compare"], &[&path("child"), &before]).unwrap();
}

#[test]
fn unsafe_rebase_recovers_unflushed_writes_after_crash() {
    let (folder, path) = family("vhdx");
    write_and_be_killed(&path("child"), 3 << 20, &[8; 4096]);
    std::fs::rename(path("base"), path("moved")).unwrap();
    execute(&["rebase", "--unsafe", &parent(&path("moved"))], &[&path("child")]).unwrap();
    let copy = folder.path().join("copy.raw");
    execute(&["convert"], &[&path("child"), &copy]).unwrap();
    let bytes = std::fs::read(copy).unwrap();
    assert_eq!((bytes[0], bytes[3 << 20], bytes[12 << 20]), (1, 8, 5));
}

/// Shrinking writes the new footer before it truncates the file. If the process is killed in between, the new
/// footer is left in the data area of the disk, which still has its old size.
#[test]
fn interrupted_vhd_shrink_can_be_retried() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("fixed.vhd");
    execute(&["create", "--size=4M", "--fixed"], &[&path]).unwrap();
    let whole = std::fs::read(&path).unwrap();
    let shrink = |size: &str| execute(&["resize", "--shrink", size], &[&path]);
    shrink("--size=2M").unwrap();
    let shrunk = std::fs::read(&path).unwrap();
    let (at, footer) = (2 << 20, &shrunk[2 << 20..]);
    let mut killed = whole;
    killed[at..at + 512].copy_from_slice(footer);
    std::fs::write(&path, &killed).unwrap();
    let error = shrink("--size=1M").unwrap_err();
    assert!(error.contains("data at byte 2097152"), "wrong error for a different size: {error}");
    shrink("--size=2M").unwrap();
    // The footers differ in their write ID and their checksum, which is at offset 64.
    let retried = std::fs::read(&path).unwrap();
    assert!(retried.len() == shrunk.len() && retried[..at + 64] == shrunk[..at + 64]);
    execute(&["digest"], &[&path]).unwrap();
}

#[test]
fn convert_output_may_be_a_symlink_but_not_a_special_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    std::fs::write(path("a.raw"), [7; 4096]).unwrap();
    std::fs::create_dir(path("data")).unwrap();
    std::fs::write(path("data/b.raw"), "old").unwrap();
    std::os::unix::fs::symlink("data/b.raw", path("b.raw")).unwrap();
    execute(&["convert", "--force"], &[&path("a.raw"), &path("b.raw")]).unwrap();
    assert!(path("b.raw").is_symlink());
    assert_eq!(std::fs::read(path("data/b.raw")).unwrap(), [7; 4096]);
    let _socket = std::os::unix::net::UnixListener::bind(path("c.raw")).unwrap();
    for how in [&["convert"][..], &["convert", "--force"]] {
        let error = execute(how, &[&path("a.raw"), &path("c.raw")]).unwrap_err();
        assert!(error.contains("c.raw: it is not a regular file") && !error.contains("--force"), "{error}");
    }
}

#[test]
fn convert_keeps_sector_size() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    execute(&["create", "--size=8M", "--sector-size=4096"], &[&path("a.vhdx")]).unwrap();
    let sector = |name: &str| {
        let opened = open::open(&path(name), None, Access::ReadOnly, &open::ParentArgs::default());
        opened.unwrap().disk(Access::ReadOnly).unwrap().geometry().logical_block
    };
    execute(&["convert"], &[&path("a.vhdx"), &path("b.vhdx")]).unwrap();
    execute(&["convert", "--sector-size=512"], &[&path("a.vhdx"), &path("c.vhdx")]).unwrap();
    assert_eq!((sector("b.vhdx"), sector("c.vhdx")), (4096, 512));
    let error = execute(&["convert"], &[&path("a.vhdx"), &path("d.vhd")]).unwrap_err();
    assert!(error.contains("sector size 4096"), "{error}");
    execute(&["convert", "--sector-size=512"], &[&path("a.vhdx"), &path("d.vhd")]).unwrap();
    execute(&["convert"], &[&path("a.vhdx"), &path("e.raw")]).unwrap();
}

#[test]
fn merge_with_replace_flag_keeps_file_mode_and_valid_parent_locator() {
    use std::os::unix::fs::PermissionsExt;
    for extension in ["vhd", "vhdx"] {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(format!("{name}.{extension}"));
        std::fs::create_dir_all(folder.path().join("tree/old")).unwrap();
        execute(&["create", "--size=8M"], &[&path("tree/old/base")]).unwrap();
        write(&path("tree/old/base"), 0, &[1; 512]);
        execute(&["create", &parent(&path("tree/old/base"))], &[&path("tree/old/middle")]).unwrap();
        execute(&["create", &parent(&path("tree/old/middle"))], &[&path("tree/disk")]).unwrap();
        std::fs::set_permissions(path("tree/disk"), PermissionsExt::from_mode(0o600)).unwrap();
        execute(&["merge", "--replace"], &[&path("tree/disk")]).unwrap();
        assert_eq!(path("tree/disk").metadata().unwrap().permissions().mode() & 0o777, 0o600);
        // Move the whole directory tree, so that the parent can be found only by its relative locator.
        std::fs::rename(folder.path().join("tree"), folder.path().join("moved")).unwrap();
        execute(&["compare"], &[&path("moved/disk"), &path("moved/old/base")]).unwrap();
    }
}

/// A differencing VHD whose last parent locator entry has been changed by `edit`.
fn vhd_with_locator(edit: impl Fn(&mut [u8])) -> (tempfile::TempDir, PathBuf) {
    let (folder, path) = family("vhd");
    std::fs::remove_file(path("child")).unwrap();
    execute(&["create", "--block-size=4096", &parent(&path("base"))], &[&path("child")]).unwrap();
    let mut bytes = std::fs::read(path("child")).unwrap();
    let (header, locator) = (512..1536, 512 + 576 + 2 * 24);
    edit(&mut bytes[locator..locator + 24]);
    bytes[512 + 36..512 + 40].fill(0);
    let sum: u32 = bytes[header].iter().map(|byte| u32::from(*byte)).sum();
    bytes[512 + 36..512 + 40].copy_from_slice(&(!sum).to_be_bytes());
    std::fs::write(path("child"), &bytes).unwrap();
    (folder, path("child"))
}

#[test]
fn vhd_parent_locator_beyond_eof_is_rejected() {
    let (_folder, child) =
        vhd_with_locator(|locator| locator[16..].copy_from_slice(&(10_u64 << 40).to_be_bytes()));
    let error = execute(&["digest"], &[&child]).unwrap_err();
    assert!(error.contains("parent locator") && error.contains("not inside the file"), "{error}");
}

#[test]
fn vhd_blocks_are_not_placed_in_parent_locator_space() {
    let (_folder, child) =
        vhd_with_locator(|locator| locator[4..8].copy_from_slice(&0x1_0000_u32.to_be_bytes()));
    // Allocate the locator's space in the file, as Windows does.
    let mut bytes = std::fs::read(&child).unwrap();
    let footer = bytes.split_off(bytes.len() - 512);
    let space = u64::from_be_bytes(bytes[1136 + 16..1136 + 24].try_into().unwrap());
    let end = usize::try_from(space).unwrap() + 0x1_0000;
    bytes.resize(end, 0);
    std::fs::write(&child, [bytes, footer].concat()).unwrap();
    write(&child, 0, &[7; 512]);
    for _ in 0..2 {
        let bytes = std::fs::read(&child).unwrap();
        let first = bytes.windows(512).step_by(512).position(|sector| sector == [7; 512]).unwrap() * 512;
        assert!(first >= end, "{first} {end}");
        execute(&["check"], &[&child]).unwrap();
        execute(&["compact"], &[&child]).unwrap();
    }
}
