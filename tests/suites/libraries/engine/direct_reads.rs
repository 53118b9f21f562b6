//! Long reads that miss the page cache bypass it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use lunkeep_target::backend::IoEngine;
use lunkeep_target::backend::file::{HostFile, HostFileError};
use lunkeep_tests::mount::Mount;
use lunkeep_tests::probe::{flush, sense};
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::random::Random;
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, report};
use rustix::fs::{Advice, AtFlags, CWD, StatxFlags, fadvise, statx};

use super::*;

const SIZE: usize = 32 << 20;
const LONG: usize = 128 << 10;

/// A served raw image with random data.
struct Image {
    peer: Peer,
    _server: InProcess,
    file: Arc<HostFile>,
    data: Vec<u8>,
}

impl Image {
    /// Nothing of the image is cached. `None`: the test is skipped.
    fn serve(path: &str, access: Access) -> Option<Self> {
        let mut data = vec![0; SIZE];
        Random::new(3).fill(&mut data);
        fs::write(path, &data).unwrap();
        let alignment =
            statx(CWD, path, AtFlags::empty(), StatxFlags::DIOALIGN).unwrap().stx_dio_offset_align;
        if alignment == 0 || IoEngine::io_uring_error().is_some() {
            report::skip("", "direct reads need io_uring and STATX_DIOALIGN");
            return None;
        }
        foreign::available(&["fincore"]).then_some(())?;
        let file = Arc::new(HostFile::open(path.as_ref(), access).unwrap());
        let environment: Arc<dyn Environment> = Arc::new(HostEnvironment);
        let disk = Format::Raw.open(file.clone(), access, &environment).unwrap();
        let server = serve_with(|config| config.targets[0].luns[0] = lun(0, disk));
        File::open(path).unwrap().sync_all().unwrap();
        let image = Self { peer: server.login(1), _server: server, file, data };
        image.evict();
        Some(image)
    }

    fn path(&self) -> &Path {
        self.file.path()
    }

    fn cached(&self) -> usize {
        let mut fincore = foreign::command("fincore");
        let bytes =
            run(fincore.args(["--bytes", "--noheadings", "--output", "RES"]).arg(self.path()), TIMEOUT);
        bytes.expect_success().trim().parse().unwrap()
    }

    /// Starts the writeback of dirty pages, without taking its error.
    fn evict(&self) {
        wait_until("the image has left the cache", || {
            fadvise(File::open(self.path()).unwrap(), 0, None, Advice::DontNeed).unwrap();
            self.cached() == 0
        });
    }

    /// Checks the image's data with reads of `len` bytes, `depth` at a time.
    ///
    /// The order is random. A sequential scan can start the kernel's read-ahead, and on a busy machine that stays
    /// ahead of the scan, so that no read misses the cache.
    fn scan(&mut self, len: usize, depth: usize) {
        let mut offsets: Vec<usize> = (0..SIZE).step_by(len).collect();
        let mut random = Random::new(4);
        for last in 1..offsets.len() {
            offsets.swap(last, random.index(last + 1));
        }
        for batch in offsets.chunks(depth) {
            self.check_reads(batch, len);
        }
    }

    /// Sends one read of `len` bytes for each of `offsets`, all at once, and checks the data.
    fn check_reads(&mut self, offsets: &[usize], len: usize) {
        let first = self.peer.tag;
        let mut commands = Vec::new();
        for offset in offsets {
            let lba = u32::try_from(offset / BLOCK).unwrap();
            let cdb = rw10(0x28, lba, u16::try_from(len / BLOCK).unwrap());
            let frame = self.peer.command_frame(0, &cdb, 0xc1, u32::try_from(len).unwrap());
            commands.extend(frame.bytes(Default::default()));
        }
        self.peer.send_bytes(&commands);
        let mut left = len * offsets.len();
        while left > 0 {
            let pdu = self.peer.expect(opcode::DATA_IN);
            let at = offsets[(pdu.word_at(16) - first) as usize] + pdu.word_at(40) as usize;
            assert!(pdu.data == self.data[at..at + pdu.data.len()], "at {at}");
            left -= pdu.data.len();
        }
    }

    fn is_mostly_cached(&self) -> bool {
        self.cached() > SIZE / 2
    }
}

#[test]
#[ignore = "system tier"]
fn first_long_read_is_direct_and_second_is_cached() {
    let folder = Folder::new();
    let Some(mut image) = Image::serve(&folder.name("a.raw"), Access::ReadWrite) else { return };
    // The scan must see writes that are only in the cache.
    for at in [5 << 20, (20 << 20) + 512, SIZE - BLOCK] {
        image.data[at..at + BLOCK].fill(7);
        assert_eq!(sense(&image.peer.write16(0, (at / BLOCK) as u64, &[7; BLOCK], BLOCK)), None);
    }
    image.scan(LONG, 8);
    assert!(!image.is_mostly_cached());
    assert!(matches!(HostFile::open(image.path(), Access::ReadOnly), Err(HostFileError::InUse { .. })));
    image.scan(LONG, 8);
    assert!(image.is_mostly_cached());
}

#[test]
#[ignore = "system tier"]
fn short_reads_serial_reads_and_shared_images_are_cached_at_once() {
    let folder = Folder::new();
    for (name, access, len, depth) in [
        ("short", Access::ReadWrite, LONG / 2, 8),
        ("serial", Access::ReadWrite, LONG, 1),
        ("read-only", Access::ReadOnly, LONG, 8),
        ("parent", Access::ReadWrite, LONG, 8),
    ] {
        let Some(mut image) = Image::serve(&folder.name(name), access) else { return };
        if name == "parent" {
            image.file.share().unwrap();
        }
        image.scan(len, depth);
        assert!(image.is_mostly_cached(), "{name}");
    }
}

/// Linux reports a failed writeback to the next direct read, whichever blocks that reads.
#[test]
#[ignore = "system tier"]
fn failed_writeback_fails_the_flush_and_no_direct_read() {
    let folder = Folder::new();
    let Some(device) = Mount::tmpfs(&folder, "48M") else { return };
    let Some(host) = Mount::ext4(&folder, &device.name("device")) else { return };
    let Some(mut image) = Image::serve(&host.name("a.raw"), Access::ReadWrite) else { return };
    assert!(fs::write(device.name("filler"), vec![1; 48 << 20]).is_err());
    // New blocks, for which the device has no room.
    File::options().write(true).open(image.path()).unwrap().write_all_at(&[1; LONG], SIZE as u64).unwrap();
    image.evict();
    image.scan(LONG, 8);
    // The first direct read meets the error, so one is enough.
    assert!(image.cached() < SIZE, "no read was direct");
    assert!(flush(&mut image.peer, 0).is_some());
}
