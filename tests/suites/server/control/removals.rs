//! Removing LUNs and targets with I/O in flight, with reservations, or with an image that cannot be closed.

use std::time::Duration;

use lunkeep_tests::traced_folder;
use lunkeep_tests::wire::{INITIATOR, Peer, opcode, rw10};

use super::faults::{send, wait_for_tasks};
use super::*;

const ONE: &str = "iqn.2026-11.org.example:one";
const OTHER: &str = "iqn.2026-11.org.example:other";
const GOOD: u8 = 0;
const CONFLICT: u8 = 0x18;
const BLOCK: usize = 512;

/// Two targets, with a drain timeout of one second.
fn config(one: &str, other: &str) -> String {
    format!(
        "faults = true\nstate = \"state\"\n[limits]\ndrain_timeout = 1\n[[portal]]\nlisten = \"127.0.0.1:0\"\n\
         {one}[[target]]\nname = \"{OTHER}\"\nlun = [{other}]\n"
    )
}

fn target_one(lun: &str) -> String {
    format!("[[target]]\nname = \"{ONE}\"\nlun = [{lun}]\n")
}

fn login(target: &Target, name: &str, isid: u16) -> Peer {
    let mut peer = Peer::login(target.portal(), name, isid);
    assert!(peer.is_ready(0));
    peer
}

/// Starts a one-block write that an injected delay holds back.
fn begin_write(target: &Target, peer: &mut Peer, byte: u8) {
    PROGRAMS.ctl(target, &["fault", "delay", "600000", "--operation", "write", "--times", "1"]);
    send(peer, &rw10(0x2a, 0, 1), 0xa1, 512, &[byte; BLOCK]);
    wait_for_tasks(target, 1);
}

fn byte(peer: &mut Peer) -> u8 {
    let read = peer.read_blocks(0, 0, 1, 512);
    assert_eq!(read.status, GOOD, "{read:?}");
    read.data[0]
}

