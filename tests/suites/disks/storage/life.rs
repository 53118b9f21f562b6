//! The life cycle of an image on each kind of storage, with QEMU as the initiator. Each step must work or be
//! refused with its cause, and the whole disk is verified after it. The results must match the table in
//! `docs/reference/storage.md`.

use std::collections::BTreeSet;
use std::fs;

use lunkeep_tests::{foreign, report};
use serde_json::Value;

use crate::storage::PROGRAMS;
use crate::storage::hosts::Host;

/// The disk's size in MiB, before and after it is grown.
const SIZE: usize = 64;
const GROWN: usize = 96;

/// The amount by which UNMAP may grow a file, since VHDX writes its log.
const METADATA_BYTES: u64 = 256 << 10;

/// The expected errors: part of the message, and the matching cell text in the table of `docs/reference/storage.md`.
const CAUSES: &[(&str, &str)] = &[
    ("is a raw image, so it has no snapshots", "no: raw"),
    ("is a block device, so it has no snapshots", "no: device"),
    ("it is not a regular file", "no: device"),
    ("a VHD on a block device cannot be resized", "no: device"),
    ("exists already", "no: device"),
];

struct Lifecycle<'a> {
    host: &'a mut Host,
    name: String,
    /// The text appended to the image path in `serve --disk PATH`.
    flags: String,
    document: Value,
    /// The byte that fills each MiB, or `None` if an UNMAP has left the content undefined.
    content: Vec<Option<u8>>,
}

impl Lifecycle<'_> {
    /// Runs `lunkeep-target`, and describes the outcome in the words of the table in `docs/reference/storage.md`.
    #[track_caller]
    fn run_step(&mut self, arguments: &str) -> &'static str {
        let said = self.host.try_run(&format!("\"$TARGET\" {arguments}"));
        let cause = CAUSES.iter().find(|(text, _)| said.text.contains(text));
        match (said.code, cause) {
            (0, _) => "yes",
            (_, Some((_, cell))) => cell,
            _ => panic!("{arguments}: {}\n{}", said.text, self.host.try_run("tail -n 5 ./*.log").text),
        }
    }

    #[track_caller]
    fn ctl(&mut self, arguments: &str) -> &'static str {
        self.run_step(&format!("ctl --socket {} {arguments}", self.document["control"]))
    }

    fn start(&mut self) {
        let script =
            format!("start --listen {} --disk mount/{}{}", self.host.portal(), self.name, self.flags);
        self.document = serde_json::from_str(&self.host.run(&script)).unwrap();
    }

    fn url(&self) -> String {
        self.document["targets"][0]["luns"][0]["urls"][0].as_str().unwrap().into()
    }

    #[track_caller]
    fn initiator(&mut self, arguments: &[&str]) -> String {
        let url = self.url();
        self.host.client(PROGRAMS.initiator, &[arguments, &["--json", &url]].concat())
    }

    /// Runs `qemu-io` commands on the LUN. If `cache` is `unsafe`, QEMU sends no flush.
    #[track_caller]
    fn qemu(&mut self, cache: &str, commands: &[String]) {
        let url = self.url();
        let mut arguments = vec!["-f", "raw", "-d", "unmap", "-t", cache, &url];
        arguments.extend(commands.iter().flat_map(|command| ["-c", command]));
        self.host.client("qemu-io", &arguments);
    }

    #[track_caller]
    fn write(&mut self, cache: &str, at: usize, len: usize, byte: u8) {
        self.qemu(cache, &[format!("write -P {byte} {at}M {len}M")]);
        self.content[at..at + len].fill(Some(byte));
    }

    /// Verifies each MiB that holds data, and the first 4 KiB of each MiB that should read as zeros.
    #[track_caller]
    fn verify(&mut self) {
        let read = |(at, byte): (usize, &Option<u8>)| {
            byte.map(|byte| format!("read -q -P {byte} {at}M {}", if byte == 0 { "4k" } else { "1M" }))
        };
        let reads: Vec<_> = self.content.iter().enumerate().filter_map(read).collect();
        self.qemu("none", &reads);
    }

    /// Asserts that the health monitor has no findings. It checks once a second, and needs two checks on a
    /// network file system.
    #[track_caller]
    fn assert_healthy(&mut self) {
        let pause = if report::long_tier() { "sleep 3;" } else { "" };
        let script = format!("{pause} \"$TARGET\" ctl --json --socket {} status", self.document["control"]);
        let status: Value = serde_json::from_str(&self.host.run(&script)).unwrap();
        let health = &status["targets"][0]["luns"][0]["health"];
        assert!(health["state"] == "ok" && health["reason"].is_null(), "{health}");
    }

    fn used_bytes(&mut self) -> u64 {
        self.host.run(&format!("used {}", self.name)).parse().unwrap()
    }

    fn unmap(&mut self) -> &'static str {
        let info: Value = serde_json::from_str(&self.initiator(&["info"])).unwrap();
        let offers = |what: &str| info["provisioning"][what].as_bool().unwrap();
        let before = self.used_bytes();
        self.qemu("none", &[format!("discard 8M {}M", SIZE - 8), "flush".into()]);
        let between = self.used_bytes();
        assert!(between <= before + METADATA_BYTES, "UNMAP of empty space: {before} bytes, then {between}");
        self.qemu("none", &["discard 2M 4M".into(), "flush".into()]);
        let after = self.used_bytes();
        assert!(after <= between + METADATA_BYTES, "UNMAP of data: {between} bytes, then {after}");
        if !offers("unmap") {
            return "not offered";
        }
        self.content[2..6].fill(offers("unmapped_blocks_read_zero").then_some(0));
        if after + (3 << 20) < between { "frees space" } else { "keeps space" }
    }

    /// Runs the `image` subcommands that rename files or move data, skipping those that the format does not
    /// support.
    fn run_image_commands(&mut self) -> &'static str {
        let path = format!("mount/{}", self.name);
        let mut commands = vec![format!("convert {path} mount/copy-{}", self.name)];
        commands.push(format!("convert --force mount/copy-{} {path}", self.name));
        if !self.name.ends_with("raw") {
            let chain = ["snapshot", "reset", "merge --replace", "compact", "check"];
            commands.splice(0..0, chain.map(|command| format!("{command} {path}")));
        }
        for command in commands {
            self.host.run(&format!("\"$TARGET\" image {command}"));
        }
        self.host.run("ls -A backing | { ! grep -e lunkeep-old -e lunkeep-new; }");
        "yes"
    }
}

