//! What `fault power-cycle` loses on a LUN with `volatile_cache`, and what it never loses.

use std::time::Duration;

use lunkeep_common::scsi::third_party_copy::{CscdId, ExtendedCopyList, ListIdUsage, Segment};
use lunkeep_tests::foreign;
use lunkeep_tests::served::Served;
use lunkeep_tests::wire::rw16;

use super::*;

const FUA: u8 = 0x08;
const OLD: u8 = 1;
const NEW: u8 = 2;
/// The number of blocks that the tests look at.
const BLOCKS: usize = 64;

fn serve(folder: Folder, disks: &[&str]) -> Served {
    let disks: Vec<_> = disks.iter().map(|disk| format!("--disk={}", folder.name(disk))).collect();
    let flags: Vec<_> = disks.iter().map(String::as_str).chain(["--allow-faults"]).collect();
    Served::start(PROGRAMS, folder, &flags)
}

fn fill(peer: &mut Peer, lun: u8, lba: u32, blocks: usize, byte: u8) {
    assert_eq!(peer.write_blocks(lun, lba, &vec![byte; blocks * BLOCK], BLOCK).status, GOOD);
}

fn flush(peer: &mut Peer) {
    assert_eq!(peer.command_in(0, &rw10(0x35, 0, 0), 0).status, GOOD);
}

/// Logs in, and makes the first blocks of LUN 0 durably `OLD`.
fn prepare(served: &Served) -> Peer {
    let mut peer = served.target.login(1);
    fill(&mut peer, 0, 0, BLOCKS, OLD);
    flush(&mut peer);
    peer
}

/// The byte that fills each of the first blocks, as a new session reads them.
fn content(served: &Served, lun: u8) -> Vec<u8> {
    let mut peer = served.target.login(2);
    assert!(peer.is_ready(lun));
    let data = peer.read_blocks(lun, 0, BLOCKS.try_into().unwrap(), 512).data;
    assert!(data.chunks(BLOCK).all(|block| block.iter().all(|byte| *byte == block[0])), "a block is torn");
    data.into_iter().step_by(BLOCK).collect()
}

/// Cuts the power, and returns the number of lost blocks.
fn cut(served: &Served) -> u64 {
    served.ctl("fault power-cycle")["lost_blocks"].as_u64().unwrap()
}

fn send_out(peer: &mut Peer, cdb: &[u8], flags: u8, data: &[u8]) {
    let mut cdb = cdb.to_vec();
    cdb[1] |= flags;
    assert_eq!(peer.command_out(0, &cdb, data).sense_code(), None, "{cdb:02x?}");
}

/// Changes each of blocks 0 to 6 with another kind of command, and returns the expected content.
fn change_blocks(peer: &mut Peer) -> Vec<u8> {
    fill(peer, 0, 0, 1, NEW);
    send_out(peer, &rw10(0x41, 1, 1), 0, &[NEW; BLOCK]);
    send_out(peer, &rw10(0x41, 2, 1), 0, &[0; BLOCK]);
    let unmap = [&[0, 22, 0, 16, 0, 0, 0, 0], &3_u64.to_be_bytes()[..], &[0, 0, 0, 1, 0, 0, 0, 0]].concat();
    send_out(peer, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], 0, &unmap);
    send_out(peer, &rw16(0x89, 4, 1), 0, &[[OLD; BLOCK], [NEW; BLOCK]].concat());
    send_out(peer, &rw16(0x8b, 5, 1), 0, &[NEW; BLOCK]);
    let (source, destination) = (CscdId::OWN, CscdId::OWN);
    let segments = vec![Segment {
        source,
        destination,
        counts_destination: false,
        blocks: 1,
        source_lba: 0,
        destination_lba: 6,
    }];
    let list =
        ExtendedCopyList { list_identifier: 0, usage: ListIdUsage::None, cscds: vec![], segments }.encode();
    let mut copy = [0; 16];
    (copy[0], copy[13]) = (0x83, list.len().try_into().unwrap());
    send_out(peer, &copy, 0, &list);
    let mut expected = vec![NEW, NEW, 0, 0, NEW, OLD | NEW, NEW];
    expected.resize(BLOCKS, OLD);
    expected
}

