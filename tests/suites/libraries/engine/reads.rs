//! Reads are atomic with respect to writes, even if the underlying disk is not.

use std::io::IoSlice;

use lunkeep_target::image::{BlockStatus, DiskError, Geometry};

use super::*;

/// A disk that writes each block in two halves with a pause between them, as a page cache may.
#[derive(Debug)]
struct TearingDisk {
    bytes: std::sync::Mutex<Vec<u8>>,
    geometry: Geometry,
    flush_gate: std::sync::Mutex<()>,
}

impl TearingDisk {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            bytes: vec![0; 16 << 20].into(),
            geometry: memory_disk().geometry(),
            flush_gate: ().into(),
        })
    }
}

impl Disk for TearingDisk {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<(), DiskError> {
        buf.copy_from_slice(&self.bytes.lock().unwrap()[usize::try_from(offset).unwrap()..][..buf.len()]);
        Ok(())
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.read_at(buf, offset).map(|()| true)
    }

    fn write_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        let data: Vec<u8> = bufs.iter().flat_map(|buf| buf.iter().copied()).collect();
        for (at, half) in (usize::try_from(offset).unwrap()..).step_by(BLOCK / 2).zip(data.chunks(BLOCK / 2))
        {
            self.bytes.lock().unwrap()[at..at + half.len()].copy_from_slice(half);
            std::thread::sleep(Duration::from_micros(200));
        }
        Ok(())
    }

    fn write_zeroes(&self, offset: u64, len: u64, _: bool) -> Result<(), DiskError> {
        self.write_at(&[IoSlice::new(&vec![0; usize::try_from(len).unwrap()])], offset)
    }

    fn flush(&self) -> Result<(), DiskError> {
        drop(self.flush_gate.lock());
        Ok(())
    }

    fn block_status(&self, _: u64, len: u64) -> Result<(BlockStatus, u64), DiskError> {
        Ok((BlockStatus::Mapped, len))
    }

    fn close(&self) -> Result<(), DiskError> {
        Ok(())
    }
}

const LEN: usize = 2 * BLOCK;

/// Repeatedly fills the first two blocks with a new uniform value, using every kind of write command.
fn change_repeatedly(peer: &mut Peer) {
    let compare_and_write = [0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0];
    let or_write = [0x8b, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0];
    let unmap_list = [[0, 22, 0, 16, 0, 0, 0, 0], [0; 8], [0, 0, 0, 2, 0, 0, 0, 0]].concat();
    for _ in 0..20 {
        for (cdb, data) in [
            (&rw10(0x2a, 0, 2)[..], vec![1; LEN]),
            (&compare_and_write, [[1; LEN], [2; LEN]].concat()),
            (&or_write, vec![4; LEN]),
            (&rw10(0x41, 0, 2), vec![9; BLOCK]),
            (&[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], unmap_list.clone()),
        ] {
            assert_eq!(peer.command_out(0, cdb, &data).status, GOOD, "{cdb:x?}");
        }
    }
}

/// How many results of `read` were not uniform while another session kept writing.
fn torn_reads(disk: &Arc<TearingDisk>, mut read: impl FnMut(&mut Peer) -> Vec<u8>) -> usize {
    let server = serve_with(|config| config.targets[0].luns[0] = lun(0, disk.clone()));
    let (mut reader, mut writer) = (server.login(1), server.login(2));
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| {
            change_repeatedly(&mut writer);
        });
        let reads = std::iter::from_fn(|| (!writing.is_finished()).then(|| read(&mut reader)));
        reads.filter(|data| data.iter().any(|byte| *byte != data[0])).count()
    })
}

#[test]
fn reads_never_return_partly_written_data() {
    assert_eq!(torn_reads(&TearingDisk::new(), |peer| peer.read_blocks(0, 0, 2, 512).data), 0);
}

#[test]
fn negative_control_unlocked_read_is_torn() {
    let disk = TearingDisk::new();
    assert!(torn_reads(&disk, |_| disk.bytes.lock().unwrap()[..LEN].to_vec()) > 0);
}

/// The write must not wait for the queued Data-In PDUs, and must not change their data.
#[test]
fn unsent_read_data_is_isolated_from_later_write() {
    const READS: usize = 12;
    const ORDERED_WRITE: u8 = 0xa2;
    let server = serve();
    server.disks[0].open();
    let (mut reader, mut writer) = (server.login(1), server.login(2));
    // Read more than the socket buffers hold, so that some responses queue in the target.
    for _ in 0..READS {
        let read = reader.command_frame(0, &rw10(0x28, 0, 2048), 0xc1, 1 << 20);
        reader.send(&read);
    }
    let handle = server.handle();
    wait_until("the reads have run", || handle.totals().operations.of(Operation::Read).count == READS as u64);
    let write = writer.command_frame(0, &rw10(0x2a, 2047, 1), ORDERED_WRITE, 512).data(vec![2; BLOCK]);
    writer.send(&write);
    assert_eq!(writer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    let mut data = Vec::new();
    while data.len() < READS << 20 {
        data.extend(reader.expect(opcode::DATA_IN).data);
    }
    assert!(data.iter().all(|byte| *byte == 0));
}

#[test]
fn fua_write_does_not_block_reads_while_flushing() {
    let disk = TearingDisk::new();
    let server = serve_with(|config| config.targets[0].luns[0] = lun(0, disk.clone()));
    let (mut writer, mut reader) = (server.login(1), server.login(2));
    let flush_hangs = disk.flush_gate.lock().unwrap();
    let mut fua = rw10(0x2a, 0, 1);
    fua[1] = 0x08;
    // Send more commands than the LUN's queue depth.
    for _ in 0..100 {
        let write = writer.command_frame(0, &fua, 0xa1, 512).data(vec![3; BLOCK]);
        writer.send(&write);
    }
    assert_no_response(&mut writer);
    assert_eq!(reader.read_blocks(0, 0, 1, 512).data, [3; BLOCK]);
    drop(flush_hangs);
    (0..100).for_each(|_| assert_eq!(writer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD));
}
