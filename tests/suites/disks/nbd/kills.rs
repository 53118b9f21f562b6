//! Kills the target, its QEMU process or both under allocating writes, and then fences the writers.

use std::sync::atomic::{AtomicUsize, Ordering};

use lunkeep_tests::random::seed;
use lunkeep_tests::report::long_tier;

use super::*;

const WRITERS: usize = 4;
/// Writes per writer. Each write goes to a different allocation unit.
const WRITES: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Target,
    Qemu,
    Both,
}

struct Layout {
    name: &'static str,
    unit: usize,
}

impl Layout {
    /// The LBA of a write. The writers' allocation units are interleaved, so that all writers update the same
    /// allocation tables.
    fn lba(&self, writer: usize, write: usize) -> u32 {
        u32::try_from((write * WRITERS + writer) * self.unit / 512 + 8).unwrap()
    }
}

fn block(lba: u32) -> [u8; 4096] {
    let mut block = [0; 4096];
    Random::new(lba.into()).fill(&mut block);
    block
}

/// Whether the outstanding command ends with GOOD.
fn succeeds(peer: &mut Peer) -> bool {
    peer.receive().is_some_and(|response| response.opcode() == 0x21 && response.bhs[3] == 0)
}

/// Writes until a command fails, and returns how many writes were flushed.
fn write(peer: &mut Peer, layout: &Layout, writer: usize, progress: &AtomicUsize) -> usize {
    let mut flushed = 0;
    for write in 0..WRITES {
        let lba = layout.lba(writer, write);
        send_write(peer, lba, &block(lba));
        if !succeeds(peer) {
            break;
        }
        progress.fetch_add(1, Ordering::Relaxed);
        if write % (writer + 2) == 0 {
            let flush = peer.command_frame(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0x81, 0);
            peer.send(&flush);
            if !succeeds(peer) {
                break;
            }
            flushed = write + 1;
        }
    }
    flushed
}

/// Returns the number of flushed writes that were checked.
fn round(layout: &Layout, victim: Victim, random: &mut Random) -> usize {
    let folder = Folder::new();
    let image = create(&folder, layout.name, &(WRITERS * WRITES * layout.unit).to_string());
    let mut target = Target::serve(PROGRAMS, ["--disk", &image]);
    let mut writers: Vec<_> = (1..).take(WRITERS).map(|isid| login(&target, isid)).collect();
    writers.iter_mut().for_each(|peer| reserve_out(peer, REGISTER, 0, 1));
    reserve_out(&mut writers[0], RESERVE, 1, 0);

    let (old, progress, after) = (qemu_of(&mut target), AtomicUsize::new(0), 5 + random.index(WRITES));
    let flushed: Vec<_> = std::thread::scope(|scope| {
        let progress = &progress;
        let spawn = |(writer, mut peer)| scope.spawn(move || write(&mut peer, layout, writer, progress));
        let threads: Vec<_> = writers.into_iter().enumerate().map(spawn).collect();
        wait_until("writes complete", || progress.load(Ordering::Relaxed) >= after);
        if victim != Victim::Target {
            kill_process(old, Signal::KILL).unwrap();
        }
        if victim != Victim::Qemu {
            target.daemon().kill();
        }
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    if victim == Victim::Qemu {
        wait_for_exit(old);
        // Retry the reopen, because it may collide with the automatic restart of QEMU.
        let socket = target.socket();
        let reopen = ["ctl", "--socket", socket, "lun", "reopen", "0", "--force"];
        wait_until("the LUN is reopened", || PROGRAMS.target(reopen).success());
    } else {
        target.kill();
        target = Target::serve(PROGRAMS, ["--disk", &image]);
    }

    let mut successor = login(&target, 9);
    // It has the name of the writers, whose I/O fails if QEMU has lost their writes.
    if victim != Victim::Target {
        successor.attach(0);
    }
    reserve_out(&mut successor, REGISTER, 0, 2);
    reserve_out(&mut successor, PREEMPT_AND_ABORT, 2, 1);
    let mut seen = Vec::new();
    for (writer, write) in (0..WRITERS).flat_map(|writer| (0..WRITES).map(move |write| (writer, write))) {
        let lba = layout.lba(writer, write);
        let mut found = successor.read_blocks(0, lba, 8, 512).data;
        assert!(
            found == block(lba) || (write >= flushed[writer] && found == [0; 4096]),
            "{victim:?}: LBA {lba}"
        );
        // Write another block, to check that a new allocation does not overwrite an old one.
        if write == WRITES - 1 {
            found = vec![0xee; 4096];
            assert_eq!(sense(&successor.write_blocks(0, lba, &found, 512)), None);
        }
        seen.push((lba, found));
    }
    assert_eq!(login(&target, 1).write_blocks(0, 0, &[1; 512], 512).status, CONFLICT);
    wait_for_exit(old);
    drop(successor);
    target.stop();

    qemu(&folder, &format!("qemu-img convert -O raw {} content.bin", layout.name)).expect_success();
    let (content, mut stored) = (fs::File::open(folder.file("content.bin")).unwrap(), [0; 4096]);
    for (lba, found) in seen {
        std::os::unix::fs::FileExt::read_exact_at(&content, &mut stored, u64::from(lba) * 512).unwrap();
        assert!(found == stored, "{victim:?}: LBA {lba} changed after the fence");
    }
    // Exit code 3 means leaked clusters. For VDI a leaked block counts as an error.
    let check = qemu(&folder, &format!("qemu-img check {}", layout.name));
    let report = format!("{check:?}");
    let has_leaked_block =
        report.matches("ERROR").count() == 1 && report.contains("allocated blocks mismatch");
    assert!(matches!(check.code(), Some(0 | 3)) || has_leaked_block, "{report}");
    flushed.iter().sum()
}

fn kill_repeatedly(layout: &Layout, rounds: usize) {
    if !has_qemu() {
        return;
    }
    let mut random = Random::new(seed(layout.name));
    for victim in [Victim::Target, Victim::Qemu, Victim::Both] {
        let checked: usize = (0..rounds).map(|_| round(layout, victim, &mut random)).sum();
        println!("{}: {rounds} kills of {victim:?}, {checked} flushed writes", layout.name);
        assert!(checked > 0);
    }
}

#[test]
#[ignore = "system tier"]
fn flushed_writes_and_fencing_survive_kills_with_qcow2() {
    kill_repeatedly(&Layout { name: "a.qcow2", unit: 64 << 10 }, if long_tier() { 100 } else { 3 });
}

#[test]
#[ignore = "system tier"]
fn flushed_writes_and_fencing_survive_kills_with_vmdk() {
    kill_repeatedly(&Layout { name: "a.vmdk", unit: 64 << 10 }, if long_tier() { 30 } else { 1 });
}

#[test]
#[ignore = "system tier"]
fn flushed_writes_and_fencing_survive_kills_with_vdi() {
    kill_repeatedly(&Layout { name: "a.vdi", unit: MIB }, if long_tier() { 30 } else { 1 });
}
