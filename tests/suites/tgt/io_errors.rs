//! Opens a fenced disk with each lookup or read failing in turn. The disk must be refused, or served with
//! its fence. `--full` tries every fault.

use lunkeep_tests::inject::{Features, Tracer};
use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::{foreign, programs, report, traced_folder};

use super::device_state::configured;
use super::front_end::{fill, is_fenced, node, reserve};
use super::rig::Rig;
use super::switching::{NAAS, STATES, configure, serving, start_tgtd};

const OTHER: &str = "state = 'other'";

/// Tries to serve the disk under the tracer. Returns whether the fenced node could then write.
type Attempt = fn(&mut Rig, &Tracer<'_>) -> bool;

fn serve(rig: &mut Rig, tracer: &Tracer<'_>) -> bool {
    let mut command = tracer.wrap(rig.command(programs!().target).args(["serve", "--json", "lab.toml"]));
    let mut daemon = Daemon::start(&mut command);
    let Some(ready) = daemon.find_output(TIMEOUT, |lines| lines.first().cloned()) else {
        assert!(daemon.wait(TIMEOUT).is_some(), "{daemon}");
        return false;
    };
    rig.portal = ready.split('"').find_map(|word| word.parse().ok()).expect(&ready);
    can_write(rig)
}

/// Adds `volume` to a running `tgtd`.
fn add(rig: &mut Rig, tracer: &Tracer<'_>) -> bool {
    tracer.attach(rig.daemon_id(), || rig.adm("-m lu -o new -t 1 -l 1 -b volume"));
    let can_write = can_write(rig);
    rig.adm("-m lu -o delete -t 1 -l 1");
    can_write
}

fn can_write(rig: &Rig) -> bool {
    node(rig, "b").write_blocks(1, 9, &[0; 512], 512).status == 0
}

/// `prepare` gets a rig in which `volume` is a link to a loop device on the file `disk`. The attempts share
/// the rig, so a failed one must not damage the index either.
fn assert_fence_holds<T>(attempt: Attempt, prepare: impl FnOnce(&mut Rig) -> Option<T>) {
    let Some((mut rig, device)) = configured("").filter(|_| traced_folder::available()) else { return };
    fill(&rig.folder.file("disk"));
    rig.run_suggested(&format!("ln -s {} volume", device.0));
    configure(&rig, STATES[1], "volume", NAAS[0]);
    let Some(_guard) = prepare(&mut rig) else { return };
    let mut tracer = Tracer { trace: rig.folder.file("trace"), features: Features::All, fault: None };
    // The first attempt may make other calls than later ones.
    assert!(!attempt(&mut rig, &tracer) && !attempt(&mut rig, &tracer));
    let mut faults = tracer.faults("/".as_ref());
    faults.retain(|fault| !fault.persistent && !fault.changes_files());
    faults.extend(tracer.damaged_paths(rig.folder.path()));
    let mut fired = false;
    for fault in faults.iter().filter(|fault| report::full() || fault.lists_directory()) {
        tracer.fault = Some(fault);
        assert!(!attempt(&mut rig, &tracer), "{fault:?}\n{}", tracer.text());
        fired |= tracer.fired();
    }
    assert!(fired || !report::full());
}

/// Fences a node on `volume` with `serve`, runs `script`, and configures `path` with `state`.
fn after_serve(attempt: Attempt, script: &str, state: &str, path: &str) {
    assert_fence_holds(attempt, |rig| {
        serving(rig, |_| ());
        rig.run_suggested("cp -a lab.state saved");
        serving(rig, reserve);
        rig.run_suggested(script);
        configure(rig, state, path, NAAS[1]);
        start_tgtd(rig);
        Some(())
    });
}

/// Fences a node on `path` with `tgtd`, and runs `script`.
fn after_tgtd(attempt: Attempt, path: &str, script: &str) {
    assert_fence_holds(attempt, |rig| {
        rig.start();
        rig.serve(path);
        rig.run_suggested("cp -a state saved");
        reserve(rig);
        assert!(is_fenced(rig));
        start_tgtd(rig);
        rig.run_suggested(script);
        configure(rig, STATES[1], "volume", NAAS[1]);
        Some(())
    });
}

#[test]
fn device_with_another_state_directory() {
    after_serve(serve, "", OTHER, "volume");
}

#[test]
fn device_with_older_state() {
    after_serve(serve, "rm -r lab.state; mv saved lab.state", STATES[1], "volume");
}

#[test]
fn device_under_another_name() {
    after_serve(serve, "rm -r state lab.state/index; cp -P volume alias", STATES[1], "alias");
}

#[test]
fn renamed_device_without_the_index_of_disks() {
    after_serve(serve, "rm -r state; mv volume alias", STATES[1], "alias");
}

#[test]
fn file_of_a_fenced_loop_device() {
    after_serve(serve, "", "", "disk");
}

#[test]
fn copy_with_the_same_designator() {
    assert_fence_holds(serve, |rig| {
        configure(rig, STATES[1], "disk", NAAS[0]);
        serving(rig, reserve);
        rig.run_suggested("cp disk copy");
        configure(rig, "", "copy", NAAS[0]);
        Some(())
    });
}

#[test]
fn renamed_file_without_its_attribute() {
    assert_fence_holds(serve, |rig| {
        configure(rig, "", "disk", NAAS[0]);
        serving(rig, reserve);
        rustix::fs::removexattr(rig.folder.file("disk"), "user.lunkeep.lun").unwrap();
        rig.run_suggested("mv disk renamed");
        configure(rig, "", "renamed", NAAS[1]);
        Some(())
    });
}

/// Fences a node on the file `disk`, runs `script`, and configures `path`.
fn after_change_of_file(script: &str, path: &str) {
    assert_fence_holds(serve, |rig| {
        configure(rig, "", "disk", NAAS[0]);
        serving(rig, reserve);
        rig.run_suggested(script);
        configure(rig, "", path, NAAS[1]);
        Some(())
    });
}

#[test]
fn file_moved_by_copying() {
    after_change_of_file("mkdir new && cp -a disk new && rm disk", "new/disk");
}

#[test]
fn links_to_a_copy() {
    after_change_of_file("cp disk copy && ln -sf copy disk && ln -s disk alias", "alias");
}

#[test]
fn swapped_files_without_attributes() {
    assert_fence_holds(serve, |rig| {
        rig.disk("other");
        configure(rig, "", "disk", NAAS[0]);
        serving(rig, reserve);
        configure(rig, "", "other", NAAS[1]);
        serving(rig, |_| ());
        rustix::fs::removexattr(rig.folder.file("disk"), "user.lunkeep.lun").unwrap();
        rig.run_suggested("mv disk new && mv other disk && mv new other");
        Some(())
    });
}

/// Creates `images/a.vhdx` with the LUN option `option`, moves it away, and runs `script`.
fn after_loss_of_image(state: &str, option: &str, script: &str) {
    assert_fence_holds(serve, |rig| {
        configure(rig, state, "images/a.vhdx", NAAS[0]);
        rig.run_suggested(&format!(r#"mkdir images && sed -i "s/naa = '.*'/{option}/" lab.toml"#));
        rig.run_suggested("lunkeep-target image create golden.vhdx --size 8M");
        serving(rig, reserve);
        rig.run_suggested(&format!("mv images moved && mkdir images; {script}"));
        Some(())
    });
}

#[test]
fn missing_image_with_state() {
    after_loss_of_image(STATES[1], "size = '8M'", "");
}

#[test]
fn unmounted_image() {
    after_loss_of_image("", "size = '8M'", r#"echo "LABEL=a $(pwd -P)/images ext4" > fstab"#);
}

#[test]
fn moved_clone() {
    after_loss_of_image("", "from = 'golden.vhdx'", "");
}

#[test]
fn loop_device_of_a_renamed_file() {
    after_tgtd(serve, "disk", "rm -r state; mv disk renamed");
}

#[test]
fn device_fenced_by_tgtd() {
    after_tgtd(serve, "volume", "");
}

#[test]
fn unmounted_state() {
    assert_fence_holds(serve, |rig| {
        let _mount = Mount::tmpfs(&rig.folder, "8M")?;
        configure(rig, "state = 'tmpfs/state'", "volume", NAAS[0]);
        serving(rig, reserve);
        Some(())
    });
}

#[test]
fn unmounted_state_of_an_nbd_export() {
    assert_fence_holds(serve, |rig| {
        let _mount = Mount::tmpfs(&rig.folder, "8M").filter(|_| foreign::available(&["nbdkit"]))?;
        let socket = rig.folder.name("nbd");
        let server =
            Daemon::start(rig.command("nbdkit").args(["-f", "-U", &socket, "-P", "pid", "memory", "8M"]));
        rig.run_suggested("mkdir -m 700 runtime; for _ in $(seq 200); do [ -e pid ] || sleep 0.1; done");
        configure(rig, "state = 'tmpfs/state'", &format!("nbd+unix:///?socket={socket}"), NAAS[0]);
        rig.run_suggested(r#"sed -i "s/, format = 'raw'//" lab.toml"#);
        serving(rig, reserve);
        Some(server)
    });
}

#[test]
fn unmounted_index() {
    let script = r#"rm -r state/*; echo "LABEL=a $(pwd -P)/state ext4 nofail 0 2" > fstab"#;
    assert_fence_holds(serve, |rig| {
        serving(rig, reserve);
        rig.run_suggested(script);
        configure(rig, OTHER, "volume", NAAS[0]);
        Some(())
    });
}

#[test]
fn image_in_an_unwritable_directory() {
    assert_fence_holds(serve, |rig| {
        let mount = Mount::ext4(&rig.folder, &rig.folder.name("fs"))?;
        rig.run_suggested(&format!("cd {} && truncate -s 8M disk && chattr +i .", mount.path()));
        configure(rig, STATES[1], &mount.name("disk"), NAAS[0]);
        serving(rig, reserve);
        configure(rig, OTHER, &mount.name("disk"), NAAS[0]);
        Some(mount)
    });
}

#[test]
fn tgtd_with_a_device_fenced_by_serve() {
    after_serve(add, "", "", "");
}

#[test]
fn tgtd_with_its_own_device() {
    after_tgtd(add, "volume", "");
}

#[test]
fn tgtd_with_its_own_blank_file() {
    after_tgtd(add, "disk", "truncate -s 0 disk; truncate -s 16M disk; ln -sf disk volume");
}

#[test]
fn tgtd_with_older_state() {
    after_tgtd(add, "volume", "rm -r state/luns; mv saved/luns state");
}

#[test]
fn tgtd_with_deleted_state() {
    after_tgtd(add, "volume", "rm -r state/luns");
}

#[test]
fn tgtd_with_a_copy_under_the_same_lun_number() {
    after_tgtd(add, "disk", "rm volume; cp disk volume");
}
