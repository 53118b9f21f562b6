//! A fenced node must stay fenced when the same blocks are served under another name, by `serve` or `tgtd`.

use std::os::unix::fs::symlink;
use std::process::Command;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;

use super::front_end::{Loop, advice, fill, is_fenced, reserve};
use super::rig::Rig;
use super::switching::{
    NAAS, STATES, assert_needs_state_move, backed_up, configure, refusal, replace_lost, serving, start_tgtd,
};

/// The restored state lets node b write. The file's own state, which was served later, does not.
#[test]
fn restored_state_on_a_loop_device_does_not_lift_the_fence_of_its_file() {
    for file in ["lab/disk", "lab/old-disk"] {
        let mut rig = backed_up();
        rig.run_suggested("lunkeep-target backup restore backups --to restored && rm -r state");
        configure(&rig, "", "restored/a.vhdx", NAAS[0]);
        serving(&mut rig, |rig| replace_lost(rig, "b"));
        let Some(device) = Loop::attach(&rig.disk(file)) else {
            return skip("", "cannot attach loop devices");
        };
        rig.run_suggested(&format!("lunkeep-target image state move lab/a.vhdx.lunkeep {file}"));
        configure(&rig, "", file, NAAS[0]);
        assert!(serving(&mut rig, is_fenced));

        let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
        start_tgtd(&mut rig);
        let command = advice(&rig, &add).command;
        rig.run_suggested(&command.replace(file, "restored/a.vhdx"));
        assert_eq!(advice(&rig, &add).command, command);
        rig.run_suggested("rm -r state/luns/device-* state/registered");
        rig.run_suggested(&command);
        rig.ok(&add);
        assert!(is_fenced(&rig));
    }
}

/// Each name gets another `naa`, so that only the blocks identify the disk.
#[test]
fn serve_keeps_the_fence_between_a_file_and_its_loop_devices() {
    for (state, from, to) in [(STATES[0], 0, 1), (STATES[1], 0, 1), (STATES[1], 1, 0), (STATES[1], 1, 2)] {
        let mut rig = Rig::new();
        let disk = rig.disk("disk");
        let [Some(first), Some(second)] = [Loop::attach(&disk), Loop::attach(&disk)] else {
            return skip("", "cannot attach loop devices");
        };
        let names = ["disk", &first.0, &second.0];
        configure(&rig, state, names[from], NAAS[0]);
        serving(&mut rig, reserve);
        for (state, name) in [(STATES[1], to), (state, from), (STATES[1], to)] {
            configure(&rig, state, names[name], NAAS[usize::from(name == to)]);
            assert!(refusal(&rig, &["serve", "--check", "lab.toml"]).contains("its blocks were served"));
            assert_needs_state_move(&mut rig);
        }
        rig.run_suggested("mv lab.state moved");
        configure(&rig, "state = 'moved'", names[to], NAAS[1]);
        assert!(serving(&mut rig, is_fenced));
    }
}

#[test]
fn fence_of_a_detached_loop_device_is_found_in_a_moved_state_directory() {
    let mut rig = Rig::new();
    let Some(device) = Loop::attach(&rig.disk("disk")) else { return skip("", "cannot attach loop devices") };
    configure(&rig, STATES[1], &device.0, NAAS[1]);
    serving(&mut rig, reserve);
    drop(device);
    rig.run_suggested("rm -r state && mv lab.state state");
    start_tgtd(&mut rig);
    let add = "-m lu -o new -t 1 -l 1 -b disk";
    rig.run_suggested(&advice(&rig, add).command);
    rig.ok(add);
    assert!(is_fenced(&rig));
}

#[test]
fn outdated_state_of_a_loop_device_is_refused_while_that_of_its_file_is_missing() {
    let mut rig = Rig::new();
    let Some(device) = Loop::attach(&rig.disk("disk")) else { return skip("", "cannot attach loop devices") };
    configure(&rig, STATES[1], &device.0, NAAS[0]);
    serving(&mut rig, |_| ());
    rig.run_suggested("cp -a lab.state saved");
    rig.run_suggested("lunkeep-target image state move lab.state/luns/* disk --state lab.state");
    configure(&rig, STATES[1], "disk", NAAS[0]);
    serving(&mut rig, reserve);
    rig.run_suggested("mv lab.state unmounted");
    configure(&rig, "state = 'saved'", &device.0, NAAS[0]);
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    assert!(error.contains("disk.lunkeep"), "{error}");
}

