//! Runs every command that changes an image, with each of its file system calls failing in turn.
//!
//! A command that reports success must have done its work. One that fails must leave the data under its
//! original name. If the fault persists, so that the rollback fails too, the data may instead be in a file
//! that the error names. The long tier tries every fault, and the default run a sample.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use lunkeep_target::image::Format;
use lunkeep_target::store::{LunFolder, StateLocation};
use lunkeep_tests::inject::{Effect, Features, Tracer};
use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::target::Target;
use lunkeep_tests::wire::Peer;
use lunkeep_tests::{report, scratch, traced_folder};

use crate::storage::PROGRAMS;
use crate::storage::images::{MIB, PIECE, Pieces, check_content, write};

const EMPTY: &Pieces = &[];
const BASE: &Pieces = &[(0, 1), (MIB, 2)];
/// The content of the image `disk`, which is a child of `base` unless it is raw. One block contains only
/// zeros, so that `compact` has something to free.
const DISK: &Pieces = &[(0, 1), (MIB, 2), (MIB + MIB / 2, 0), (PIECE, 3), (2 * MIB, 4)];
const OTHER: &Pieces = &[(MIB, 0), (0, 5), (2 * MIB + PIECE, 6)];
/// Written to the LUN after an online command.
const LATER_WRITE: (usize, u8) = (2 * PIECE, 7);

/// Text in the error message of a command whose outcome is in doubt, because it could not record on disk
/// whether it committed.
const IN_DOUBT: &str = "a restart completes or undoes";

const ALL: &[Format] = &[Format::Raw, Format::Vhd, Format::Vhdx];
const CHAINS: &[Format] = &[Format::Vhd, Format::Vhdx];

/// Outside the long tier, random faults are injected until this many have fired. Two kinds of fault are always
/// added: a failed rename that unlinks its destination, and a failed file removal in a `ctl` command.
const SAMPLE: usize = 1;

/// An image's name, its content before the command (`None` if it is missing or need not be kept), its content
/// after success, and its size in MiB.
struct Image(&'static str, Option<&'static Pieces>, &'static Pieces, u64);

const fn unchanged(name: &'static str, pieces: &'static Pieces) -> Image {
    Image(name, Some(pieces), pieces, 4)
}

/// How a command is run.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Offline,
    /// Runs `serve`, and stops it once it is ready. A reservation key is registered for the image `disk`.
    Start,
    /// Runs a `ctl` command while `disk` is served and has a registered reservation key.
    Online,
    /// Runs no command line. Instead, the initiator changes its registered key on `disk`.
    Register,
}

struct Case {
    kind: Kind,
    formats: &'static [Format],
    /// `@NAME` stands for the path of an image, and `%` for the directory.
    line: &'static str,
    /// The images to verify afterwards, starting with the image that the command operates on.
    images: &'static [Image],
}

/// A directory of images that can be restored to its initial state.
struct ImageSet {
    root: tempfile::TempDir,
    folder: PathBuf,
    format: Format,
}

impl ImageSet {
    fn new(case: &Case, format: Format) -> Self {
        let root = scratch::folder();
        let set = Self { folder: root.path().join("images"), root, format };
        fs::create_dir_all(set.folder.join("sub")).unwrap();
        let blocks = match format {
            Format::Vhd => " --block-size 512K",
            Format::Vhdx => " --block-size 1M",
            _ => "",
        };
        let disk = if format == Format::Raw { "--size 4M" } else { "--parent @base" };
        for (name, how, pieces) in [
            ("base", format!("--size 4M{blocks}"), BASE),
            ("disk", format!("{disk}{blocks}"), DISK),
            ("other", format!("--size 4M{blocks}"), OTHER),
            ("damaged", format!("--size 4M{blocks}"), OTHER),
            ("fixed", "--size 4M --fixed".into(), OTHER),
        ] {
            if matches!(name, "base" | "disk") || case.line.contains(&format!("@{name}")) {
                PROGRAMS.target(set.words(&format!("image create @{name} {how}"))).expect_success();
                write(&set.path(name), format, pieces);
            }
        }
        if let Ok(file) = File::options().write(true).open(set.path("damaged")) {
            // Corrupt the footer copy of a VHD, or append leaked space.
            let at = if format == Format::Vhd { 24 } else { file.metadata().unwrap().len() + (2 << 20) - 8 };
            file.write_all_at(&[0xff; 8], at).unwrap();
        }
        if case.kind != Kind::Offline {
            let target = set.serve();
            assert!(register(&mut target.login(1), 1));
            target.stop();
        }
        copy(&set.folder, &set.root.path().join("pristine"));
        set
    }

