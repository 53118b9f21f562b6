//! A backup that is killed, stopped or out of space fails by itself, and nothing waits for it.

use std::time::Duration;

use lunkeep_tests::mount::Mount;
use lunkeep_tests::wire::{opcode, rw16};
use rustix::process::Signal;

use super::*;

const CONFLICT: u8 = 0x18;
const RESERVE: u8 = 1;
const PREEMPT: u8 = 4;
const REGISTER: u8 = 6;

/// Two nodes that have registered the keys 1 and 2 under a reservation.
fn nodes(target: &Target) -> [Peer; 2] {
    let mut nodes = [1, 2].map(|isid| login(target, isid, 1));
    (1..).zip(&mut nodes).for_each(|(key, node)| assert_eq!(node.reserve_out(0, REGISTER, 0, key, 1), 0));
    assert_eq!(nodes[0].reserve_out(0, RESERVE, 1, 0, 1), 0);
    nodes
}

/// The sizes of the server's open files that have no name.
fn scratch_files(target: &mut Target) -> Vec<u64> {
    let open =
        fs::read_dir(format!("/proc/{}/fd", target.daemon().id())).unwrap().flatten().map(|it| it.path());
    let is_unnamed =
        |link: &std::path::PathBuf| link.read_link().is_ok_and(|to| to.to_string_lossy().contains("/#"));
    open.filter(is_unnamed).filter_map(|link| Some(link.metadata().ok()?.len())).collect()
}

/// Sends a write of more than the queue of the scratch file holds, and checks that it waits.
fn send_long_write(node: &mut Peer) {
    let command = node.command_frame(0, &rw16(0x93, 0, 36 << 11), 0xa1, 512);
    node.send(&command);
    let r2t = node.expect(opcode::R2T);
    node.give(&r2t, &[7; 512]);
    std::thread::sleep(Duration::from_millis(500));
    node.ping();
}

