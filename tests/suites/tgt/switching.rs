//! A fenced node must stay fenced when the disk is renamed, and when the operator switches between `tgtd` and
//! `serve` with an imported configuration.

use std::fs;
use std::os::unix::fs::symlink;

use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;

use super::front_end::{Loop, advice, fill, is_fenced, node, reserve};
use super::rig::{Rig, TARGET};

/// tgt's designator for LUN 1 of target 1, and for LUN 1 of target 2.
pub(super) const NAAS: [&str; 2] = ["60000000000000000e00000000010001", "60000000000000000e00000000020001"];
pub(super) const STATES: [&str; 2] = ["", "state = 'lab.state'"];

/// Writes `lab.toml` with one LUN.
pub(super) fn configure(rig: &Rig, state: &str, path: &str, naa: &str) {
    let format = if path.ends_with(".vhdx") { "" } else { ", format = 'raw'" };
    let lun = format!("lun = [{{ number = 1, path = '{path}', naa = '{naa}'{format} }}]");
    let portal = "[[portal]]\nlisten = '127.0.0.1:0'";
    rig.folder.write("lab.toml", format!("{state}\n{portal}\n[[target]]\nname = '{TARGET}'\n{lun}"));
}

/// Serves `lab.toml` while `work` runs.
pub(super) fn serving<T>(rig: &mut Rig, work: impl FnOnce(&Rig) -> T) -> T {
    let mut command = rig.command(programs!().target);
    command.args(["serve", "--json", "lab.toml"]);
    let target = Target::start(command);
    rig.portal = target.portal();
    let result = work(rig);
    target.stop();
    result
}

pub(super) fn refusal(rig: &Rig, arguments: &[&str]) -> String {
    run(rig.command(programs!().target).args(arguments), TIMEOUT).expect_failure()
}

/// Checks that `serve` refuses `lab.toml`, and runs the `image state move` command that the error suggests.
/// The LUN must then be served with the node still fenced.
#[track_caller]
pub(super) fn assert_needs_state_move(rig: &mut Rig) {
    let error = refusal(rig, &["serve", "--check", "lab.toml"]);
    rig.run_suggested(error.split('`').find(|part| part.contains("state move")).expect(&error));
    assert!(serving(rig, is_fenced));
}

pub(super) fn start_tgtd(rig: &mut Rig) {
    rig.start();
    rig.ok(&format!("-m target -o new -t 1 -T {TARGET}"));
    rig.ok("-m target -o bind -t 1 -I ALL");
}

/// A block device is reserved under `tgtd`, and the tgt configuration is then imported for `serve`.
#[test]
fn imported_device_is_refused_until_reservations_are_migrated() {
    for is_deleted in [false, true] {
        let mut rig = Rig::ours();
        let Some(device) = Loop::attach(&rig.disk("disk")) else {
            return skip("", "cannot attach loop devices");
        };
        let link = rig.folder.name("volume");
        symlink(&device.0, &link).unwrap();
        rig.serve(&link);
        reserve(&rig);
        if is_deleted {
            rig.ok("-m lu -o delete -t 1 -l 1");
        }
        rig.kill();
        rig.folder.write("targets.conf", format!("<target {TARGET}>\nbacking-store {link}\n</target>\n"));
        rig.run_suggested("lunkeep-target import targets.conf -o lab.toml --listen 127.0.0.1:0");
        assert_needs_state_move(&mut rig);
    }
}

/// The disk goes from `tgtd` (raw) to `serve` (VHDX) and back. The fenced node must stay fenced.
#[test]
fn reservations_can_be_moved_to_converted_image() {
    for state in STATES {
        let mut rig = Rig::ours();
        fill(&rig.disk("a.img"));
        rig.serve("a.img");
        reserve(&rig);
        rig.kill();
        rig.run_suggested("lunkeep-target image convert a.img a.vhdx");
        configure(&rig, state, "a.vhdx", NAAS[0]);
        assert_needs_state_move(&mut rig);

        // Delete `tgtd`'s own state directory, so that it must find the reservations through the files that
        // `serve` wrote.
        fs::remove_dir_all(rig.folder.file("state")).unwrap();
        start_tgtd(&mut rig);
        rig.refused("-m lu -o new -t 1 -l 1 -b a.vhdx", "only raw files");
        rig.run_suggested("lunkeep-target image convert a.vhdx b.img");
        let add = "-m lu -o new -t 1 -l 1 -b b.img";
        rig.run_suggested(&advice(&rig, add).command);
        rig.ok(add);
        assert!(is_fenced(&rig));
    }
}