    fn restore(&self) {
        fs::remove_dir_all(&self.folder).unwrap();
        copy(&self.root.path().join("pristine"), &self.folder);
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.{}", self.format))
    }

    fn words(&self, line: &str) -> Vec<String> {
        let word = |word: &str| match word.strip_prefix('@') {
            Some(image) => {
                let (name, options) = image.split_at(image.find(',').unwrap_or(image.len()));
                format!("{}{options}", self.path(name).display())
            }
            None => word.replace('%', self.folder.to_str().unwrap()),
        };
        line.split_whitespace().map(word).collect()
    }

    fn serve(&self) -> Target {
        let mut command = Command::new(PROGRAMS.target);
        command.args(self.words("serve --json --listen 127.0.0.1:0 --disk @disk"));
        // strace does not see what goes through io_uring.
        command.env("LUNKEEP_IO_ENGINE", "threads");
        Target::start(command)
    }

    /// Runs the command of `case` under `tracer`.
    fn run(&self, case: &Case, tracer: &Tracer<'_>) -> RunResult {
        let words = self.words(case.line);
        if matches!(case.kind, Kind::Offline | Kind::Start) {
            return tracer.run(PROGRAMS.target, &words, |daemon| wait_for_exit(daemon, case.kind));
        }
        let mut target = self.serve();
        let mut peer = target.login(1);
        // Rewrite the same bytes, so that the command has data and new metadata to flush.
        assert_eq!(peer.write_blocks(0, u32::try_from(MIB / 512).unwrap(), &[2; PIECE], 512).status, 0);
        let socket = target.socket().to_owned();
        let (success, stderr) = tracer.attach(target.daemon().id(), || {
            if case.kind == Kind::Register {
                return (register(&mut peer, 2), String::new());
            }
            let outcome = PROGRAMS.target([&["ctl".into(), "--socket".into(), socket], &words[..]].concat());
            assert!(outcome.code().is_some(), "{outcome}");
            (outcome.success(), outcome.stderr)
        });
        let lba = u32::try_from(LATER_WRITE.0 / 512).unwrap();
        let written = peer.is_ready(0) && peer.write_blocks(0, lba, &[LATER_WRITE.1; PIECE], 512).status == 0;
        let flushed = written && peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status == 0;
        target.assert_healthy();
        target.kill();
        if stderr.contains(IN_DOUBT) {
            self.serve().stop();
        }
        RunResult { success, stderr, written, flushed }
    }