#[test]
#[ignore = "system tier"]
fn fence_cancels_a_write_that_waits_for_the_scratch_file() {
    let folder = Folder::new();
    let Some(scratch) = Mount::ext4(&folder, &folder.name("ext4.img")) else { return };
    let model = random_file(&folder, "a.raw", 36);
    let target = serve(&folder, "--disk a.raw");
    let [mut survivor, mut victim] = nodes(&target);
    let backup = Paused::start(&folder, target.socket(), "dir --scratch ext4");
    let frozen = scratch.freeze();
    send_long_write(&mut victim);
    assert_eq!(survivor.reserve_out(0, PREEMPT, 1, 2, 1), 0);
    assert_eq!(victim.expect(opcode::SCSI_RESPONSE).bhs[3], CONFLICT);
    drop(frozen);
    // The backup would have failed if the fence had waited for the write.
    backup.expect_success();
    assert!(fs::read(folder.file("a.raw")).unwrap() == model);
    assert_restores(&folder, "dir", &model);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn write_that_needs_a_hung_scratch_file_fails_the_backup_and_lands() {
    let folder = Folder::new();
    let Some(scratch) = Mount::ext4(&folder, &folder.name("ext4.img")) else { return };
    random_file(&folder, "a.raw", 36);
    let target = serve(&folder, "--disk a.raw");
    let mut node = login(&target, 1, 1);
    let backup = Paused::start(&folder, target.socket(), "dir --scratch ext4");
    let frozen = scratch.freeze();
    send_long_write(&mut node);
    assert_eq!(node.expect(opcode::SCSI_RESPONSE).bhs[3], 0);
    backup.expect_failure("waited 5s for the backup");
    drop(frozen);
    assert!(fs::read(folder.file("a.raw")).unwrap() == vec![7; 36 * MIB]);
    target.stop();
}

#[test]
fn killed_stopped_or_full_backup_harms_no_write_and_loses_no_change() {
    let folder = Folder::new();
    let mut model = random_file(&folder, "a.raw", 4);
    let mut target = serve(&folder, "--disk a.raw");
    let mut peer = login(&target, 1, 1);
    create(&folder, &target, "dir");
    for (byte, line) in [(1, "dir"), (3, "dir --scratch-size 64K")] {
        let at = usize::from(byte - 1) * MIB;
        write(&mut peer, 0, &mut model, at, &vec![byte; MIB]);
        let mut backup = Paused::start(&folder, target.socket(), line);
        backup.command.signal(Signal::STOP);
        write(&mut peer, 0, &mut model, at + MIB / 2, &vec![byte + 1; MIB]);
        if byte == 1 {
            // Only the half that has changed since the first backup is needed.
            wait_until("the old blocks are kept", || scratch_files(&mut target) == [MIB as u64 / 2]);
            backup.command.kill();
            drop(backup);
        } else {
            target.wait_for_log("the limit of --scratch-size");
            backup.command.signal(Signal::CONT);
            backup.expect_failure("the limit of --scratch-size");
        }
        wait_until("the scratch file is closed", || scratch_files(&mut target).is_empty());
    }
    assert_eq!(create(&folder, &target, "dir"), ("incremental".into(), 3 * MIB as u64));
    assert_restores(&folder, "dir", &model);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn scratch_file_gives_way_when_its_file_system_fills() {
    let folder = Folder::new();
    let Some(host) = Mount::ext4(&folder, &folder.name("ext4.img")) else { return };
    let mut model = random_file(&folder, "ext4/a.raw", 4);
    let mut target = serve(&folder, "--disk ext4/a.raw");
    let backup = Paused::start(&folder, target.socket(), "dir --scratch ext4");
    write(&mut login(&target, 1, 1), 0, &mut model, 0, &vec![1; MIB]);
    wait_until("the old blocks are kept", || scratch_files(&mut target) == [MIB as u64]);
    folder.shell(&format!("fallocate -l 200M {}", host.name("other")));
    wait_until("the scratch file is closed", || scratch_files(&mut target).is_empty());
    backup.expect_failure("half of the free space");
    target.stop();
}

#[test]
fn removal_revert_and_shutdown_end_a_backup_without_waiting_for_it() {
    let folder = Folder::new();
    let target = serve(&folder, "--disk a.vhdx,size=1M --disk b.raw,size=1M");
    let backup = Paused::start(&folder, target.socket(), "dir");
    PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
    PROGRAMS.ctl(&target, &["lun", "add", &folder.name("b.raw")]);
    backup.expect_failure("lab/1 was removed during the backup");

    PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
    PROGRAMS.ctl(&target, &["snapshot", "create", "one"]);
    let backup = Paused::start(&folder, target.socket(), "dir");
    PROGRAMS.ctl(&target, &["snapshot", "revert", "one"]);
    backup.expect_failure("lab/0 got other content during the backup");

    let backup = Paused::start(&folder, target.socket(), "dir");
    target.stop();
    assert!(!backup.finish().0);
}

#[test]
fn server_killed_during_a_backup_keeps_flushed_data_and_fences() {
    let folder = Folder::new();
    let mut model = random_file(&folder, "a.raw", 2);
    // The first start leaves a saved map, which must not outlive the second.
    let target = serve(&folder, "--disk a.raw");
    create(&folder, &target, "dir");
    target.stop();
    let target = serve(&folder, "--disk a.raw");
    assert!(!folder.file("a.raw.lunkeep/changed-blocks.json").exists());
    let [mut survivor, _victim] = nodes(&target);
    write(&mut survivor, 0, &mut model, 0, &[1; 65536]);
    let backup = Paused::start(&folder, target.socket(), "dir");
    write(&mut survivor, 0, &mut model, 4096, &[2; 131_072]);
    assert_eq!(lunkeep_tests::probe::flush(&mut survivor, 0), None);
    assert_eq!(survivor.reserve_out(0, PREEMPT, 1, 2, 1), 0);
    target.kill();
    backup.expect_failure("the server closed the connection");

    let target = serve(&folder, "--disk a.raw");
    assert_eq!(login(&target, 2, 1).write16(0, 0, &[3; 512], 512).status, CONFLICT);
    assert_eq!(create(&folder, &target, "dir").0, "compared");
    assert_restores(&folder, "dir", &model);
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn lun_with_a_hung_write_is_left_out_and_holds_no_other() {
    let folder = Folder::new();
    let Some(host) = Mount::ext4(&folder, &folder.name("ext4.img")) else { return };
    let model = random_file(&folder, "a.raw", 1);
    let target = serve(&folder, "--disk a.raw --disk ext4/b.raw,size=1M");
    let (mut healthy, mut hung) = (login(&target, 1, 1), login(&target, 2, 2));
    let frozen = host.freeze();
    let command = hung.command_frame(1, &rw16(0x8a, 0, 1), 0xa1, 512);
    hung.send(&command);
    let r2t = hung.expect(opcode::R2T);
    hung.give(&r2t, &[7; 512]);
    hung.ping();
    let outcome = std::thread::scope(|scope| {
        let backup = scope.spawn(|| try_create(&folder, &target, "dir"));
        // If the LUN were held while the backup waits for the other, hardly any write would complete.
        let writes = (0..10_000).take_while(|_| !backup.is_finished()).inspect(|_| {
            assert_eq!(healthy.write16(0, 0, &model[..512], 512).status, 0);
            std::thread::sleep(Duration::from_millis(10));
        });
        assert!(writes.count() > 50);
        backup.join().unwrap()
    });
    drop(frozen);
    assert!(outcome.code() == Some(1) && outcome.stderr.contains("lab/1 was not backed up"), "{outcome}");
    assert_restores(&folder, "dir", &model);
    target.stop();
}
