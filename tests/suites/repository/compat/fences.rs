//! Fences of images that were renamed, converted or restored, and of NBD exports.

use std::fs;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use lunkeep_tests::foreign;
use lunkeep_tests::process::{self, Daemon, TIMEOUT};
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;

use super::fixture;
use super::relocate::relocate;
use super::tools::{self, IQN, TODAY, pattern, run, serve};

const HOLDER: u16 = 1;
const FENCED: u16 = 2;
const RESERVATION_CONFLICT: u8 = 0x18;
const PATTERN_LBA: u32 = 2048;

fn session(portal: SocketAddr, lun: u8, isid: u16) -> Peer {
    let mut peer = Peer::login(portal, IQN, isid);
    assert!(peer.is_ready(lun));
    // If the fixture's server was killed, the writer of the pattern must attach again.
    peer.attach(lun);
    peer
}

/// Writes a pattern, and lets [`HOLDER`] preempt [`FENCED`] under Write Exclusive, Registrants Only.
pub(super) fn fence(portal: SocketAddr, lun: u8) {
    let out = |isid, action, key: u64, action_key: u64| {
        let list = [key, action_key, 0].map(u64::to_be_bytes).concat();
        let answer =
            session(portal, lun, isid).command_out(lun, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], &list);
        assert_eq!(answer.status, 0, "{answer:?}");
    };
    assert_eq!(session(portal, lun, FENCED).write_blocks(lun, PATTERN_LBA, &pattern(1), 512).status, 0);
    out(HOLDER, 0, 0, 0xa);
    out(FENCED, 0, 0, 0xb);
    out(FENCED, 1, 0xb, 0);
    out(HOLDER, 5, 0xa, 0xb);
}

/// Checks the data and the reservation that [`fence`] has left.
#[track_caller]
pub(super) fn assert_fenced(portal: SocketAddr, lun: u8) {
    let write = |isid| session(portal, lun, isid).write_blocks(lun, 0, &[0; 512], 512).status;
    assert_eq!(write(FENCED), RESERVATION_CONFLICT);
    assert_eq!(write(HOLDER), 0);
    assert!(session(portal, lun, HOLDER).read_blocks(lun, PATTERN_LBA, 8, 512).data == pattern(1));
}

fn serve_and_fence(programs: Programs, folder: &Folder, flags: &str) {
    let target = serve(programs, folder, flags);
    fence(target.portal(), 0);
    target.stop();
}

/// Starts twice, so that the second start reads whatever the first one has converted.
#[track_caller]
fn assert_served_fenced(folder: &Folder, flags: &str) {
    for _ in 0..2 {
        let target = serve(TODAY, folder, flags);
        assert_fenced(target.portal(), 0);
        target.stop();
    }
}

#[track_caller]
fn assert_refused(folder: &Folder, flags: &str) {
    for check in ["--check", ""] {
        let outcome = run(TODAY.target, folder, &format!("serve {check} --listen 127.0.0.1:0 {flags}"));
        assert_eq!(outcome.code(), Some(1), "{outcome}");
    }
}

#[test]
#[ignore = "system tier"]
fn renamed_image_is_refused_until_it_has_its_state() {
    if !tools::has_attributes() {
        return;
    }
    let archives = fixture::archives("fenced-renamed", |programs, folder| {
        serve_and_fence(programs, folder, "--disk old.img,size=8M,naa=60014050123456789abcdef012345678");
        fs::rename(folder.file("old.img"), folder.file("disk.img")).unwrap();
    });
    for archive in archives {
        let folder = archive.unpack();
        relocate(&folder, &[], Some(&folder.file("disk.img")));
        assert_refused(&folder, "--disk disk.img");
        run(TODAY.target, &folder, "image state move old.img.lunkeep disk.img").expect_success();
        assert_served_fenced(&folder, "--disk disk.img");
    }
}

#[test]
#[ignore = "system tier"]
fn mark_of_an_image_is_accepted_and_can_be_removed() {
    if !tools::has_attributes() {
        return;
    }
    let archives = fixture::archives("lun-attribute", |programs, folder| {
        let target = serve(programs, folder, "--disk disk.raw,size=1M");
        let keys = [0, 2, 0].map(u64::to_be_bytes).concat();
        assert_eq!(target.login(1).command_out(0, &[0x5f, 6, 0, 0, 0, 0, 0, 0, 24, 0], &keys).status, 0);
        target.stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, "--disk disk.raw");
        let keys = target.login(1).command_in(0, &[0x5e, 0, 0, 0, 0, 0, 0, 0, 255, 0], 255).data;
        assert_eq!(keys[8..], 2_u64.to_be_bytes());
        target.stop();

        let folder = archive.unpack();
        let marks = || tools::attributes(&folder.file("disk.raw"), "user.lunkeep.lun").len();
        assert_eq!(marks(), 1);
        run(TODAY.target, &folder, "image forget --name disk.raw").expect_success();
        assert_eq!(marks(), 0);
    }
}