#[test]
fn reservations_can_be_moved_from_file_to_its_loop_device() {
    for state in STATES {
        let mut rig = Rig::new();
        let disk = rig.disk("disk");
        configure(&rig, state, "disk", NAAS[0]);
        serving(&mut rig, reserve);
        let Some(device) = Loop::attach(&disk) else { return skip("", "cannot attach loop devices") };
        start_tgtd(&mut rig);
        let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
        rig.run_suggested(&advice(&rig, &add).command);
        rig.ok(&add);
        assert!(is_fenced(&rig));
    }
}

#[test]
fn reservations_of_two_disks_survive_swapping_their_names() {
    for (state, are_devices) in [(STATES[0], false), (STATES[1], false), (STATES[1], true)] {
        let (mut rig, mut devices) = (Rig::new(), Vec::new());
        for (name, naa) in ["a", "b"].into_iter().zip(NAAS) {
            if are_devices {
                let Some(device) = Loop::attach(&rig.disk(naa)) else {
                    return skip("", "cannot attach loop devices");
                };
                symlink(&device.0, rig.folder.file(name)).unwrap();
                devices.push(device);
            } else {
                rig.disk(name);
            }
            configure(&rig, state, name, naa);
            serving(&mut rig, reserve);
        }
        for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
            fs::rename(rig.folder.file(from), rig.folder.file(to)).unwrap();
        }
        for (name, naa) in ["b", "a"].into_iter().zip(NAAS) {
            configure(&rig, state, name, naa);
            assert_needs_state_move(&mut rig);
        }
    }
}

#[test]
fn reload_refuses_to_replace_reserved_image_with_its_copy() {
    let mut rig = Rig::new();
    fs::copy(rig.disk("a"), rig.folder.file("b")).unwrap();
    configure(&rig, STATES[1], "a", NAAS[0]);
    serving(&mut rig, |rig| {
        reserve(rig);
        configure(rig, STATES[1], "b", NAAS[0]);
        let error = refusal(rig, &["ctl", "--state", "lab.state", "reload", "--force"]);
        assert!(error.contains("stop serving the other image"), "{error}");
        let error = refusal(rig, &["image", "state", "move", "a.lunkeep", "b"]);
        assert!(error.contains("/lock"), "{error}");
        assert!(is_fenced(rig));
    });
    assert_needs_state_move(&mut rig);
}

/// `image state move` must refuse each of these source paths, because taking the reservations from it could
/// unfence a node.
#[test]
fn state_move_command_rejects_invalid_or_stale_source() {
    let mut rig = Rig::new();
    let shell = |rig: &Rig, line| run(rig.command("sh").args(["-ec", line]), TIMEOUT).expect_success();
    let refuses = |rig: &Rig, from, to, reason| {
        let error = refusal(rig, &["image", "state", "move", from, to, "--state", "lab.state"]);
        assert!(error.contains(reason), "{error}");
    };
    for (name, naa) in ["b", "a"].into_iter().zip(NAAS) {
        rig.disk(name);
        configure(&rig, STATES[1], name, naa);
        serving(&mut rig, |_| ());
    }
    shell(&rig, "cp -a lab.state saved; cp -a a.lunkeep copy.lunkeep");
    serving(&mut rig, reserve);
    refuses(&rig, "b.lunkeep", "a", "it has no registrations");
    refuses(&rig, "copy.lunkeep", "b", "only points to");
    refuses(&rig, "a", "b", "not the state directory");
    shell(&rig, "mv lab.state current; mv saved lab.state");
    refuses(&rig, "a.lunkeep", "b", "out of date");
}