/// A file cannot record the reservation changes that are made through its loop device.
#[test]
fn outdated_state_of_a_file_does_not_lift_the_fence_of_its_loop_device() {
    let mut rig = Rig::ours();
    let Some(device) = Loop::attach(&rig.disk("disk")) else { return skip("", "cannot attach loop devices") };
    configure(&rig, "", "disk", NAAS[0]);
    serving(&mut rig, |_| ());
    rig.run_suggested("cp -a disk.lunkeep saved");
    rig.run_suggested(&format!("lunkeep-target image state move disk.lunkeep {} --state state", device.0));
    rig.start();
    rig.serve(&device.0);
    reserve(&rig);
    rig.kill();
    rig.run_suggested("rm -r disk.lunkeep && mv saved disk.lunkeep");
    assert_needs_state_move(&mut rig);
}

#[test]
fn device_is_refused_while_its_tgtd_identity_is_unreadable() {
    let mut rig = Rig::ours();
    let Some(device) = Loop::attach(&rig.disk("disk")) else { return skip("", "cannot attach loop devices") };
    fill(device.0.as_ref());
    rig.serve(&device.0);
    reserve(&rig);
    rig.kill();
    configure(&rig, STATES[1], &device.0, NAAS[0]);
    for damage in ["mv identity.json saved", "mkdir identity.json"] {
        rig.run_suggested(&format!("cd state/luns/* && {damage}"));
        let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
        assert!(error.contains("identity.json"), "{error}");
        start_tgtd(&mut rig);
        rig.refused(&format!("-m lu -o new -t 1 -l 1 -b {}", device.0), "identity.json");
        rig.kill();
    }
    rig.run_suggested("cd state/luns/* && rmdir identity.json && mv saved identity.json");
    assert_needs_state_move(&mut rig);
}

#[test]
fn unreadable_second_state_stops_only_its_own_device() {
    let mut rig = Rig::new();
    let [Some(device), Some(other)] = ["disk", "other"].map(|name| Loop::attach(&rig.disk(name))) else {
        return skip("", "cannot attach loop devices");
    };
    symlink(&device.0, rig.folder.file("volume")).unwrap();
    configure(&rig, STATES[1], "volume", NAAS[0]);
    serving(&mut rig, |_| ());
    rig.disk("old");
    configure(&rig, "", "old", NAAS[1]);
    serving(&mut rig, reserve);
    rig.run_suggested(&format!("lunkeep-target image state move old.lunkeep {} --state lab.state", device.0));
    let edit = |rig: &Rig, line| rig.run_suggested(&format!("cd lab.state/luns/loop* && {line}"));
    edit(&rig, "mv identity.json saved");
    for damage in ["mkdir identity.json", "echo > identity.json"] {
        edit(&rig, damage);
        configure(&rig, STATES[1], &other.0, NAAS[0]);
        rig.run_suggested("lunkeep-target serve --check lab.toml");
        configure(&rig, STATES[1], "volume", NAAS[0]);
        let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
        assert!(error.contains("identity.json"), "{error}");
        edit(&rig, "rm -r identity.json");
    }
    edit(&rig, "mv saved identity.json");
    assert_needs_state_move(&mut rig);
}

/// `tgtd` knows a device by a link of its own, and not by the name that `image state move` was given.
#[test]
fn state_moved_to_another_name_of_a_device_is_not_ignored() {
    let (mut rig, mut source) = (Rig::ours(), Rig::ours());
    let Some(device) = Loop::attach(&rig.disk("disk")) else {
        return skip("", "cannot attach loop devices");
    };
    rig.serve(&device.0);
    rig.kill();
    source.disk("old");
    source.serve("old");
    reserve(&source);
    source.kill();
    let from = source.folder.name("old.lunkeep");
    rig.run_suggested(&format!("lunkeep-target image state move {from} {} --state state", device.0));
    let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
    start_tgtd(&mut rig);
    rig.run_suggested(&advice(&rig, &add).command);
    for _ in 0..2 {
        rig.ok(&add);
        assert!(is_fenced(&rig));
        start_tgtd(&mut rig);
    }
}

/// Points the link `name` at `device`, and configures it as the only LUN.
fn link(rig: &Rig, name: &str, device: &Loop, naa: &str) {
    rig.run_suggested(&format!("ln -sf {} {name}", device.0));
    configure(rig, STATES[1], name, naa);
}

#[test]
fn former_storage_of_a_lun_is_refused_only_if_it_had_registrations() {
    let mut rig = Rig::new();
    let [Some(a), Some(b), Some(c)] = ["a", "b", "c"].map(|name| Loop::attach(&rig.disk(name))) else {
        return skip("", "cannot attach loop devices");
    };
    link(&rig, "volume", &a, NAAS[0]);
    serving(&mut rig, |_| ());
    link(&rig, "volume", &b, NAAS[0]);
    serving(&mut rig, reserve);
    link(&rig, "volume", &c, NAAS[0]);
    assert!(serving(&mut rig, is_fenced));
    configure(&rig, STATES[1], "a", NAAS[1]);
    assert!(!serving(&mut rig, is_fenced));
    configure(&rig, STATES[1], "b", NAAS[1]);
    assert_needs_state_move(&mut rig);
}