fn transfer(programs: Programs, folder: &Folder) {
    serve_and_fence(programs, folder, "--disk old.raw,size=8M");
    run(programs.target, folder, "image convert old.raw new.raw").expect_success();
    run(programs.target, folder, "image state move old.raw.lunkeep new.raw").expect_success();
}

#[test]
fn transferred_state_fences_its_new_image() {
    for archive in fixture::archives("fenced-transferred", transfer) {
        let folder = archive.unpack();
        relocate(&folder, &[], Some(&folder.file("new.raw")));
        assert_served_fenced(&folder, "--disk new.raw");
    }
}

#[test]
fn old_image_gets_a_copy_of_transferred_state() {
    for archive in fixture::archives("state-transferred", transfer) {
        let folder = archive.unpack();
        relocate(&folder, &[], Some(&folder.file("new.raw")));
        let identity = tools::read_json(&folder.file("new.raw.lunkeep/identity.json"));
        serve(TODAY, &folder, "--disk old.raw --state state").stop();
        assert_eq!(tools::read_json(&folder.file("old.raw.lunkeep/identity.json"))["naa"], identity["naa"]);
        assert_eq!(tools::read_json(&folder.file("new.raw.lunkeep/identity.json")), identity);
        serve(TODAY, &folder, "--disk new.raw").stop();
    }
}

#[test]
fn copy_remembers_its_original() {
    let archives = fixture::archives("state-copied", |programs, folder| {
        serve_and_fence(programs, folder, "--disk old.raw,size=2M");
        run("cp", folder, "old.raw copy.raw").expect_success();
        run("cp", folder, "-r old.raw.lunkeep copy.raw.lunkeep").expect_success();
        serve(programs, folder, "--disk copy.raw").stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        let record = folder.file("copy.raw.lunkeep/original");
        let place = folder.path().canonicalize().unwrap();
        let original = fs::read_to_string(&record).unwrap();
        fs::write(record, original.replace(&fixture::origin(&folder), place.to_str().unwrap())).unwrap();
        assert_served_fenced(&folder, "--disk copy.raw");
        let _original = serve(TODAY, &folder, "--disk old.raw");
        assert_refused(&folder, "--disk copy.raw");
    }
}

#[test]
fn restored_lun_rejects_writes_and_excludes_its_original() {
    let archives = fixture::archives("fenced-restored", |programs, folder| {
        let target = serve(programs, folder, "--disk disk.vhdx,size=8M");
        fence(target.portal(), 0);
        run(programs.target, folder, "backup create dir --image disk.vhdx").expect_success();
        target.stop();
        run(programs.target, folder, "backup restore dir --to new --listen 127.0.0.1:0").expect_success();
        fs::remove_dir_all(folder.file("dir")).unwrap();
    });
    for archive in archives {
        let folder = archive.unpack();
        relocate(&folder, &[], None);
        let runtime = folder.name("runtime");
        let variables = [("LUNKEEP_RUNTIME_DIR", &*runtime)];
        let restored = Target::configured(TODAY, &folder.file("new/lab.toml"), &variables);
        let mut peer = Peer::login(restored.portal(), IQN, FENCED);
        // This clears the unit attentions, so that only the lost reservations can fail the write.
        peer.is_ready(0);
        assert_ne!(peer.write_blocks(0, 0, &[0; 512], 512).status, 0);
        let mut original =
            tools::command(TODAY.target, &folder, "serve --listen 127.0.0.1:0 --disk disk.vhdx");
        let original = process::run(original.envs(variables), TIMEOUT);
        assert_eq!(original.code(), Some(1), "{original}");
        drop(peer);
        restored.stop();
        assert_served_fenced(&folder, "--disk disk.vhdx");
    }
}

#[test]
#[ignore = "system tier"]
fn nbd_export_keeps_its_fence() {
    const FLAGS: &str = "--state state --disk nbd+unix:///?socket=nbd.sock";
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let export = |folder: &Folder| {
        let mut command = foreign::command("nbdkit");
        command.args(["-f", "-U", "nbd.sock", "-P", "nbdkit.pid", "file", "disk.img"]);
        let daemon = Daemon::start(command.current_dir(folder.path()));
        wait_until(|| fs::remove_file(folder.file("nbdkit.pid")).is_ok());
        daemon
    };
    let archives = fixture::archives("fenced-nbd", |programs, folder| {
        run(programs.target, folder, "image create disk.img --size 8M").expect_success();
        let _export = export(folder);
        serve_and_fence(programs, folder, FLAGS);
    });
    for archive in archives {
        let folder = archive.unpack();
        let _export = export(&folder);
        assert_served_fenced(&folder, FLAGS);
    }
}

#[track_caller]
pub(super) fn wait_until(condition: impl Fn() -> bool) {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < end, "timed out");
        sleep(Duration::from_millis(10));
    }
}
