//! Short reads and writes that arrive together, and so run as one batch.

use std::io::IoSlice;
use std::ops::Range;
use std::sync::Mutex;

use lunkeep_target::image::{BlockStatus, DiskError, Geometry};

use super::*;

const CONFLICT: u8 = 0x18;

/// From this block on, reads miss the cache and writes go through the gate.
const SLOW: u32 = 1000;

/// A disk whose first blocks are in the page cache.
#[derive(Debug)]
struct PartlyCached {
    memory: Arc<dyn Disk>,
    gated: Arc<GatedDisk>,
    /// The addresses of the buffers of the cached reads.
    buffers: Mutex<Vec<Range<usize>>>,
}

const fn is_slow(offset: u64) -> bool {
    offset >= SLOW as u64 * BLOCK as u64
}

impl Disk for PartlyCached {
    fn geometry(&self) -> Geometry {
        self.memory.geometry()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        self.memory.read_at(buf, offset)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        if is_slow(offset) {
            buf.fill(0xbd);
            return Ok(false);
        }
        self.buffers.lock().unwrap().push(buf.as_ptr().addr()..buf.as_ptr().addr() + buf.len());
        self.memory.read_at(buf, offset).map(|()| true)
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        if is_slow(offset) { self.gated.write_at(bufs, offset) } else { self.memory.write_at(bufs, offset) }
    }

    fn write_zeroes(&self, offset: u64, len: u64, may_deallocate: bool) -> Result<(), DiskError> {
        self.memory.write_zeroes(offset, len, may_deallocate)
    }

    fn flush(&self) -> Result<(), DiskError> {
        self.memory.flush()
    }

    fn block_status(&self, offset: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        self.memory.block_status(offset, len)
    }

    fn close(&self) -> Result<(), DiskError> {
        self.memory.close()
    }
}

impl PartlyCached {
    /// The byte that fills a block.
    fn byte_at(&self, lba: u32) -> u8 {
        let mut block = [0; BLOCK];
        self.memory.read_at(&mut block, u64::from(lba) * BLOCK as u64).unwrap();
        block[0]
    }
}

fn serve_cached() -> (InProcess, Arc<PartlyCached>) {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let memory = memory_disk();
    let gated = Arc::new(GatedDisk::new(memory.clone()));
    let disk = Arc::new(PartlyCached { memory, gated: gated.clone(), buffers: Mutex::default() });
    let config = server_config(vec![target_config(TARGET, vec![lun(0, disk.clone())])]);
    (InProcess::start(runtime, config, IoConfig::default(), vec![gated]), disk)
}

/// A command for one block. A write fills it with the given byte.
#[derive(Clone, Copy)]
enum Io {
    Read(u32),
    Write(u32, u8),
}
use Io::{Read, Write};

/// Sends the commands in one TCP segment.
fn send_together(peer: &mut Peer, commands: &[Io]) {
    let mut bytes = Vec::new();
    for command in commands {
        let frame = match *command {
            Read(lba) => peer.command_frame(0, &rw10(0x28, lba, 1), 0xc1, 512),
            Write(lba, byte) => peer.command_frame(0, &rw10(0x2a, lba, 1), 0xa1, 512).data(vec![byte; BLOCK]),
        };
        bytes.extend(frame.bytes(peer.digests));
    }
    peer.send_bytes(&bytes);
}

/// A status, and the byte that fills the data of a read.
type Answer = (u8, Option<u8>);

const WRITTEN: Answer = (GOOD, None);

const fn holds(byte: u8) -> Answer {
    (GOOD, Some(byte))
}

/// The next `count` answers, in the order of their commands.
fn answers(peer: &mut Peer, count: usize) -> Vec<Answer> {
    let mut by_tag = BTreeMap::new();
    while by_tag.len() < count {
        let frame = peer.receive().expect("the session lives");
        if frame.opcode() == opcode::NOP_IN {
            continue;
        }
        peer.exp_stat_sn = frame.word_at(24).wrapping_add(1);
        let byte = (frame.opcode() == opcode::DATA_IN).then(|| frame.data[0]);
        assert!(byte.is_none_or(|byte| frame.data == [byte; BLOCK]));
        assert!(frame.bhs[3] != GOOD || frame.bhs[1] & 0x06 == 0, "a residual: {frame:02x?}");
        by_tag.insert(frame.word_at(16), (frame.bhs[3], byte));
    }
    by_tag.into_values().collect()
}

fn run_together(peer: &mut Peer, commands: &[Io]) -> Vec<Answer> {
    send_together(peer, commands);
    answers(peer, commands.len())
}

/// Repeats reads and a write until they run as one batch, and returns how often. On a busy machine a call can
/// be slow, after which the server avoids its event loop for a while.
fn await_batch(peer: &mut Peer, disk: &PartlyCached) -> u64 {
    let mut rounds = 0;
    wait_until("commands run as a batch", || {
        rounds += 1;
        disk.buffers.lock().unwrap().clear();
        let found = run_together(peer, &[Read(900), Write(901, 1), Read(902)]);
        assert_eq!(found, [holds(0), WRITTEN, holds(0)]);
        // Only the reads of one batch share a buffer. Separate allocations have a header between them.
        matches!(&disk.buffers.lock().unwrap()[..], [first, second] if first.end == second.start)
    });
    rounds
}