    /// Checks that each image has the content expected after the success or failure recorded in `result`.
    fn verify(&self, case: &Case, result: &RunResult, persistent: bool) -> Result<(), String> {
        for Image(name, before, after, size) in case.images {
            let check_content = |path: &Path, pieces: &Pieces| {
                let (old, new) =
                    (|| check_content(path, self.format, pieces), [pieces, &[LATER_WRITE]].concat());
                match (*name == "disk" && result.written, result.flushed) {
                    (true, true) => check_content(path, self.format, &new),
                    (true, false) => check_content(path, self.format, &new).or_else(|_| old()),
                    (false, _) => old(),
                }
            };
            let path = self.path(name);
            if result.success || result.stderr.contains(IN_DOUBT) && check_content(&path, after).is_ok() {
                let found = check_content(&path, after)?;
                if found != size << 20 {
                    return Err(format!("{name} has {found} bytes after a success"));
                }
            } else if let Some(before) = before {
                let mut named =
                    result.stderr.split([' ', ',', ';', '\n']).filter(|word| word.starts_with('/'));
                if !(persistent && named.any(|word| check_content(word.as_ref(), before).is_ok())) {
                    check_content(&path, before)?;
                }
            } else if path.exists()
                && !self.root.path().join("pristine").join(path.file_name().unwrap()).exists()
            {
                // A newly created image must be complete or absent. Skip this check if the fault persists
                // (`persistent`), because the rollback then fails and can leave the snapshot file as a hard
                // link to the image.
                check_content(&path, after).or_else(|error| if persistent { Ok(0) } else { Err(error) })?;
            }
        }
        if case.kind != Kind::Offline && self.path("disk").exists() {
            let state = match case.kind {
                Kind::Start => StateLocation::Folder(self.folder.join("sub")),
                _ => StateLocation::BesideImage,
            };
            let kept = LunFolder::peek_reservations(&state, &self.path("disk")).map_err(|e| e.to_string())?;
            if kept.is_none_or(|(_, record)| record.registrations.len() != 1) {
                return Err("the persistent registration is gone".into());
            }
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct RunResult {
    success: bool,
    stderr: String,
    /// Whether [`LATER_WRITE`] was successfully written to the LUN after the command. `flushed` says whether
    /// it was also flushed.
    written: bool,
    flushed: bool,
}

fn wait_for_exit(daemon: &mut Daemon, kind: Kind) -> RunResult {
    let is_document = |lines: &[String]| serde_json::from_str::<serde_json::Value>(&lines.join("\n")).ok();
    let ready = kind == Kind::Start && daemon.find_output(TIMEOUT, is_document).is_some();
    if ready {
        daemon.signal(rustix::process::Signal::INT);
    }
    let status = daemon.wait(TIMEOUT).unwrap_or_else(|| panic!("the process did not exit: {daemon}"));
    assert!(!daemon.log().contains("panicked at"), "{daemon}");
    RunResult { success: ready || status.success(), stderr: daemon.log(), ..RunResult::default() }
}

/// REGISTER AND IGNORE EXISTING KEY, with APTPL.
pub(crate) fn register(peer: &mut Peer, key: u8) -> bool {
    let mut parameters = [0; 24];
    (parameters[15], parameters[20]) = (key, 1);
    peer.command_out(0, &[0x5f, 6, 0, 0, 0, 0, 0, 0, 24, 0], &parameters).status == 0
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").args(["-a", "--sparse=always"]).arg(from).arg(to), TIMEOUT).expect_success();
}

fn survives_every_fault(case: &Case) {
    if !traced_folder::available() {
        return;
    }
    let seed = seed(case.line);
    let mut random = Random::new(seed);
    let mut formats = case.formats;
    if !report::long_tier() {
        formats = &formats[random.index(formats.len())..][..1];
    }
    let mut violations = Vec::new();
    for &format in formats {
        let set = ImageSet::new(case, format);
        let trace = set.root.path().join("trace");
        let (mut tried, mut fired, mut failed) = (0, 0, 0);
        for features in [Features::All, Features::NoHardLinks, Features::NoRenameFlags] {
            let tracer = Tracer { trace: trace.clone(), features, fault: None };
            set.restore();
            let result = set.run(case, &tracer);
            assert!(result.success, "{format}, {features:?}, without a fault: {}", result.stderr);
            set.verify(case, &result, false).unwrap();
            let mut faults = tracer.faults(&set.folder);
            let renames = faults.iter().any(|fault| fault.changes_names());
            let first = random.index(faults.len());
            faults.rotate_left(first);
            let fired_before = fired;
            for fault in &faults {
                let cleans_up = case.kind == Kind::Online && fault.removes_name() && !fault.persistent;
                let required = report::long_tier() || fault.effect == Effect::Unlinked || cleans_up;
                if !required && fired >= fired_before + SAMPLE {
                    continue;
                }
                let tracer = Tracer { trace: trace.clone(), features, fault: Some(fault) };
                set.restore();
                let result = set.run(case, &tracer);
                tried += 1;
                fired += usize::from(tracer.fired());
                failed += usize::from(!result.success);
                if let Err(violation) = set.verify(case, &result, fault.persistent) {
                    let trace = tracer.text();
                    let call = trace.lines().find(|line| line.contains("EIO")).unwrap_or_default();
                    violations.push(format!(
                        "{format}, {features:?}, {fault:?}: {violation}\n  {call}\n  {result:?}"
                    ));
                }
            }
            if !renames {
                break;
            }
        }
        println!("{}, {format}: {tried} faults, {fired} fired, {failed} failed the command", case.line);
        // Do not require every fault to fire, because a server may distribute its system calls among threads
        // differently in each run.
        assert!(if report::long_tier() { fired * 2 > tried } else { fired > 0 }, "seed {seed}");
    }
    assert!(violations.is_empty(), "seed {seed}:\n{}", violations.join("\n"));
}

macro_rules! cases {
    ($($name:ident: $kind:ident, $formats:expr, $line:literal, $images:expr;)*) => {$(
        #[test]
        #[ignore = "system tier"]
        fn $name() {
            const CASE: Case = Case { kind: Kind::$kind, formats: $formats, line: $line, images: &$images };
            survives_every_fault(&CASE);
        }
    )*};
}

cases! {
    image_create: Offline, ALL, "image create @new --size 4M", [Image("new", None, EMPTY, 4)];
    image_create_child: Offline, CHAINS, "image create @new --parent @disk", [Image("new", None, DISK, 4), unchanged("disk", DISK)];
    image_convert: Offline, ALL, "image convert @disk @new", [Image("new", None, DISK, 4), unchanged("disk", DISK)];
    image_convert_force: Offline, ALL, "image convert --force @disk @other", [Image("other", Some(OTHER), DISK, 4), unchanged("disk", DISK)];
    image_grow: Offline, ALL, "image resize @disk --size 8M", [Image("disk", Some(DISK), DISK, 8)];
    image_grow_fixed: Offline, CHAINS, "image resize @fixed --size 8M", [Image("fixed", Some(OTHER), OTHER, 8)];
    image_shrink: Offline, ALL, "image resize @other --shrink --size 3M", [Image("other", Some(OTHER), OTHER, 3)];
    image_shrink_fixed: Offline, CHAINS, "image resize @fixed --shrink --size 3M", [Image("fixed", Some(OTHER), OTHER, 3)];
    image_compact: Offline, ALL, "image compact @other", [unchanged("other", OTHER)];
    image_repair: Offline, CHAINS, "image check --repair @damaged", [unchanged("damaged", OTHER)];
    image_snapshot: Offline, CHAINS, "image snapshot @disk --name s", [unchanged("disk", DISK), Image("disk.s", None, DISK, 4)];
    image_reset: Offline, CHAINS, "image reset @disk", [Image("disk", Some(DISK), BASE, 4), unchanged("base", BASE)];
    image_merge: Offline, CHAINS, "image merge @disk", [unchanged("disk", DISK), Image("base", None, DISK, 4)];
    image_merge_replace: Offline, CHAINS, "image merge --replace @disk", [unchanged("disk", DISK)];
    image_rebase: Offline, CHAINS, "image rebase @disk --parent @other", [unchanged("disk", DISK), unchanged("other", OTHER)];
    serve_create_and_move_state: Start, ALL,
        "serve --json --listen 127.0.0.1:0 --state %/sub --disk @disk --disk @new,size=4M", [Image("new", None, EMPTY, 4), unchanged("disk", DISK)];
    lun_add: Online, ALL, "lun add @other,size=4M", [unchanged("other", OTHER), unchanged("disk", DISK)];
    lun_add_new: Online, ALL, "lun add @new,size=4M", [Image("new", None, EMPTY, 4), unchanged("disk", DISK)];
    lun_remove: Online, ALL, "lun remove 0 --force", [unchanged("disk", DISK)];
    lun_grow: Online, ALL, "lun grow 0 8M", [Image("disk", Some(DISK), DISK, 8)];
    lun_snapshot: Online, CHAINS, "lun snapshot 0 --name s", [unchanged("disk", DISK), Image("disk.s", None, DISK, 4)];
    lun_reset: Online, CHAINS, "lun reset 0 --force", [Image("disk", Some(DISK), BASE, 4), unchanged("base", BASE)];
    lun_detach: Online, CHAINS, "lun detach 0", [unchanged("disk", DISK), unchanged("base", BASE)];
    reservation_record: Register, &[Format::Raw], "PERSISTENT RESERVE OUT", [unchanged("disk", DISK)];
}