/// Tests the life cycle of one image format, and returns its row for the table in `docs/reference/storage.md`.
fn run_lifecycle(host: &mut Host, format: &str, is_device: bool) -> Vec<&'static str> {
    let (name, flags) = match is_device {
        true => ("disk".into(), format!(",format={format} --state state")),
        false => (format!("{format}.{format}"), String::new()),
    };
    let blocks = if format == "vhdx" { "--block-size 2M" } else { "" };
    let options = format!("--size {SIZE}M --format {format} {blocks}");
    let mut life = Lifecycle { host, name, flags, document: Value::Null, content: vec![Some(0); SIZE] };
    let create = life.run_step(&format!("image create mount/{} {options}", life.name));
    match format {
        // A VHD's footer must be at the end of the device, so a VHD on a device cannot grow.
        "vhd" if is_device => drop(life.host.run(&format!("load 0 {options} --fixed"))),
        "vhdx" if is_device => drop(life.host.run(&format!("load {} {options}", GROWN << 20))),
        _ => {}
    }

    life.start();
    life.write("none", 0, 8, 1);
    for key in ["1", "2", "3"] {
        life.initiator(&["pr", "register", "--ignore", "--aptpl", "--key", key]);
    }
    for command in ["resize --size 1G", "digest"] {
        let second =
            life.host.try_run(&format!("\"$TARGET\" image {command} -f {format} mount/{}", life.name));
        assert!(second.text.contains("in use") || second.text.contains("busy"), "{command}: {}", second.text);
    }
    life.verify();

    let unmap = life.unmap();
    life.verify();

    if is_device && format == "raw" {
        life.host.run(&format!("resize {}", GROWN << 20));
    }
    let grow = life.ctl(&format!("lun grow 0 {GROWN}M"));
    if grow == "yes" {
        life.content.resize(GROWN, Some(0));
    }
    life.write("none", life.content.len() - 1, 1, 2);
    life.verify();

    let snapshot = life.ctl("lun snapshot 0");
    if is_device {
        life.host.run("test ! \"$(realpath mount/disk).lunkeep-snapshots\" -nt backing");
    }
    let kept = life.content.clone();
    life.write("none", 1, 2, 3);
    life.assert_healthy();
    life.verify();
    let reset = life.ctl("lun reset 0");
    if reset == "yes" {
        life.content = kept;
    }
    life.verify();

    life.write("none", 20, 1, 4);
    life.assert_healthy();
    life.write("unsafe", 40, 1, 5);
    life.host.run("stop KILL 137");
    life.start();
    life.verify();
    life.assert_healthy();
    let keys = life.initiator(&["pr", "keys"]);
    assert!(keys.contains("03\""), "the persistent registration is gone: {keys}");
    life.host.run("stop INT 0");

    let tools = if is_device {
        life.run_step(&format!("image convert --force -f {format} --format raw mount/disk mount/disk"))
    } else {
        life.run_image_commands()
    };
    life.start();
    life.verify();
    life.host.run("stop INT 0");
    vec![create, "yes", unmap, grow, snapshot, reset, "yes", tools]
}