/// `image state move` assigns the reservations of image `a` to another image. `a` cannot be served until they
/// are moved back.
#[test]
fn old_image_is_refused_after_state_move_command() {
    for (state, flag) in STATES.into_iter().zip(["", "--state lab.state"]) {
        let mut rig = Rig::new();
        fs::create_dir(rig.folder.file("other")).unwrap();
        fs::copy(rig.disk("a"), rig.folder.file("other/b")).unwrap();
        configure(&rig, state, "a", NAAS[0]);
        serving(&mut rig, reserve);
        // Repeating the command is harmless.
        (0..2).for_each(|_| {
            rig.run_suggested(&format!("lunkeep-target image state move a.lunkeep other/b {flag}"))
        });
        let error = refusal(&rig, &["serve", "--check", "--disk", "a,format=raw"]);
        assert!(error.contains("other/b"), "{error}");
        assert_needs_state_move(&mut rig);
    }
}

/// Reserves `lab/disk` under `tgtd`, and backs up a conversion of it. `copy` is `lab` before the reservation.
pub(super) fn backed_up() -> Rig {
    let mut rig = Rig::ours();
    fs::create_dir(rig.folder.file("lab")).unwrap();
    fill(&rig.disk("lab/disk"));
    rig.serve("lab/disk");
    rig.run_suggested("cp -a lab copy");
    reserve(&rig);
    rig.kill();
    rig.run_suggested("lunkeep-target image convert -f raw lab/disk lab/a.vhdx");
    configure(&rig, "", "lab/a.vhdx", NAAS[0]);
    assert_needs_state_move(&mut rig);
    serving(&mut rig, |rig| rig.run_suggested("lunkeep-target backup create backups --image lab/a.vhdx"));
    rig
}

/// Each restore starts a new history of the reservation record, which `tgtd` must rank above the old one.
#[test]
fn outdated_state_is_still_refused_after_restored_state_was_served() {
    let (mut rig, add) = (backed_up(), "-m lu -o new -t 1 -l 1 -b lab/disk");
    for to in ["first", "second"] {
        rig.run_suggested(&format!("lunkeep-target backup restore backups --to {to}"));
        rig.run_suggested(&format!("lunkeep-target image convert {to}/*.vhdx {to}.raw"));
        rig.run_suggested(&format!("rm -r lab/* && mv {to}.raw lab/disk"));
        rig.run_suggested(&format!("lunkeep-target image state move {to}/*.lunkeep lab/disk"));
        start_tgtd(&mut rig);
        rig.ok(add);
        rig.kill();
    }
    rig.run_suggested("rm -r lab && mv copy lab");
    start_tgtd(&mut rig);
    rig.refused(add, "older copy");
}

/// Reserves a restored LUN for node `name`, with REPLACE LOST RESERVATION.
pub(super) fn replace_lost(rig: &Rig, name: &str) {
    let mut keys = [0; 24];
    keys[15] = 0xa;
    assert_eq!(node(rig, name).command_out(1, &[0x5f, 8, 1, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
}

#[test]
fn state_that_a_restore_has_replaced_does_not_block_the_disk() {
    let mut rig = backed_up();
    rig.run_suggested("lunkeep-target image state move lab/a.vhdx.lunkeep lab/disk");
    rig.run_suggested("lunkeep-target backup restore backups --to new");
    rig.run_suggested("lunkeep-target image state move new/*.lunkeep lab/disk");
    // The result must not depend on which state the directory lists first.
    rig.run_suggested("for n in $(seq 30); do cp -a lab/old-[0-9]* lab/old-disk$n.lunkeep || exit; done");
    let add = "-m lu -o new -t 1 -l 1 -b lab/disk";
    start_tgtd(&mut rig);
    rig.ok(add);
    replace_lost(&rig, "a");
    start_tgtd(&mut rig);
    rig.ok(add);
    assert!(is_fenced(&rig));
}