/// The link `old` is left behind, and its device number is given to another disk.
#[test]
fn device_does_not_adopt_state_through_an_outdated_link() {
    let mut rig = Rig::new();
    let [Some(a), Some(b)] = ["a", "b"].map(|name| Loop::attach(&rig.disk(name))) else {
        return skip("", "cannot attach loop devices");
    };
    link(&rig, "old", &a, NAAS[0]);
    serving(&mut rig, reserve);
    ["old", "new"].into_iter().for_each(|name| link(&rig, name, &b, NAAS[1]));
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    assert!(error.contains("correct or remove that link"), "{error}");
    rig.run_suggested("rm old");
    assert!(!serving(&mut rig, is_fenced));
    ["old", "renamed"].into_iter().for_each(|name| link(&rig, name, &a, NAAS[0]));
    assert!(serving(&mut rig, is_fenced));
}

#[test]
fn renumbered_raw_device_never_takes_its_format_from_its_data() {
    let mut rig = Rig::new();
    let disk = rig.disk("disk");
    let [Some(first), Some(second)] = [Loop::attach(&disk), Loop::attach(&disk)] else {
        return skip("", "cannot attach loop devices");
    };
    rig.run_suggested("lunkeep-target image create a.vhdx --size 64M");
    link(&rig, "volume", &first, NAAS[0]);
    serving(&mut rig, reserve);
    rig.run_suggested(&format!("sed -i \"s/, format = 'raw'//\" lab.toml && ln -sf {} volume", second.0));
    assert!(serving(&mut rig, is_fenced));
    rig.run_suggested(&format!("ln -sf {} volume && dd if=a.vhdx of=volume bs=1M conv=fsync", first.0));
    let error = refusal(&rig, &["serve", "--check", "lab.toml"]);
    assert!(error.contains("set `format`"), "{error}");
}

#[test]
fn unavailable_state_stays_in_the_index() {
    for path in ["other", "other/luns/*/identity.json"] {
        let mut rig = Rig::new();
        let Some(device) = Loop::attach(&rig.disk("disk")) else {
            return skip("", "cannot attach loop devices");
        };
        configure(&rig, "state = 'state'", &device.0, NAAS[1]);
        serving(&mut rig, reserve);
        rig.run_suggested(&format!(
            "lunkeep-target image state move state/luns/* {} --state other",
            device.0
        ));
        drop(device);
        rig.run_suggested(&format!("set {path} && mv $1 $1.away"));
        start_tgtd(&mut rig);
        // A read-only LUN is accepted, and deleting it prunes the index.
        rig.ok("-m lu -o new -t 1 -l 2 -b disk --params readonly=1");
        rig.ok("-m lu -o delete -t 1 -l 2");
        rig.refused("-m lu -o new -t 1 -l 1 -b disk", "is missing");
        rig.kill();
        configure(&rig, "", "disk", NAAS[0]);
        assert!(refusal(&rig, &["serve", "--check", "lab.toml"]).contains("is missing"));
        rig.run_suggested(&format!("set {path}.away && mv $1 ${{1%.away}}"));
        assert_needs_state_move(&mut rig);
    }
}

#[test]
fn device_is_refused_while_its_moved_state_is_unmounted() {
    let mut rig = Rig::ours();
    let Some(device) = Loop::attach(&rig.disk("disk")) else { return skip("", "cannot attach loop devices") };
    fill(device.0.as_ref());
    rig.serve(&device.0);
    reserve(&rig);
    rig.kill();
    configure(&rig, STATES[1], &device.0, NAAS[0]);
    assert_needs_state_move(&mut rig);
    rig.run_suggested("mv lab.state elsewhere");
    assert!(refusal(&rig, &["serve", "--check", "lab.toml"]).contains("which is missing"));

    start_tgtd(&mut rig);
    let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
    rig.run_suggested(&advice(&rig, &add).command.replace("THAT-DIRECTORY", "elsewhere/luns/*"));
    rig.ok(&add);
    assert!(is_fenced(&rig));
}

/// Attaches three devices, which report the same WWID to [`with_mock_sysfs`].
fn devices_with_one_wwid(rig: &Rig) -> Option<[Loop; 3]> {
    let [a, b, c] = ["a", "b", "c"].map(|name| Loop::attach(&rig.disk(name)));
    let devices = [a?, b?, c?];
    for device in &devices {
        let folder = format!("sysfs/$(cat /sys/block/$(basename {})/dev)", device.0);
        rig.run_suggested(&format!("set {folder} && mkdir -p $1 && echo naa.1 > $1/wwid"));
    }
    run(&mut with_mock_sysfs(rig, &["true"]), TIMEOUT).success().then_some(devices)
}

