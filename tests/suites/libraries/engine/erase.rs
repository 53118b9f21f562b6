//! SANITIZE and FORMAT UNIT, checked against the raw bytes of the image file.

use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use lunkeep_target::backend::file::HostFile;
use lunkeep_target::device::SavedParameters;
use lunkeep_target::image::CreateOptions;
use lunkeep_target::limits::LONG_WRITES_MAX;
use lunkeep_target::store::{ParameterStore, StoreError};

use super::*;

/// Bytes that no image format writes by itself.
const SECRET: &[u8; 16] = b"\x93lunkeep-secret\x07";
const BLOCK_ERASE: [u8; 10] = [0x48, 0x02, 0, 0, 0, 0, 0, 0, 0, 0];
const FORMAT_UNIT: [u8; 6] = [0x04, 0, 0, 0, 0, 0];
const UNIT: u64 = 1 << 20;

/// Opens the image at `path`, creating it if necessary.
fn open(format: Format, path: &Path) -> Arc<dyn Disk> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    if !path.exists() {
        let file = HostFile::create_new(path).unwrap();
        let block_size = (format != Format::Raw).then_some(UNIT);
        let options = CreateOptions { block_size, ..CreateOptions::dynamic(8 << 20) };
        format.create(&file, &options, &*env).unwrap();
    }
    format.open(Arc::new(HostFile::open(path, Access::ReadWrite).unwrap()), Access::ReadWrite, &env).unwrap()
}

/// Whether the secret appears anywhere in the file.
fn holds_secret(path: &Path) -> bool {
    let mut file = std::fs::File::open(path).unwrap();
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0)).unwrap();
    file.read_to_end(&mut bytes).unwrap();
    // `contains` skips most of the file, and is fast even in a debug build.
    let candidates = bytes.chunks(BLOCK).enumerate().filter(|(_, block)| block.contains(&SECRET[0]));
    let mut offsets = candidates.flat_map(|(number, _)| number * BLOCK..(number + 1) * BLOCK);
    offsets.any(|at| bytes.get(at..).is_some_and(|rest| rest.starts_with(SECRET)))
}

/// Serves an image as LUN 0, fills parts of it with the secret, unmaps one of them, and runs `erase`.
fn assert_erases_secret(format: Format, erase: impl FnOnce(&mut Peer)) {
    let folder = lunkeep_tests::target::Folder::new();
    let path = folder.file("image");
    let disk = Arc::new(GatedDisk::new(open(format, &path)));
    disk.open();
    let server = serve_with(|config| config.targets[0].luns[0] = lun(0, disk.clone()));
    server.disks[1].open();
    let mut peer = server.login(1);
    let secret = SECRET.repeat(64 * BLOCK / SECRET.len());
    for lba in [0, 100, 4096, 8192, 16384 - 64] {
        assert_eq!(peer.write_blocks(0, lba, &secret, BLOCK).status, GOOD);
    }
    assert_eq!(peer.command_in(0, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0).status, GOOD);
    assert!(holds_secret(&path), "{format:?}: the secret never reached the file");
    let mut list = [0; 24];
    (list[1], list[3], list[14], list[18]) = (22, 16, 0x10, 0x08);
    peer.command_out(0, &[0x42, 0, 0, 0, 0, 0, 0, 0, 24, 0], &list);
    erase(&mut peer);
    assert_eq!(peer.command_in(0, &[0; 6], 0).status, GOOD);
    assert!(!holds_secret(&path), "{format:?}: the old bytes are still in the file");
    drop(server);
    disk.close().unwrap();
    assert!(!holds_secret(&path), "{format:?}: the secret reappeared when the image was closed");
}

#[test]
fn sanitize_and_format_unit_remove_old_data() {
    for format in [Format::Raw, Format::Vhd, Format::Vhdx] {
        for cdb in [&BLOCK_ERASE[..], &FORMAT_UNIT] {
            assert_erases_secret(format, |peer| {
                assert_eq!(peer.command_in(0, cdb, 0).status, GOOD);
                for lba in [0, 100, 4096, 8192, 16384 - 64] {
                    assert_eq!(peer.read_blocks(0, lba, 64, 512).data, vec![0; 64 * BLOCK]);
                }
                let mut status = [0; 16];
                (status[0], status[1], status[13]) = (0x9e, 0x12, 24);
                let told = peer.command_in(0, &status, 24).data;
                assert_eq!(
                    (&told[16..20], told[20]),
                    (&[0, 0, 0x40, 0][..], 1),
                    "{format:?}: all blocks must be deallocated"
                );
            });
        }
    }
}