#[test]
fn stalled_removal_of_shared_lun_does_not_affect_other_target() {
    let folder = Folder::new();
    let shared = format!("{{ same_as = \"{ONE}/0\" }}");
    let text = config(&target_one("{ path = \"a.raw\", size = \"1M\" }"), &shared);
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
    let (mut leaving, mut staying) = (login(&target, ONE, 1), login(&target, OTHER, 2));
    begin_write(&target, &mut leaving, 7);
    let reason = PROGRAMS.ctl_refused(&target, &["lun", "remove", &format!("{ONE}/0"), "--force"]);
    assert!(reason.contains("has not completed"), "{reason}");
    // The logical unit has lost a target port. Clear the resulting unit attention.
    while !staying.is_ready(0) {}
    assert_eq!(byte(&mut staying), 0);
    PROGRAMS.ctl(&target, &["fault", "remove"]);
    assert_eq!(leaving.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    assert_eq!(byte(&mut staying), 7);
    drop((leaving, staying));
    target.stop();
}

#[test]
fn target_removed_with_write_in_flight_can_be_added_again() {
    let folder = Folder::new();
    let other = "{ path = \"b.raw\", size = \"1M\" }";
    let file = folder.write("lab.toml", config(&target_one("{ path = \"a.raw\", size = \"1M\" }"), other));
    let target = Target::configured(PROGRAMS, &file, &[]);
    let mut held = login(&target, ONE, 1);
    begin_write(&target, &mut held, 7);
    let reason = PROGRAMS.ctl_refused(&target, &["target", "remove", ONE, "--within", "0", "--force"]);
    assert!(reason.contains("1 sessions have not ended"), "{reason}");
    assert!(PROGRAMS.ctl_refused(&target, &["target", "remove", ONE]).contains("there is no target"));
    std::fs::write(&file, config("", other)).unwrap();
    PROGRAMS.ctl(&target, &["reload"]);

    PROGRAMS.ctl(&target, &["fault", "remove"]);
    target.wait_for_log("a.raw is closed");
    PROGRAMS.ctl(&target, &["target", "add", ONE, "--disk", &folder.name("a.raw")]);
    let mut back = login(&target, ONE, 2);
    assert_eq!(byte(&mut back), 0, "the delayed write reached the image");
    drop((held, back));
    target.stop();
}

#[test]
fn reload_that_revokes_access_fails_while_write_is_in_flight() {
    let folder = Folder::new();
    let text = |initiator: &str| {
        let lun = target_one("{ path = \"a.raw\", size = \"1M\" }");
        config(
            &format!("{lun}initiator = [{{ name = \"{initiator}\" }}]\n"),
            "{ path = \"b.raw\", size = \"1M\" }",
        )
    };
    let file = folder.write("lab.toml", text(INITIATOR));
    let target = Target::configured(PROGRAMS, &file, &[]);
    let mut held = login(&target, ONE, 1);
    begin_write(&target, &mut held, 7);
    std::fs::write(&file, text("iqn.2026-11.org.example:other")).unwrap();
    // Reload twice. Both reloads must report the session whose write is still in flight.
    for _ in 0..2 {
        let reason = PROGRAMS.ctl_refused(&target, &["reload"]);
        assert!(reason.contains(ONE) && reason.contains("1 sessions have not ended"), "{reason}");
    }
    PROGRAMS.ctl(&target, &["fault", "remove"]);
    drop(held);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn close_failure_does_not_affect_other_images() {
    if !traced_folder::available() {
        return;
    }
    let folder = Folder::new();
    let (broken, sound) = (folder.name("a.raw"), folder.name("b.vhd"));
    folder.write("a.raw", vec![0; 1 << 20]);
    let mut command = lunkeep_tests::foreign::command("strace");
    command.args(["-D", "-f", "-q", "-o", "/dev/null", "-P", &broken]);
    command.args(["-e", "trace=fdatasync,fsync", "-e", "inject=fdatasync,fsync:error=EIO", PROGRAMS.target]);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &broken]);
    command.args(["--disk", &format!("{sound},size=4M")]);
    let target = Target::start(command);
    let mut peer = login(&target, &target.iqn(), 1);
    assert!(peer.is_ready(1));
    for lun in [0, 1] {
        assert_eq!(peer.write_blocks(lun, 0, &[7; BLOCK], BLOCK).status, GOOD);
    }
    let reason =
        PROGRAMS.ctl_refused(&target, &["target", "remove", &target.iqn(), "--within", "0", "--force"]);
    assert!(reason.contains("a.raw") && !reason.contains("b.vhd"), "{reason}");
    let copy = folder.name("copy.raw");
    PROGRAMS.target(["image", "convert", &sound, &copy]).expect_success();
    assert_eq!(std::fs::read(&copy).unwrap()[..BLOCK], [7; BLOCK]);
    target.stop();
}

#[test]
fn non_aptpl_reservations_survive_lun_remove_and_add() {
    let folder = Folder::new();
    let text = |serial: &str| {
        format!(
            "state = \"state\"\n[reservations]\nforce_aptpl = false\n[[portal]]\nlisten = \"127.0.0.1:0\"\n{}",
            target_one(&format!("{{ path = \"a.raw\", size = \"1M\", serial = \"{serial}\" }}"))
        )
    };
    let file = folder.write("lab.toml", text("S-1"));
    let target = Target::configured(PROGRAMS, &file, &[]);
    let mut holder = login(&target, ONE, 1);
    assert_eq!([holder.reserve_out(0, 0, 0, 0xa, 0), holder.reserve_out(0, 1, 0xa, 0, 0)], [GOOD; 2]);
    let lun = format!("{ONE}/0");
    let disk = folder.name("a.raw");
    let changes: [&dyn Fn(); 3] = [
        &|| {
            std::fs::write(&file, text("S-2")).unwrap();
            PROGRAMS.ctl(&target, &["reload"]);
        },
        &|| {
            PROGRAMS.ctl(&target, &["lun", "remove", &lun]);
            PROGRAMS.ctl(&target, &["lun", "add", &disk]);
        },
        &|| {
            PROGRAMS.ctl(&target, &["target", "remove", ONE, "--within", "0", "--force"]);
            PROGRAMS.ctl(&target, &["target", "add", ONE, "--disk", &disk]);
        },
    ];
    for (isid, change) in (2..).zip(changes) {
        let mut stranger = login(&target, ONE, isid);
        assert_eq!(stranger.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, CONFLICT);
        change();
        let mut stranger = login(&target, ONE, isid + 10);
        assert_eq!(stranger.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, CONFLICT);
    }
    target.stop();
    let target = Target::configured(PROGRAMS, &file, &[]);
    let mut stranger = login(&target, ONE, 2);
    assert_eq!(stranger.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, GOOD);
    drop(stranger);
    target.stop();
}