fn with_mock_sysfs(rig: &Rig, arguments: &[&str]) -> Command {
    let mut command = rig.command("unshare");
    command
        .args(["--mount", "sh", "-c", "mount --bind sysfs /sys/dev/block && exec \"$@\"", "sh"])
        .args(arguments);
    command
}

#[test]
fn disks_with_the_same_wwid_keep_their_own_reservations() {
    let mut rig = Rig::new();
    let Some([a, b, c]) = devices_with_one_wwid(&rig) else {
        return skip("", "needs loop devices and a mount namespace");
    };
    let serve = |rig: &Rig, name, device, naa: u8, flag| {
        link(rig, name, device, &format!("6{naa:031}"));
        with_mock_sysfs(rig, &[programs!().target, "serve", flag, "lab.toml"])
    };
    for is_reserved in [false, true] {
        for (name, device, naa) in [("one", &a, 1), ("two", &b, 2)] {
            let target = Target::start(serve(&rig, name, device, naa, "--json"));
            rig.portal = target.portal();
            assert_eq!(is_fenced(&rig), is_reserved && name == "two");
            if !is_reserved && name == "two" {
                reserve(&rig);
            }
            target.stop();
        }
    }
    // A new device may be a second path to the reserved disk.
    let error = run(&mut serve(&rig, "three", &c, 3, "--check"), TIMEOUT).expect_failure();
    rig.run_suggested(error.split('`').find(|part| part.starts_with("mkdir")).expect(&error));
    Target::start(serve(&rig, "three", &c, 3, "--json")).stop();

    rig.run_suggested("rm two");
    let error = run(&mut serve(&rig, "one", &b, 1, "--check"), TIMEOUT).expect_failure();
    assert!(error.contains("its blocks were served"), "{error}");
}

#[test]
fn tgtd_refuses_a_second_disk_with_the_same_wwid() {
    let mut rig = Rig::new();
    let Some([a, b, _]) = devices_with_one_wwid(&rig) else {
        return skip("", "needs loop devices and a mount namespace");
    };
    rig.start_with(with_mock_sysfs(&rig, &["tgtd"]));
    rig.serve(&a.0);
    rig.refused(&format!("-m lu -o new -t 1 -l 2 -b {}", b.0), "same WWID");
    rig.run_suggested(&format!("test state/devices/* -ef {}", a.0));
}

fn serve_with_mock_sysfs(rig: &Rig, state: &str, device: &Loop, flag: &str) -> Command {
    configure(rig, &format!("state = '{state}'"), &device.0, NAAS[0]);
    with_mock_sysfs(rig, &[programs!().target, "serve", flag, "lab.toml"])
}

#[test]
fn fence_of_tgtd_applies_to_every_disk_with_its_wwid() {
    let mut rig = Rig::new();
    let Some([a, b, _]) = devices_with_one_wwid(&rig) else {
        return skip("", "needs loop devices and a mount namespace");
    };
    Target::start(serve_with_mock_sysfs(&rig, "own", &a, "--json")).stop();
    rig.start_with(with_mock_sysfs(&rig, &["tgtd"]));
    rig.serve(&a.0);
    reserve(&rig);
    rig.start_with(with_mock_sysfs(&rig, &["tgtd"]));
    rig.serve(&b.0);
    rig.kill();
    let error = run(&mut serve_with_mock_sysfs(&rig, "own", &a, "--check"), TIMEOUT).expect_failure();
    assert!(error.contains("its blocks were served"), "{error}");
}

#[test]
fn unmounted_state_does_not_stop_another_disk_with_the_same_wwid() {
    let mut rig = Rig::new();
    let Some(([a, b, _], mount)) = devices_with_one_wwid(&rig).zip(Mount::tmpfs(&rig.folder, "8M")) else {
        return skip("", "needs loop devices and a mount namespace");
    };
    Target::start(serve_with_mock_sysfs(&rig, "own", &b, "--json")).stop();
    let target = Target::start(serve_with_mock_sysfs(&rig, "tmpfs", &a, "--json"));
    rig.portal = target.portal();
    reserve(&rig);
    target.stop();
    drop(mount);
    Target::start(serve_with_mock_sysfs(&rig, "own", &b, "--json")).stop();
    let error = run(&mut serve_with_mock_sysfs(&rig, "tmpfs", &a, "--check"), TIMEOUT).expect_failure();
    assert!(error.contains("is not mounted"), "{error}");
}