fn loses_only_unflushed_changes(served: Served) {
    let changed = change_blocks(&mut prepare(&served));
    assert_eq!(content(&served, 0), changed, "before the cut");
    assert_eq!((cut(&served), content(&served, 0)), (7, vec![OLD; BLOCKS]));
    let mut peer = served.target.login(1);
    change_blocks(&mut peer);
    flush(&mut peer);
    for byte in [8, 9] {
        fill(&mut peer, 0, 0, BLOCKS, byte);
    }
    assert_eq!((cut(&served), content(&served, 0)), (64, changed.clone()));
    let served = served.restart(|_| {});
    assert_eq!(content(&served, 0), changed, "the loss did not reach the image");
    served.target.stop();
}

#[test]
fn every_kind_of_change_is_lost_unless_flushed() {
    for image in ["a.raw", "a.raw,cache=none", "a.vhdx", "a.vhd"] {
        println!("{image}");
        loses_only_unflushed_changes(serve(Folder::new(), &[&format!("{image},size=8M,volatile_cache=1M")]));
    }
}

#[test]
#[ignore = "system tier"]
fn image_in_qemu_loses_unflushed_changes() {
    if foreign::available(&["qemu-img", "qemu-nbd"]) {
        let folder = Folder::new();
        let mut create = foreign::command("qemu-img");
        create.args(["create", "-f", "qcow2", "-o", "cluster_size=512", &folder.name("a.qcow2"), "8M"]);
        lunkeep_tests::process::run(&mut create, TIMEOUT).expect_success();
        loses_only_unflushed_changes(serve(folder, &["a.qcow2,volatile_cache=1M"]));
    }
}

#[test]
fn other_luns_and_write_through_lose_nothing() {
    for options in ["", ",volatile_cache=1M,write_through"] {
        let served =
            serve(Folder::new(), &[&format!("a.raw,size=8M{options}"), "b.raw,size=8M,volatile_cache=1M"]);
        let mut peer = prepare(&served);
        let changed = change_blocks(&mut peer);
        assert!(peer.is_ready(1));
        fill(&mut peer, 1, 0, 3, NEW);
        assert_eq!((cut(&served), content(&served, 0), content(&served, 1)), (3, changed, vec![0; BLOCKS]));
        served.target.stop();
    }
}

#[test]
fn fua_saves_only_its_own_blocks() {
    let served = serve(Folder::new(), &["a.vhdx,size=8M,volatile_cache=1M"]);
    let mut peer = prepare(&served);
    fill(&mut peer, 0, 0, 6, NEW);
    send_out(&mut peer, &rw10(0x2a, 1, 1), FUA, &[4; BLOCK]);
    send_out(&mut peer, &rw16(0x89, 2, 1), FUA, &[[NEW; BLOCK], [5; BLOCK]].concat());
    send_out(&mut peer, &rw16(0x8b, 3, 1), FUA, &[4; BLOCK]);
    // WRITE AND VERIFY implies FUA.
    send_out(&mut peer, &rw10(0x2e, 4, 1), 0, &[7; BLOCK]);
    fill(&mut peer, 0, 1, 1, 9);
    assert_eq!((cut(&served), &content(&served, 0)[..6]), (3, &[OLD, 4, 5, 6, 7, OLD][..]));
    served.target.stop();
}

#[test]
fn seed_decides_which_blocks_are_lost() {
    let served = serve(Folder::new(), &["a.raw,size=8M,volatile_cache=1M"]);
    let [first, other, again, none] = ["0.5 --seed 1", "0.5 --seed 2", "0.5 --seed 1", "0"].map(|flags| {
        fill(&mut prepare(&served), 0, 0, BLOCKS, NEW);
        let response = served.ctl(&format!("fault power-cycle --probability {flags}"));
        assert_eq!(cut(&served), 0, "what survived one cut is durable");
        let content = content(&served, 0);
        let lost: Vec<_> = (0..BLOCKS).filter(|&block| content[block] == OLD).collect();
        assert_eq!(response["lost_blocks"], lost.len());
        lost
    });
    assert!((16..48).contains(&first.len()), "{first:?}");
    assert!(first == again && first != other && none.is_empty(), "{first:?} {other:?} {again:?} {none:?}");
    served.target.stop();
}

#[test]
fn full_cache_writes_back_its_oldest_blocks() {
    let served = serve(Folder::new(), &["a.raw,size=8M,volatile_cache=4K"]);
    let mut peer = prepare(&served);
    (0..20).rev().for_each(|lba| fill(&mut peer, 0, lba, 1, NEW));
    assert_eq!((cut(&served), &content(&served, 0)[..20]), (8, &[&[OLD; 8][..], &[NEW; 12]].concat()[..]));
    served.target.stop();
}

