//! A disk that cannot point to its state must keep its fence when `--state` changes, is unmounted or is
//! restored.

use std::fs;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Target;

use super::front_end::{Loop, advice, is_fenced, node, reserve};
use super::rig::Rig;
use super::switching::{
    NAAS, STATES, assert_needs_state_move, configure, refusal, replace_lost, serving, start_tgtd,
};

/// Configures a loop device on the file `disk`.
pub(super) fn configured(state: &str) -> Option<(Rig, Loop)> {
    let rig = Rig::new();
    let Some(device) = Loop::attach(&rig.disk("disk")) else {
        skip("", "cannot attach loop devices");
        return None;
    };
    configure(&rig, state, &device.0, NAAS[0]);
    Some((rig, device))
}

/// Returns the file that the error advises to delete.
#[track_caller]
fn assert_refused(rig: &Rig, reason: &str) -> String {
    let [_, error] = ["--check", "--json"].map(|flag| {
        let error = refusal(rig, &["serve", flag, "lab.toml"]);
        assert!(error.contains(reason), "{error}");
        error
    });
    error.split_whitespace().last().unwrap().into()
}

fn clear(rig: &Rig) {
    let mut keys = [0; 24];
    keys[7] = 0xa;
    assert_eq!(node(rig, "a").command_out(1, &[0x5f, 3, 0, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
}

#[test]
fn fence_is_found_from_another_state_directory() {
    for as_file in [false, true] {
        let Some((mut rig, device)) = configured(STATES[1]) else { return };
        serving(&mut rig, reserve);
        let (state, path) = if as_file { ("", "disk") } else { ("state = 'other'", &*device.0) };
        configure(&rig, state, path, NAAS[1]);
        assert_needs_state_move(&mut rig);
    }
}

#[test]
fn state_that_was_moved_to_a_device_is_found_before_its_first_start() {
    let Some((mut rig, device)) = configured("") else { return };
    rig.disk("old");
    configure(&rig, "", "old", NAAS[1]);
    serving(&mut rig, reserve);
    rig.run_suggested(&format!("lunkeep-target image state move old.lunkeep {} --state other", device.0));
    configure(&rig, STATES[1], &device.0, NAAS[0]);
    assert_needs_state_move(&mut rig);
}

#[test]
fn tgtd_finds_a_fence_made_by_serve() {
    let Some((mut rig, device)) = configured(STATES[1]) else { return };
    serving(&mut rig, reserve);
    start_tgtd(&mut rig);
    let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
    rig.refused(&add, &format!("{}: its blocks", device.0));
    rig.run_suggested(&advice(&rig, &add).command);
    rig.ok(&add);
    assert!(is_fenced(&rig));
}

#[test]
fn older_copy_of_the_state_is_refused() {
    // `state` is also the directory of `tgtd`.
    let Some((mut rig, device)) = configured("state = 'state'") else { return };
    serving(&mut rig, |_| ());
    rig.run_suggested("cp -a state/luns saved");
    serving(&mut rig, reserve);
    rig.run_suggested("rm -r state/luns && mv saved state/luns");
    start_tgtd(&mut rig);
    rig.refused(&format!("-m lu -o new -t 1 -l 1 -b {}", device.0), "older copy");
    rig.kill();
    assert_refused(&rig, "older copy");
    rig.run_suggested("lunkeep-target image state move state/luns/* disk 2>&1 | grep 'older copy'");
    configure(&rig, STATES[1], &device.0, NAAS[0]);
    fs::remove_file(assert_refused(&rig, "older copy")).unwrap();
    assert!(!serving(&mut rig, is_fenced));
}

/// Node a registers four keys in turn, which advances the record's sequence number further than [`reserve`]
/// does. It takes no reservation.
fn register_repeatedly(rig: &Rig) {
    let (mut peer, mut keys) = (node(rig, "a"), [0; 24]);
    for key in 1..=4 {
        keys[15] = key;
        assert_eq!(peer.command_out(1, &[0x5f, 6, 0, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
    }
}

#[test]
fn older_copy_is_refused_after_changes_on_another_host() {
    let Some((mut rig, _device)) = configured(STATES[1]) else { return };
    serving(&mut rig, |_| ());
    rig.run_suggested("cp -a lab.state saved");
    serving(&mut rig, reserve);
    let on_another_host = |rig: &mut Rig| {
        rig.run_suggested("mv state first-host");
        serving(rig, register_repeatedly);
        rig.run_suggested("rm -r state && mv first-host state");
    };
    on_another_host(&mut rig);
    rig.run_suggested("lunkeep-target serve --check lab.toml && rm -r lab.state && mv saved lab.state");
    on_another_host(&mut rig);
    assert_refused(&rig, "older copy");
}

#[test]
fn tgtd_refuses_an_older_copy_after_changes_through_a_read_only_lun() {
    let Some((mut rig, device)) = configured("") else { return };
    let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
    start_tgtd(&mut rig);
    rig.ok(&add);
    rig.run_suggested("cp -a state/luns saved");
    reserve(&rig);
    start_tgtd(&mut rig);
    rig.run_suggested("rm -r state/luns && mv saved state/luns");
    rig.ok(&format!("{add} --params readonly=1"));
    register_repeatedly(&rig);
    start_tgtd(&mut rig);
    rig.refused(&add, "older copy");
}

#[test]
fn either_of_two_states_can_be_chosen_in_one_step() {
    for keeps_own in [true, false] {
        let Some((mut rig, device)) = configured(STATES[1]) else { return };
        serving(&mut rig, reserve);
        rig.run_suggested("mv lab.state moved");
        serving(&mut rig, register_repeatedly);
        configure(&rig, "state = 'moved'", &device.0, NAAS[0]);
        let record = assert_refused(&rig, "Both that state and its own");
        rig.run_suggested(&match keeps_own {
            true => format!("rm {record}"),
            false => format!("lunkeep-target image state move lab.state/luns/* {} --state moved", device.0),
        });
        assert_eq!(serving(&mut rig, is_fenced), keeps_own);
    }
}

#[test]
fn damaged_index_is_an_error() {
    let Some((mut rig, device)) = configured(STATES[1]) else { return };
    serving(&mut rig, reserve);
    configure(&rig, "state = 'other'", &device.0, NAAS[0]);
    rig.run_suggested("mv state saved && cp -rL saved state");
    assert_refused(&rig, "not a symbolic link");
    assert_refused(&rig, "LUNKEEP_TGTD_STATE");
}

#[track_caller]
fn assert_index_is_required(rig: &Rig, reason: &str) {
    assert_refused(rig, reason);
    let error = refusal(rig, &["tgtd", "-f", "--iscsi", "portal=127.0.0.1:0"]);
    assert!(error.contains(reason), "{error}");
    rig.run_suggested(&format!(
        "lunkeep-target image state move lab.state/luns/* disk 2>&1 | grep '{reason}'"
    ));
    rig.run_suggested("LUNKEEP_TGTD_STATE=another lunkeep-target serve --check lab.toml");
    rig.disk("file.raw");
    rig.run_suggested("lunkeep-target serve --check --listen 127.0.0.1:0 --disk file.raw");
}

#[test]
fn unmounted_index_is_an_error_whatever_its_mount_point_holds() {
    let Some((mut rig, _device)) = configured(STATES[1]) else { return };
    serving(&mut rig, reserve);
    rig.run_suggested(r#"echo "LABEL=a $(pwd -P)/state ext4 nofail 0 2" > fstab"#);
    for step in ["", "rm -r state/*", "rmdir state"] {
        rig.run_suggested(step);
        assert_index_is_required(&rig, "is not mounted");
    }
    rig.run_suggested("ln -s state link && sed -i 's,/state ,/link ,' fstab");
    assert_index_is_required(&rig, "is not mounted");
    rig.run_suggested("rm fstab && ln -s home/index state");
    assert_index_is_required(&rig, "broken symbolic link");
}

#[test]
fn state_of_an_ordinary_image_can_be_moved_without_the_index() {
    let mut rig = Rig::new();
    rig.disk("disk");
    configure(&rig, "", "disk", NAAS[0]);
    serving(&mut rig, reserve);
    rig.run_suggested("mv disk renamed && ln -s unmounted/index state");
    configure(&rig, "", "renamed", NAAS[0]);
    assert_needs_state_move(&mut rig);
}

#[test]
fn mount_of_the_index_is_remembered() {
    for is_tgtd in [false, true] {
        let Some((mut rig, _device)) = configured(STATES[1]) else { return };
        let Some(mount) = Mount::tmpfs(&rig.folder, "8M") else { return };
        let [serve, tgtd, mut check] =
            ["serve --json lab.toml", "tgtd", "serve --check lab.toml"].map(|line| {
                let mut command = rig.command(programs!().target);
                command.env("LUNKEEP_RUNTIME_DIR", rig.folder.file("run"));
                command.env("LUNKEEP_TGTD_STATE", "tmpfs/index").args(line.split(' '));
                command
            });
        if is_tgtd {
            rig.start_with(tgtd);
            rig.kill();
        } else {
            Target::start(serve).stop();
        }
        drop(mount);
        let error = run(&mut check, TIMEOUT).expect_failure();
        assert!(error.contains("tmpfs is not mounted"), "{error}");
    }
}

#[test]
fn index_cannot_be_unmounted_while_it_is_used() {
    let Some((mut rig, _device)) = configured(STATES[1]) else { return };
    let Some(_mount) = Mount::tmpfs(&rig.folder, "8M") else { return };
    let assert_busy = |rig: &Rig| rig.run_suggested("LC_ALL=C umount tmpfs 2>&1 | grep busy");
    rig.run_suggested("ln -s tmpfs state");
    serving(&mut rig, assert_busy);
    rig.start();
    assert_busy(&rig);
    rig.kill();
}

#[test]
fn index_is_not_created_below_a_lost_mount() {
    let Some((mut rig, _device)) = configured(STATES[1]) else { return };
    serving(&mut rig, |rig| {
        rig.run_suggested(r#"echo "LABEL=a $(pwd -P)/state ext4" > fstab"#);
        reserve(rig);
        assert!(is_fenced(rig));
    });
    assert!(!rig.folder.file("state").exists());
}

#[test]
fn tgtd_adds_no_lun_while_its_directory_is_moved() {
    let Some((mut rig, device)) = configured("") else { return };
    rig.start();
    rig.serve(&device.0);
    reserve(&rig);
    rig.run_suggested("mv state moved");
    rig.ok("-m lu -o delete -t 1 -l 1");
    let add = format!("-m lu -o new -t 1 -l 1 -b {}", device.0);
    (0..2).for_each(|_| rig.refused(&add, "was moved"));
    rig.run_suggested("mv -T moved state");
    rig.ok(&add);
    assert!(is_fenced(&rig));
}

#[test]
fn missing_state_option_is_reported_before_the_fence() {
    let Some((mut rig, device)) = configured(STATES[1]) else { return };
    serving(&mut rig, reserve);
    configure(&rig, "", &device.0, NAAS[0]);
    let error = refusal(&rig, &["serve", "lab.toml"]);
    assert!(error.contains("--state") && !error.contains("state move"), "{error}");
}

#[test]
fn replacement_of_a_lost_record_is_not_outdated() {
    let Some((mut rig, _device)) = configured(STATES[1]) else { return };
    serving(&mut rig, |rig| [reserve, clear, reserve].map(|step| step(rig)));
    rig.run_suggested("cd lab.state/luns/* && rm revisions && echo > reservations.json");
    serving(&mut rig, |rig| replace_lost(rig, "a"));
    assert!(serving(&mut rig, is_fenced));
}

#[track_caller]
fn assert_refused_below_mount(rig: &Rig, point: &str) {
    let script = format!("mount -t tmpfs none {point} && exec \"$0\" serve --check lab.toml");
    let hidden =
        run(rig.command("unshare").args(["--mount", "sh", "-c", &script, programs!().target]), TIMEOUT);
    assert!(hidden.code() == Some(1) && hidden.stderr.contains("another file system"), "{hidden}");
}

#[test]
fn other_file_system_at_the_mount_point_is_refused() {
    let Some((mut rig, device)) = configured("") else { return };
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    configure(&rig, &format!("state = '{}'", mount.name("state")), &device.0, NAAS[0]);
    serving(&mut rig, reserve);
    assert_refused_below_mount(&rig, mount.path());
}

#[test]
fn replaced_image_in_an_unwritable_directory_keeps_its_fence() {
    let mut rig = Rig::new();
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    let in_mount = |rig: &Rig, line| rig.run_suggested(&format!("cd {} && {line}", mount.path()));
    in_mount(&rig, "truncate -s 8M disk && chattr +i .");
    configure(&rig, STATES[1], &mount.name("disk"), NAAS[0]);
    serving(&mut rig, reserve);
    in_mount(&rig, "chattr -i . && cp disk new && mv new disk && chattr +i .");
    configure(&rig, "state = 'other'", &mount.name("disk"), NAAS[0]);
    assert_needs_state_move(&mut rig);
}

#[test]
fn index_finds_the_fence_of_a_deleted_backing_name() {
    let mut rig = Rig::new();
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    let in_mount = |rig: &Rig, line| rig.run_suggested(&format!("cd {} && {line}", mount.path()));
    in_mount(&rig, "truncate -s 8M disk && chattr +i .");
    configure(&rig, STATES[1], &mount.name("disk"), NAAS[0]);
    serving(&mut rig, reserve);
    let device = Loop::attach(mount.name("disk").as_ref()).unwrap();
    in_mount(&rig, "chattr -i . && ln disk link && rm disk");
    configure(&rig, "state = 'other'", &device.0, NAAS[1]);
    assert_needs_state_move(&mut rig);
}

#[test]
fn frozen_index_stops_neither_a_fence_nor_the_removal_of_its_lun() {
    let Some((mut rig, _device)) = configured("state = 'lab.state'\ncontrol = 'sock'") else { return };
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    rig.run_suggested(&format!("ln -s {} state", mount.path()));
    serving(&mut rig, |rig| {
        let _frozen = mount.freeze();
        reserve(rig);
        assert!(is_fenced(rig));
        rig.run_suggested("lunkeep-target ctl --socket sock lun remove 1");
    });
    assert!(serving(&mut rig, is_fenced));
}

#[test]
fn reopen_with_a_frozen_index_keeps_the_fence() {
    let Some((mut rig, _device)) = configured("state = 'lab.state'\ncontrol = 'sock'") else { return };
    let Some(mount) = Mount::ext4(&rig.folder, &rig.folder.name("fs")) else { return };
    rig.run_suggested(&format!("ln -s {} state", mount.path()));
    serving(&mut rig, |rig| {
        rig.run_suggested("cp -a lab.state older");
        let _frozen = mount.freeze();
        reserve(rig);
        rig.run_suggested("lunkeep-target ctl --socket sock lun reopen 1 --force");
        assert!(is_fenced(rig));
    });
    rig.run_suggested("rm -r lab.state && mv older lab.state");
    assert_refused(&rig, "older copy");
}

#[test]
fn reopen_is_refused_while_state_is_unmounted() {
    let Some((mut rig, device)) = configured("state = 'tmpfs/state'\ncontrol = 'sock'") else { return };
    let Some(mount) = Mount::tmpfs(&rig.folder, "8M") else { return };
    serving(&mut rig, |rig| {
        reserve(rig);
        drop(mount);
        let error = refusal(rig, &["ctl", "--socket", "sock", "lun", "reopen", "1", "--force"]);
        assert!(error.contains("is not mounted"), "{error}");
    });
    configure(&rig, "state = 'other'", &device.0, NAAS[0]);
    assert_refused(&rig, "is not mounted");
}

#[test]
fn unmounted_state_is_refused() {
    let Some((mut rig, _device)) = configured("state = 'tmpfs/state'") else { return };
    let Some(mount) = Mount::tmpfs(&rig.folder, "8M") else { return };
    serving(&mut rig, reserve);
    drop(mount);
    fs::remove_file(assert_refused(&rig, "is not mounted")).unwrap();
    assert!(!serving(&mut rig, is_fenced));

    serving(&mut rig, reserve);
    assert_refused_below_mount(&rig, "tmpfs");
    assert!(serving(&mut rig, is_fenced));
}

#[test]
fn state_is_not_created_below_an_unmounted_fstab_entry() {
    let Some((rig, device)) = configured("") else { return };
    rig.run_suggested(r#"mkdir volume && echo "LABEL=a $(pwd -P)/volume ext4 nofail 0 2" > fstab"#);
    let _server = std::os::unix::net::UnixListener::bind(rig.folder.file("nbd")).unwrap();
    let raw = format!("{},format=raw", device.0);
    for disk in [&*raw, &format!("{raw},ro"), "nbd+unix:///?socket=nbd"] {
        let mut check = rig.command(programs!().target);
        check.args([
            "serve",
            "--check",
            "--listen",
            "127.0.0.1:0",
            "--state",
            "volume/state",
            "--disk",
            disk,
        ]);
        let error = run(&mut check, TIMEOUT).expect_failure();
        rig.run_suggested(error.split('`').find(|part| part.starts_with("mkdir")).expect(&error));
        run(&mut check, TIMEOUT).expect_success();
        rig.run_suggested("rm -r volume");
    }
}

#[test]
fn deleted_or_cleared_state_leaves_no_entry() {
    let Some((mut rig, _device)) = configured(STATES[1]) else { return };
    let entries = |rig: &Rig| {
        ["state/serve/index", "state/serve/luns", "state/registered"]
            .map(|it| rig.folder.file(it).read_dir().unwrap().count())
    };
    serving(&mut rig, reserve);
    assert_eq!(entries(&rig), [1; 3]);
    rig.run_suggested("rm -r lab.state");
    assert!(!serving(&mut rig, is_fenced));
    assert_eq!(entries(&rig), [0; 3]);
    serving(&mut rig, |rig| [reserve, clear].map(|step| step(rig)));
    assert_eq!(entries(&rig), [0; 3]);
}

#[test]
fn fencing_works_without_a_writable_index() {
    let Some((mut rig, _device)) = configured(STATES[1]) else { return };
    rig.folder.write("state", "not a directory");
    serving(&mut rig, reserve);
    assert!(serving(&mut rig, is_fenced));
}