#[test]
fn commands_that_arrive_together_run_as_a_batch_and_are_counted() {
    let (server, disk) = serve_cached();
    let mut peer = server.login(1);
    let rounds = await_batch(&mut peer, &disk);
    assert_eq!(disk.byte_at(901), 1);
    let totals = server.handle().totals().operations;
    let (read, written) = (totals.of(Operation::Read), totals.of(Operation::Write));
    assert_eq!((read.count, read.bytes), (2 * rounds, 1024 * rounds));
    assert_eq!((written.count, written.bytes), (rounds, 512 * rounds));
}

#[test]
fn each_read_gets_its_own_data_also_around_a_cache_miss() {
    let (server, disk) = serve_cached();
    disk.gated.open();
    let mut peer = server.login(1);
    let blocks = (0..40).map(|at| (if at == 36 { SLOW } else { at.into() }, at + 1));
    let (writes, reads): (Vec<_>, Vec<_>) = blocks.map(|(lba, byte)| (Write(lba, byte), Read(lba))).unzip();
    assert_eq!(run_together(&mut peer, &writes), [WRITTEN; 40]);
    await_batch(&mut peer, &disk);
    assert_eq!(run_together(&mut peer, &reads), Vec::from_iter((1..=40).map(holds)));
}

#[test]
fn overlapping_commands_keep_their_order() {
    let (server, disk) = serve_cached();
    disk.gated.open();
    let mut peer = server.login(1);
    for lba in [0, SLOW] {
        await_batch(&mut peer, &disk);
        let commands = [Write(5, 9), Read(lba), Write(lba, 1), Read(lba), Write(lba, 2), Read(lba), Read(5)];
        let expected = [WRITTEN, holds(0), WRITTEN, holds(1), WRITTEN, holds(2), holds(9)];
        assert_eq!(run_together(&mut peer, &commands), expected);
    }
}

#[test]
fn hung_write_delays_only_the_commands_that_overlap_it() {
    let (server, disk) = serve_cached();
    let mut peer = server.login(1);
    await_batch(&mut peer, &disk);
    send_together(&mut peer, &[Read(901), Write(1, 1), Write(SLOW, 2), Write(2, 3), Read(3), Read(SLOW)]);
    assert_eq!(answers(&mut peer, 4), [holds(1), WRITTEN, WRITTEN, holds(0)]);
    assert_no_response(&mut peer);
    disk.gated.open();
    assert_eq!(answers(&mut peer, 2), [WRITTEN, holds(2)]);
    assert_eq!((disk.gated.passed(), disk.byte_at(1), disk.byte_at(2)), (1, 1, 3));
}

#[test]
fn fence_drains_a_batch_and_refuses_later_ones() {
    let (server, disk) = serve_cached();
    let (mut fenced, mut survivor) = (server.login(1), server.login(2));
    assert_eq!(fenced.reserve_out(0, 0, 0, 1, 0), GOOD, "REGISTER");
    assert_eq!(fenced.reserve_out(0, 1, 1, 0, 0), GOOD, "RESERVE");
    assert_eq!(survivor.reserve_out(0, 0, 0, 2, 0), GOOD, "REGISTER");
    await_batch(&mut fenced, &disk);
    send_together(&mut fenced, &[Write(1, 1), Write(SLOW, 1)]);
    assert_eq!(answers(&mut fenced, 1), [WRITTEN]);
    disk.gated.await_writes(1);

    let list = [2_u64, 1, 0].map(u64::to_be_bytes).concat();
    let preempt = survivor.command_frame(0, &[0x5f, 4, 5, 0, 0, 0, 0, 0, 24, 0], 0xa1, 24).data(list);
    survivor.send(&preempt);
    assert_no_response(&mut survivor);
    disk.gated.open();
    assert_eq!(answers(&mut survivor, 1), [(GOOD, None)]);
    assert_eq!(disk.byte_at(SLOW), 1);
    assert_eq!(answers(&mut fenced, 1), [WRITTEN]);

    await_batch(&mut survivor, &disk);
    assert!(fenced.is_ready(0));
    let found = run_together(&mut fenced, &[Read(1), Write(2, 7), Write(3, 7), Read(4)]);
    assert_eq!(found, [holds(1), (CONFLICT, None), (CONFLICT, None), holds(0)]);
    assert_eq!((disk.byte_at(2), disk.byte_at(3)), (0, 0));
}

#[test]
fn panic_in_a_batch_fails_its_write_and_all_later_ones() {
    let (server, disk) = serve_cached();
    let mut peer = server.login(1);
    await_batch(&mut peer, &disk);
    disk.gated.set_defective(true);
    disk.gated.open();
    let failed = (CHECK_CONDITION, None);
    assert_eq!(run_together(&mut peer, &[Read(901), Write(SLOW, 1), Read(2)]), [holds(1), failed, holds(0)]);
    assert_eq!(run_together(&mut peer, &[Write(1, 1), Write(2, 1), Read(3)]), [failed, failed, holds(0)]);
}