#[test]
fn sanitize_overwrite_fills_every_block() {
    for format in [Format::Raw, Format::Vhd, Format::Vhdx] {
        assert_erases_secret(format, |peer| {
            let list = [&[0x03, 0, 0, 4], &b"\xde\xad\xbe\xef"[..]].concat();
            assert_eq!(peer.command_out(0, &[0x48, 1, 0, 0, 0, 0, 0, 0, 8, 0], &list).status, GOOD);
            for lba in [0, 5000, 16384 - 64] {
                assert_eq!(
                    peer.read_blocks(0, lba, 64, 512).data,
                    b"\xde\xad\xbe\xef".repeat(64 * BLOCK / 4)
                );
            }
        });
    }
}

#[test]
fn sanitize_drains_writes_and_rejects_reads() {
    let server = serve();
    let mut peer = server.login(1);
    begin_write(&mut peer, 0, 0);
    server.disks[0].await_writes(1);
    let frame = peer.command_frame(0, &BLOCK_ERASE, 0x81, 0);
    peer.send(&frame);
    assert_no_response(&mut peer);
    let mut other = Peer::login(server.portal(), TARGET, 2);
    let mut refused = other.read_blocks(0, 0, 1, 512);
    while refused.sense_code().is_some_and(|(key, ..)| key == 6) {
        refused = other.read_blocks(0, 0, 1, 512);
    }
    assert_eq!(refused.sense_code(), Some((2, 0x04, 0x1b)));
    assert_eq!(refused.sense[15] & 0x80, 0x80, "the sense data has no progress indication");
    server.disks[0].open();
    for _ in 0..2 {
        assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    }
    assert_eq!(other.read_blocks(0, 0, 1, 512).data, vec![0; BLOCK], "the write survived the erase");
}

#[test]
fn sanitize_waits_for_queued_writes() {
    let server = serve();
    let mut peer = server.login(1);
    let running = u32::try_from(LONG_WRITES_MAX).unwrap();
    for number in 0..=running {
        // WRITE SAME of 1 MiB.
        let cdb = rw10(0x41, number * 2048, 2048);
        let frame = peer.command_frame(0, &cdb, 0xa1, 512).data(vec![0xee; BLOCK]);
        peer.send(&frame);
    }
    server.disks[0].await_writes(LONG_WRITES_MAX);
    let frame = peer.command_frame(0, &BLOCK_ERASE, 0x81, 0);
    peer.send(&frame);
    assert_no_response(&mut peer);
    server.disks[0].open();
    for _ in 0..running + 2 {
        assert_eq!(peer.expect(opcode::SCSI_RESPONSE).bhs[3], GOOD);
    }
    for number in 0..=running {
        assert_eq!(peer.read_blocks(0, number * 2048, 1, 512).data, vec![0; BLOCK], "write {number}");
    }
}

/// A parameter store that can simulate a full disk.
#[derive(Debug, Default)]
struct FailingStore {
    kept: MemoryParameters,
    full: AtomicBool,
}

impl ParameterStore for FailingStore {
    fn load(&self) -> Result<Option<SavedParameters>, StoreError> {
        self.kept.load()
    }

    fn save(&self, parameters: &SavedParameters) -> Result<(), StoreError> {
        if self.full.load(Ordering::SeqCst) {
            let source = std::io::ErrorKind::StorageFull.into();
            return Err(StoreError::Host { action: "write", path: "parameters.json".into(), source });
        }
        self.kept.save(parameters)
    }
}

#[test]
fn sanitize_fails_without_erasing_if_state_cannot_be_saved() {
    let parameters = Arc::new(FailingStore::default());
    let server = serve_with(|config| {
        let unit = &config.targets[0].luns[0].unit;
        let (device, disk) = (unit.device.clone(), unit.disk.clone());
        let (reservations, parameters) = (ReservationConfig::in_memory(), parameters.clone());
        config.targets[0].luns[0].unit = Arc::new(UnitConfig { device, disk, reservations, parameters });
    });
    server.disks[0].open();
    let mut peer = server.login(1);
    assert_eq!(peer.write_blocks(0, 0, &[7; BLOCK], BLOCK).status, GOOD);
    parameters.full.store(true, Ordering::SeqCst);
    for immediate in [0, 0x80] {
        let mut cdb = BLOCK_ERASE;
        cdb[1] |= immediate;
        let answer = peer.command_in(0, &cdb, 0);
        assert_eq!((answer.status, answer.sense_code()), (CHECK_CONDITION, Some((4, 0x44, 0))));
        assert_eq!(peer.read_blocks(0, 0, 1, 512).data, vec![7; BLOCK]);
    }
    parameters.full.store(false, Ordering::SeqCst);
    assert_eq!(peer.command_in(0, &BLOCK_ERASE, 0).status, GOOD);
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, vec![0; BLOCK]);
}
