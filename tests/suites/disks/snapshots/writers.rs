//! A LUN's content is not replaced under an initiator that has written to it and is logged in.

use lunkeep_tests::probe::{self, WRITES_LOST};
use lunkeep_tests::process::{TIMEOUT, wait_until};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{Peer, rw10};

use super::PROGRAMS;

const WRITER: &str = "iqn.2026-11.org.example:writer";
const READER: &str = "iqn.2026-11.org.example:reader";
const REVERT: &str = "snapshot revert clean";
const EJECT: [u8; 6] = [0x1b, 0, 0, 0, 2, 0];

/// Serves two removable LUNs, which have the snapshot `clean`.
fn serve(folder: &Folder) -> Target {
    let disk = |name| format!("--disk={},size=4M,removable", folder.name(name));
    let is_new = !folder.file("a.vhdx").exists();
    let target = Target::serve(PROGRAMS, [disk("a.vhdx"), disk("b.vhdx"), "--allow-faults".into()]);
    if is_new {
        ctl(&target, "snapshot create clean");
    }
    target
}

#[track_caller]
fn ctl(target: &Target, line: &str) -> serde_json::Value {
    PROGRAMS.ctl(target, &Vec::from_iter(line.split(' ')))
}

#[track_caller]
fn assert_in_use(target: &Target, line: &str) {
    let error = PROGRAMS.ctl_refused(target, &Vec::from_iter(line.split(' ')));
    assert!(error.contains(WRITER) && !error.contains(READER) && error.contains("--force"), "{error}");
}

fn login(target: &Target, name: &str, isid: u16) -> Peer {
    let mut peer =
        Peer::login_with(target.portal(), &target.iqn(), isid, &[("InitiatorName", name)]).unwrap();
    assert!(peer.is_ready(0) && peer.is_ready(1));
    peer
}

#[track_caller]
fn write(peer: &mut Peer, lun: u8) {
    assert!(peer.is_ready(lun));
    assert_eq!(peer.write_blocks(lun, 0, &[1; 512], 512).status, 0);
}

#[track_caller]
fn first_byte(peer: &mut Peer, lun: u8) -> u8 {
    assert!(peer.is_ready(lun));
    peer.read_blocks(lun, 0, 1, 512).data[0]
}

fn disconnect(target: &Target, peer: Peer) {
    drop(peer);
    wait_until("the session ends", || ctl(target, "session list")["sessions"] == serde_json::json!([]));
}

#[test]
fn revert_reset_and_eject_need_force_under_a_writer() {
    let folder = Folder::new();
    let target = serve(&folder);
    let (mut writer, mut reader) = (login(&target, WRITER, 1), login(&target, READER, 2));
    for line in [REVERT, "lun reset 1", "lun eject 1"] {
        write(&mut writer, 1);
        assert_eq!(first_byte(&mut reader, 1), 1);
        assert_in_use(&target, line);
        // Neither LUN has a unit attention, or has lost data.
        assert_eq!(writer.read_blocks(1, 0, 1, 512).data, [1; 512]);
        ctl(&target, "lun reset 0");
        ctl(&target, &format!("{line} --force"));
    }
    ctl(&target, &format!("lun insert 1 {}", folder.write("other.img", [0; 4096]).display()));
    assert_eq!(first_byte(&mut reader, 1), 0);
}

#[test]
fn unmap_and_write_same_count_as_writes_but_a_rejected_write_does_not() {
    let folder = Folder::new();
    let target = serve(&folder);
    let mut peer = login(&target, WRITER, 1);
    assert_ne!(peer.write_blocks(0, u32::MAX, &[1; 512], 512).status, 0);
    ctl(&target, REVERT);
    let unmap = [&[0, 22, 0, 16][..], &[0; 15], &[8, 0, 0, 0, 0]].concat();
    for (cdb, data) in [(rw10(0x42, 0, 24), unmap), (rw10(0x41, 0, 8), vec![1; 512])] {
        assert!(peer.is_ready(0));
        assert_eq!(peer.command_out(0, &cdb, &data).status, 0);
        assert_in_use(&target, REVERT);
        ctl(&target, "snapshot revert clean --force");
    }
}

#[test]
fn writer_counts_until_its_last_path_logs_out() {
    let folder = Folder::new();
    let target = serve(&folder);
    let (mut first, second) = (login(&target, WRITER, 1), login(&target, WRITER, 2));
    write(&mut first, 0);
    first.logout();
    assert_in_use(&target, REVERT);
    second.logout();
    let mut again = login(&target, WRITER, 1);
    assert_eq!(first_byte(&mut again, 0), 1);
    ctl(&target, REVERT);
    assert_eq!(first_byte(&mut again, 0), 0);
}

#[test]
fn writer_counts_again_when_it_reconnects() {
    let folder = Folder::new();
    let target = serve(&folder);
    let mut peer = login(&target, WRITER, 1);
    write(&mut peer, 0);
    disconnect(&target, peer);
    // libiscsi returns with another ISID.
    let peer = login(&target, WRITER, 2);
    assert_in_use(&target, REVERT);
    disconnect(&target, peer);
    ctl(&target, REVERT);
    let _peer = login(&target, WRITER, 3);
    ctl(&target, REVERT);
}

#[test]
fn writer_counts_after_a_restart_and_a_reader_does_not() {
    for end in [Target::stop, Target::kill] {
        let folder = Folder::new();
        let target = serve(&folder);
        let (mut writer, mut reader) = (login(&target, WRITER, 1), login(&target, READER, 2));
        write(&mut writer, 1);
        assert_eq!(first_byte(&mut reader, 1), 1);
        drop((writer, reader));
        end(target);
        let target = serve(&folder);
        let (writer, _reader) = (login(&target, WRITER, 1), login(&target, READER, 2));
        assert_in_use(&target, REVERT);
        ctl(&target, "lun reset 0");
        writer.logout();
        ctl(&target, REVERT);
    }
}