fn matches_the_docs(storage: &str, host: fn() -> Option<Host>, prepare: &str) {
    let kind = prepare.split(' ').next().unwrap();
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    if matches!(kind, "ext4" | "xfs" | "btrfs") {
        if !foreign::available(&[&format!("mkfs.{kind}")]) {
            return;
        }
        let module = std::process::Command::new("modinfo").arg(kind).output();
        if !fs::read_to_string("/proc/filesystems").unwrap().contains(kind)
            && !module.is_ok_and(|module| module.status.success())
        {
            return report::skip("", &format!("the kernel has no {kind}"));
        }
    }
    let Some(mut host) = host() else { return };
    host.run(&format!("prepare {prepare}"));
    let is_device = matches!(kind, "loop" | "thin");
    let labels = if is_device { ["raw", "fixed VHD", "VHDX"] } else { ["raw", "VHD, VHDX", "VHD, VHDX"] };
    let row = |(label, format)| {
        let row =
            format!("| {storage} | {label} | {} |", run_lifecycle(&mut host, format, is_device).join(" | "));
        println!("{format}: {row}");
        row
    };
    let rows: Vec<String> = labels.into_iter().zip(["raw", "vhd", "vhdx"]).map(row).collect();
    let docs = fs::read_to_string(foreign::root().join("docs/reference/storage.md")).unwrap();
    for row in rows {
        assert!(docs.lines().any(|line| line == row), "docs/reference/storage.md lacks the row\n{row}");
    }
}

macro_rules! storage {
    (local { $($local:ident: $local_row:literal, $local_setup:literal;)* }
     guest { $($guest:ident: $guest_row:literal, $guest_setup:literal;)* }) => {
        $(#[test]
        #[ignore = "system tier"]
        fn $local() {
            matches_the_docs($local_row, Host::local, $local_setup);
        })*

        mod long {
            use super::*;

            $(#[test]
            #[ignore = "long tier"]
            fn $guest() {
                matches_the_docs($guest_row, Host::guest, $guest_setup);
            })*
        }

        #[test]
        fn docs_list_only_tested_storage() {
            let docs = fs::read_to_string(foreign::root().join("docs/reference/storage.md")).unwrap();
            let table = docs.lines().skip_while(|line| !line.starts_with("| Storage |")).skip(2);
            let rows = table.take_while(|line| line.starts_with('|'));
            let listed: BTreeSet<_> = rows.map(|row| row.split('|').nth(1).unwrap().trim()).collect();
            assert_eq!(listed, BTreeSet::from([$($local_row,)* $($guest_row,)*]));
        }
    };
}

storage! {
    local {
        ext4: "ext4", "ext4";
        xfs: "XFS", "xfs";
        btrfs: "Btrfs", "btrfs";
        tmpfs: "tmpfs", "tmpfs";
        loop_device: "Loop device", "loop";
    }
    guest {
        nfs_4_2: "NFS 4.2", "nfs vers=4.2";
        nfs_4_1: "NFS 4.1", "nfs vers=4.1";
        nfs_3: "NFS 3", "nfs vers=3";
        smb: "SMB 3", "smb vers=3";
        smb_nobrl: "SMB 3, `nobrl`", "smb vers=3,nobrl";
        dm_thin: "dm-thin", "thin";
    }
}