/// Without the option, the server flushes the metadata of these formats one second after a write.
#[test]
fn time_does_not_make_writes_durable() {
    let served =
        serve(Folder::new(), &["a.vhdx,size=8M,volatile_cache=1M", "b.vhd,size=8M,volatile_cache=1M"]);
    let mut peer = served.target.login(1);
    assert!(peer.is_ready(1));
    (0..2).for_each(|lun| fill(&mut peer, lun, 0, 1, NEW));
    thread::sleep(Duration::from_millis(1500));
    assert_eq!(cut(&served), 2);
    served.target.stop();
}

#[test]
fn snapshot_revert_growth_and_shutdown_empty_the_cache() {
    let mut served = serve(Folder::new(), &["a.vhdx,size=8M,volatile_cache=1M"]);
    for (command, written, kept) in [
        ("snapshot create one", 2, 2),
        ("lun grow 0 16M", 3, 3),
        ("snapshot revert one --force", 4, 2),
        ("", 5, 5),
    ] {
        let mut peer = served.target.login(1);
        fill(&mut peer, 0, 0, BLOCKS, written);
        peer.logout();
        if command.is_empty() {
            served = served.restart(|_| {});
        } else {
            served.ctl(command);
        }
        // The cache still works, and returns to the content after the command.
        fill(&mut served.target.login(1), 0, 0, 1, 9);
        assert_eq!((cut(&served), content(&served, 0)), (1, vec![kept; BLOCKS]), "{command}");
    }
    served.target.stop();
}

#[test]
fn backup_has_cached_writes_until_they_are_lost() {
    let served = serve(Folder::new(), &["a.vhdx,size=8M,volatile_cache=1M"]);
    let backed_up = |number: u32| {
        let backups = served.folder.name("backups");
        PROGRAMS.target(["backup", "create", &backups, "--socket", served.target.socket()]).expect_success();
        let copy = served.folder.name(&format!("{number}.raw"));
        PROGRAMS.target(["image", "convert", &format!("{backups}/{number}-a.vhdx"), &copy]).expect_success();
        std::fs::read(copy).unwrap()[0]
    };
    let mut peer = prepare(&served);
    fill(&mut peer, 0, 0, BLOCKS, NEW);
    assert_eq!(backed_up(1), NEW);
    assert_eq!((cut(&served), content(&served, 0)), (64, vec![OLD; BLOCKS]));
    assert_eq!(backed_up(2), OLD);
    served.target.stop();
}

#[test]
fn power_cut_keeps_a_fence_and_the_new_owners_flushed_data() {
    let served = serve(Folder::new(), &["a.raw,size=8M,volatile_cache=1M"]);
    let (mut a, mut b) = (prepare(&served), served.target.login(3));
    assert_eq!([a.reserve_out(0, 0, 0, 0xa, 0), b.reserve_out(0, 0, 0, 0xb, 0)], [GOOD; 2]);
    assert_eq!(a.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    fill(&mut a, 0, 0, 2, 0xa);
    assert_eq!(b.reserve_out(0, 4, 0xb, 0xa, 0), GOOD);
    send_out(&mut b, &rw10(0x2a, 0, 1), FUA, &[0xb; BLOCK]);
    cut(&served);
    assert_eq!(served.target.login(1).write_blocks(0, 0, &[0xa; BLOCK], BLOCK).status, CONFLICT);
    assert_eq!(content(&served, 0)[..2], [0xb, OLD]);
    served.target.stop();
}

#[test]
fn option_needs_fault_injection_and_a_usable_size() {
    let served = Served::disk(PROGRAMS, "a.raw,size=1M");
    let disk = served.folder.name("b.raw,size=1M,volatile_cache=1M");
    assert!(served.refused(&format!("lun add {disk}")).contains("--allow-faults"));
    for (disk, advice) in [
        (&*disk, "--allow-faults"),
        (&served.folder.name("b.raw,size=1M,volatile_cache=512"), "at least 4K"),
        ("rbd:pool/image,volatile_cache=1M", "no write cache"),
    ] {
        let outcome = PROGRAMS.target(["serve", "--check", "--disk", disk]);
        assert!(outcome.code() != Some(0) && outcome.stderr.contains(advice), "{}", outcome.stderr);
    }
    assert!(!served.folder.file("b.raw").exists());
    served.target.stop();

    let served = serve(served.folder, &["a.raw"]);
    served.ctl(&format!("lun add {disk}"));
    let mut peer = served.target.login(1);
    assert!(peer.is_ready(1));
    fill(&mut peer, 1, 0, 1, NEW);
    assert_eq!(cut(&served), 1);
    served.target.stop();
}
