//! Helpers that run released or current programs in a test's directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use lunkeep_tests::process::{self, Outcome, TIMEOUT};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;
use rustix::fs::XattrFlags;
use serde_json::Value;
use uuid::Uuid;

pub(super) const TODAY: Programs = lunkeep_tests::programs!();
pub(super) const IQN: &str = "iqn.2026-11.org.example:compat";
pub(super) const MIB: u32 = 1 << 20;

/// Builds a command from `program` and the arguments in `line`. It runs in `folder`, which also holds the
/// initiator's state.
pub(super) fn command(program: &str, folder: &Folder, line: &str) -> Command {
    let mut command = Command::new(program);
    command.args(line.split_whitespace()).current_dir(folder.path());
    command.env("LUNKEEP_INITIATOR_STATE", folder.file("initiator"));
    command
}

pub(super) fn run(program: &str, folder: &Folder, line: &str) -> Outcome {
    process::run(&mut command(program, folder, line), TIMEOUT)
}

/// The JSON documents that a successful command prints.
#[track_caller]
pub(super) fn documents(program: &str, folder: &Folder, line: &str) -> Vec<Value> {
    parse(&run(program, folder, line).expect_success())
}

#[track_caller]
pub(super) fn json(program: &str, folder: &Folder, line: &str) -> Value {
    documents(program, folder, line).swap_remove(0)
}

#[track_caller]
pub(super) fn parse(text: &str) -> Vec<Value> {
    let documents: Result<_, _> = serde_json::Deserializer::from_str(text).into_iter().collect();
    documents.unwrap_or_else(|error| panic!("{error}: {text}"))
}

pub(super) fn read_json(path: &Path) -> Value {
    parse(&fs::read_to_string(path).unwrap()).swap_remove(0)
}

pub(super) fn boot_id() -> Uuid {
    Uuid::parse_str(fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap().trim()).unwrap()
}

/// The extended attributes of `path` whose name starts with `prefix`.
pub(super) fn attributes(path: &Path, prefix: &str) -> Vec<(String, Vec<u8>)> {
    let mut buffer = [0; 4096];
    let len = rustix::fs::listxattr(path, &mut buffer[..]).unwrap_or(0);
    let names = String::from_utf8(buffer[..len].to_vec()).unwrap();
    let read = |name: &str| {
        let len = rustix::fs::getxattr(path, name, &mut buffer[..]).unwrap();
        (name.to_owned(), buffer[..len].to_vec())
    };
    names.split('\0').filter(|name| name.starts_with(prefix)).map(read).collect()
}

/// Whether temporary files can have extended attributes. If not, the test counts as skipped.
pub(super) fn has_attributes() -> bool {
    let folder = Folder::new();
    let result = rustix::fs::setxattr(folder.write("file", ""), "user.test", b"", XattrFlags::empty());
    result.inspect_err(|error| skip("", &format!("no extended attributes in TMPDIR: {error}"))).is_ok()
}

/// Serves the target [`IQN`].
pub(super) fn serve(programs: Programs, folder: &Folder, flags: &str) -> Target {
    serve_unnamed(programs, folder, &format!("--iqn {IQN} {flags}"))
}

pub(super) fn serve_unnamed(programs: Programs, folder: &Folder, flags: &str) -> Target {
    Target::start(command(programs.target, folder, &format!("serve --json --listen 127.0.0.1:0 {flags}")))
}

/// Logs in and attaches LUN 0 as a host does. A plain login is not enough if the fixture names this initiator as
/// one whose writes were reverted or unflushed.
pub(super) fn attach(target: &Target, isid: u16) -> Peer {
    let mut peer = target.login(isid);
    peer.attach(0);
    peer
}

/// 4 KiB that differ for each `seed` and from sector to sector.
pub(super) fn pattern(seed: u8) -> Vec<u8> {
    (0..4096_u32).map(|at| seed.wrapping_mul(37).wrapping_add((at % 251).to_le_bytes()[0])).collect()
}

/// Writes `pattern(seed)` at `seed` MiB of LUN 0, without a flush.
pub(super) fn write_pattern(peer: &mut Peer, seed: u8) {
    assert_eq!(peer.write_blocks(0, u32::from(seed) * (MIB / 512), &pattern(seed), 512).status, 0);
}

pub(super) fn flush(peer: &mut Peer) {
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, 0);
}

/// Reads all 8 MiB of LUN 0, which must hold the patterns of `seeds` and zeros elsewhere.
#[track_caller]
pub(super) fn assert_content(target: &Target, seeds: &[u8]) {
    let mut peer = attach(target, 99);
    for mib in 0..8_u8 {
        let mut expected = vec![0; MIB as usize];
        if seeds.contains(&mib) {
            let pattern = pattern(mib);
            expected[..pattern.len()].copy_from_slice(&pattern);
        }
        let read = peer.read_blocks(0, u32::from(mib) * (MIB / 512), 2048, 512);
        assert!(read.status == 0 && read.data == expected, "MiB {mib} is wrong; expected patterns {seeds:?}");
    }
}

/// All files below `folder` whose name satisfies `wanted`.
pub(super) fn find(folder: &Path, wanted: &dyn Fn(&str) -> bool) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            found.extend(find(&entry.path(), wanted));
        } else if wanted(entry.file_name().to_str().unwrap()) {
            found.push(entry.path());
        }
    }
    found.sort();
    found
}

/// Fails unless `today` has every field of `released`, with the same value.
#[track_caller]
pub(super) fn assert_includes(today: &Value, released: &Value) {
    fn includes(today: &Value, released: &Value) -> bool {
        match (today, released) {
            (Value::Object(today), Value::Object(released)) => {
                released.iter().all(|(key, old)| today.get(key).is_some_and(|new| includes(new, old)))
            }
            (Value::Array(today), Value::Array(released)) => {
                today.len() == released.len()
                    && today.iter().zip(released).all(|(new, old)| includes(new, old))
            }
            _ => today == released,
        }
    }
    assert!(includes(today, released), "today: {today:#}\nreleased: {released:#}");
}