/// A configuration without `force_aptpl`.
fn config_without_aptpl(luns: &str) -> String {
    config(&target_one(luns), "{ path = \"other.raw\", size = \"1M\" }")
        + "[reservations]\nforce_aptpl = false\n"
}

/// The state directory of an image.
fn state_dir(folder: &Folder, image: &str) -> std::path::PathBuf {
    folder.file(&format!("{image}.lunkeep"))
}

#[test]
fn reservation_made_during_target_removal_is_kept() {
    let folder = Folder::new();
    let text = config_without_aptpl("{ path = \"a.raw\", size = \"1M\" }");
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
    let mut late = login(&target, ONE, 1);
    std::thread::scope(|scope| {
        scope.spawn(|| PROGRAMS.ctl(&target, &["target", "remove", ONE, "--within", "60"]));
        late.exp_stat_sn = late.expect(opcode::ASYNC_MESSAGE).word_at(24).wrapping_add(1);
        assert_eq!([late.reserve_out(0, 0, 0, 0xa, 0), late.reserve_out(0, 1, 0xa, 0, 0)], [GOOD; 2]);
        late.logout();
    });
    PROGRAMS.ctl(&target, &["target", "add", ONE, "--disk", &folder.name("a.raw")]);
    let mut stranger = login(&target, ONE, 2);
    assert_eq!(stranger.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, CONFLICT);
    drop(stranger);
    target.stop();
}

/// Makes a PREEMPT fail by stalling the server's update of the reservation file. The update stays stalled
/// until [`unblock`] is called with the returned path.
fn begin_preempt(target: &Target, folder: &Folder) -> (Peer, Peer, std::path::PathBuf) {
    let (mut winner, mut loser) = (login(target, ONE, 1), login(target, ONE, 2));
    assert_eq!([loser.reserve_out(0, 0, 0, 0xb, 0), loser.reserve_out(0, 1, 0xb, 0, 0)], [GOOD; 2]);
    assert_eq!(winner.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    // Reading the FIFO blocks until it has a writer.
    let spare = state_dir(folder, "a.raw").join("reservations.json.new");
    std::fs::remove_file(&spare).unwrap();
    assert!(std::process::Command::new("mkfifo").arg(&spare).status().unwrap().success());
    let mut preempt = [0; 24];
    (preempt[7], preempt[15]) = (0xa, 0xb);
    send(&mut winner, &[0x5f, 4, 5, 0, 0, 0, 0, 0, 24, 0], 0xa1, 24, &preempt);
    assert_eq!(winner.expect(opcode::SCSI_RESPONSE).bhs[3], 2);
    (winner, loser, spare)
}

fn unblock(spare: &Path) {
    let _writer = std::fs::File::options().write(true).open(spare).unwrap();
    std::fs::remove_file(spare).unwrap();
    std::fs::write(spare, "").unwrap();
}

#[test]
fn lun_cannot_be_added_again_while_write_to_reservation_file_hangs() {
    let folder = Folder::new();
    let text =
        config(&target_one("{ path = \"a.raw\", size = \"1M\" }"), "{ path = \"b.raw\", size = \"1M\" }");
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
    let (winner, _loser, spare) = begin_preempt(&target, &folder);
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "remove", &format!("{ONE}/0")]).contains("has not completed")
    );

    // The state directory must stay locked, or another server could load the old reservations.
    let lock = std::fs::File::open(state_dir(&folder, "a.raw").join("lock")).unwrap();
    let (locked, is_locked) = std::sync::mpsc::channel();
    let other = std::thread::spawn(move || {
        lock.lock().unwrap();
        locked.send(()).unwrap();
    });
    assert!(
        is_locked.recv_timeout(Duration::from_secs(2)).is_err(),
        "the state directory was unlocked too early"
    );
    let add = ["lun", "add", &folder.name("a.raw"), "--target", ONE];
    PROGRAMS.ctl_refused(&target, &add);
    unblock(&spare);
    target.wait_for_log("a.raw is closed");
    other.join().unwrap();
    PROGRAMS.ctl(&target, &add);
    let (mut holder, mut stranger) = (login(&target, ONE, 2), login(&target, ONE, 3));
    assert_eq!(holder.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, GOOD);
    assert_eq!(stranger.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, CONFLICT);
    drop((winner, holder, stranger));
    target.stop();
}