#[test]
fn writer_that_was_away_during_a_change_must_attach_again() {
    for (line, end) in [(REVERT, Target::stop as fn(Target)), ("lun reset 0", Target::kill)] {
        let folder = Folder::new();
        let target = serve(&folder);
        let mut peer = login(&target, WRITER, 1);
        write(&mut peer, 0);
        assert_eq!(probe::flush(&mut peer, 0), None);
        drop(peer);
        end(target);
        let target = serve(&folder);
        ctl(&target, line);
        target.kill();
        let target = serve(&folder);
        let mut peer = login(&target, WRITER, 2);
        assert_eq!([0, 1].map(|lun| probe::flush(&mut peer, lun)), [WRITES_LOST, None]);
        assert_eq!(first_byte(&mut login(&target, READER, 3), 0), 0);
        let mut peer = login(&target, WRITER, 2);
        peer.attach(0);
        write(&mut peer, 0);
        wait_until("an event says so", || ctl(&target, "events").to_string().contains("no longer recorded"));
    }
}

#[test]
fn writer_that_was_away_continues_after_a_failed_reset_but_not_on_another_medium() {
    let folder = Folder::new();
    let target = Target::serve(
        PROGRAMS,
        [0, 1].map(|n| format!("--disk={}{n}.vhdx,size=4M,removable", folder.name("d"))),
    );
    let mut peer = login(&target, WRITER, 1);
    write(&mut peer, 0);
    disconnect(&target, peer);
    PROGRAMS.ctl_refused(&target, &["lun", "reset", "0"]);
    let mut peer = login(&target, WRITER, 2);
    assert_eq!(first_byte(&mut peer, 0), 1);
    disconnect(&target, peer);
    ctl(&target, "lun eject 0");
    ctl(&target, &format!("lun insert 0 {}", folder.write("other.img", [0; 4096]).display()));
    assert_eq!(probe::flush(&mut login(&target, WRITER, 3), 0), WRITES_LOST);
}

#[test]
fn logout_of_qemu_img_does_not_speak_for_a_guest_that_is_away() {
    const QEMU: &str = "iqn.2008-11.org.linux-kvm";
    let folder = Folder::new();
    let target = serve(&folder);
    for expected in [None, WRITES_LOST] {
        let mut guest = login(&target, QEMU, 1);
        write(&mut guest, 0);
        if expected.is_none() {
            guest.logout()
        } else {
            disconnect(&target, guest)
        }
        login(&target, QEMU, 2).logout();
        ctl(&target, REVERT);
        let mut guest = login(&target, QEMU, 3);
        assert_eq!(probe::flush(&mut guest, 0), expected);
        disconnect(&target, guest);
    }
}

#[test]
fn write_in_flight_counts() {
    let folder = Folder::new();
    let target = serve(&folder);
    let mut peer = login(&target, WRITER, 1);
    ctl(&target, &format!("fault delay {} --operation write", TIMEOUT.as_millis()));
    let frame = peer.command_frame(0, &rw10(0x2a, 0, 1), 0xa1, 512).data(vec![1; 512]);
    peer.send(&frame);
    peer.ping();
    assert_in_use(&target, REVERT);
    assert_in_use(&target, "lun eject 0");
    ctl(&target, "fault remove");
}

#[test]
fn insert_needs_force_unless_the_writer_has_ejected_the_medium() {
    let folder = Folder::new();
    let target = serve(&folder);
    let (mut writer, mut reader) = (login(&target, WRITER, 1), login(&target, READER, 2));
    let insert = |name| format!("lun insert 0 {}", folder.write(name, [0; 4096]).display());
    write(&mut writer, 0);
    assert_eq!(reader.command_in(0, &EJECT, 0).status, 0);
    assert_in_use(&target, &insert("one.img"));
    ctl(&target, &format!("{} --force", insert("one.img")));
    write(&mut writer, 0);
    assert_eq!(writer.command_in(0, &EJECT, 0).status, 0);
    ctl(&target, &insert("two.img"));
}

#[test]
fn third_party_copy_counts_at_its_destination_only() {
    let folder = Folder::new();
    let target = serve(&folder);
    let mut peer = login(&target, WRITER, 1);
    let mut list = vec![0, 0x18, 0, 64, 0, 0, 0, 0, 0, 0, 0, 28, 0, 0, 0, 0];
    for lun in [0, 1] {
        let page = peer.command_in(lun, &[0x12, 1, 0x83, 4, 0, 0], 1024).data;
        let naa = page.windows(12).find(|designator| designator[1..4] == [0x03, 0, 8]).unwrap();
        list.extend([&[0xe4, 0, 0, 0][..], naa, &[0; 14], &[2, 0]].concat());
    }
    // One block from the first descriptor's LUN to the second's.
    list.extend([&[2, 0, 0, 24, 0, 0, 0, 1, 0, 0, 0, 1][..], &[0; 16]].concat());
    let answer = peer.command_out(0, &[0x83, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 108, 0, 0], &list);
    assert_eq!(answer.status, 0, "{answer:?}");
    assert_in_use(&target, "lun reset 1");
    ctl(&target, "lun reset 0");
}

#[test]
fn image_that_was_reset_offline_does_not_return_under_its_number() {
    let folder = Folder::new();
    let target = serve(&folder);
    let mut peer = login(&target, WRITER, 1);
    write(&mut peer, 1);
    ctl(&target, "lun remove 1 --force");
    PROGRAMS.target_in(&folder, "image reset b.vhdx").expect_success();
    assert_in_use(&target, &format!("lun add {} --number 1", folder.name("b.vhdx")));
}