/// Two targets export the LUN. Neither removal may complete while the update of its reservation file hangs.
#[test]
fn shared_lun_removal_waits_for_reservations_to_be_saved() {
    let lun = format!("{OTHER}/0");
    for second in [&["lun", "remove", &lun][..], &["target", "remove", OTHER, "--within", "0"]] {
        let folder = Folder::new();
        let text = config(
            &target_one("{ path = \"a.raw\", size = \"1M\" }"),
            &format!("{{ same_as = \"{ONE}/0\" }}"),
        );
        let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
        let (winner, loser, spare) = begin_preempt(&target, &folder);
        for removal in [&["lun", "remove", &format!("{ONE}/0")][..], second] {
            let reason = PROGRAMS.ctl_refused(&target, removal);
            assert!(reason.contains("has not completed"), "{removal:?}: {reason}");
        }
        unblock(&spare);
        target.wait_for_log("a.raw is closed");
        drop((winner, loser));
        target.stop();
    }
}

#[test]
fn reservations_survive_failed_target_add() {
    let folder = Folder::new();
    let text =
        config_without_aptpl("{ path = \"a.raw\", size = \"1M\" }, { path = \"b.raw\", size = \"1M\" }");
    let target = Target::configured(PROGRAMS, &folder.write("lab.toml", text), &[]);
    let mut holder = login(&target, ONE, 1);
    assert_eq!([holder.reserve_out(0, 0, 0, 0xa, 0), holder.reserve_out(0, 1, 0xa, 0, 0)], [GOOD; 2]);
    PROGRAMS.ctl(&target, &["target", "remove", ONE, "--within", "0", "--force"]);
    let (a, b) = (folder.name("a.raw"), folder.name("b.raw"));
    std::fs::write(state_dir(&folder, "b.raw").join("parameters.json"), "nonsense").unwrap();
    let reason = PROGRAMS.ctl_refused(&target, &["target", "add", ONE, "--disk", &a, "--disk", &b]);
    assert!(reason.contains("parameters.json"), "{reason}");
    PROGRAMS.ctl(&target, &["target", "add", ONE, "--disk", &a]);
    let mut stranger = login(&target, ONE, 2);
    assert_eq!(stranger.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, CONFLICT);
    drop(stranger);
    target.stop();
}

#[test]
fn reload_replaces_image_despite_write_in_flight() {
    let folder = Folder::new();
    let text = |image: &str| {
        let lun = target_one(&format!("{{ path = \"{image}.raw\", size = \"1M\" }}"));
        config(&lun, "{ path = \"other.raw\", size = \"1M\" }")
    };
    let file = folder.write("lab.toml", text("a"));
    let target = Target::configured(PROGRAMS, &file, &[]);
    let mut held = login(&target, ONE, 1);
    begin_write(&target, &mut held, 7);
    std::fs::write(&file, text("b")).unwrap();
    assert!(PROGRAMS.ctl_refused(&target, &["reload", "--force"]).contains("has not completed"));
    let served = &PROGRAMS.ctl(&target, &["status"])["targets"][0]["luns"][0];
    assert_eq!(served["path"].as_str(), Some(&*folder.name("b.raw")));
    assert_eq!(
        PROGRAMS.ctl(&target, &["reload"])["removed"],
        serde_json::json!([]),
        "the first reload was not fully applied"
    );
    PROGRAMS.ctl(&target, &["fault", "remove"]);
    drop(held);
    target.stop();
}
