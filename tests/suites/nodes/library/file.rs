//! A disk as a file: any offset and length, and the I/O traits of `std` and tokio.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::thread;

use futures_util::FutureExt as _;
use lunkeep_initiator::{Disk, DiskFile, ErrorKind, blocking};
use lunkeep_target::EmbeddedLun;
use lunkeep_tests::random::{self, Random};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::runtime::Runtime;

use crate::library::Lab;

const SMALL: u64 = 600 << 10;

/// The calls that a real file and both kinds of disk have in common.
trait AnyFile: Read + Write + Seek {
    fn get(&self, offset: u64, len: usize) -> Vec<u8>;
    fn put(&self, offset: u64, data: &[u8]);
    fn zero(&self, offset: u64, len: usize);
}

fn read_up_to(file: &impl FileExt, offset: u64, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    let count = file.read_at(&mut data, offset).unwrap();
    data.truncate(count);
    data
}

impl AnyFile for File {
    fn get(&self, offset: u64, len: usize) -> Vec<u8> {
        read_up_to(self, offset, len)
    }

    fn put(&self, offset: u64, data: &[u8]) {
        self.write_all_at(data, offset).unwrap();
    }

    fn zero(&self, offset: u64, len: usize) {
        self.put(offset, &vec![0; len]);
    }
}

impl AnyFile for blocking::Disk {
    fn get(&self, offset: u64, len: usize) -> Vec<u8> {
        read_up_to(self, offset, len)
    }

    fn put(&self, offset: u64, data: &[u8]) {
        self.write_all_at(data, offset).unwrap();
    }

    fn zero(&self, offset: u64, len: usize) {
        self.write_zeroes(offset, len as u64).unwrap();
    }
}

/// Makes the calls of tokio's traits look like those of `std`.
struct AsyncFile {
    file: DiskFile,
    runtime: Runtime,
}

impl Read for AsyncFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.runtime.block_on(self.file.read(buffer))
    }
}

impl Write for AsyncFile {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.runtime.block_on(self.file.write(data))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.runtime.block_on(self.file.flush())
    }
}

impl Seek for AsyncFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.runtime.block_on(self.file.seek(to))
    }
}

impl AnyFile for AsyncFile {
    fn get(&self, offset: u64, len: usize) -> Vec<u8> {
        self.runtime.block_on(self.file.disk().read(offset, len as u64)).unwrap().to_vec()
    }

    fn put(&self, offset: u64, data: &[u8]) {
        self.runtime.block_on(self.file.disk().write(offset, data.to_vec())).unwrap();
    }

    fn zero(&self, offset: u64, len: usize) {
        self.runtime.block_on(self.file.disk().write_zeroes(offset, len as u64)).unwrap();
    }
}

/// Makes the call that `seed` chooses, and returns all that it shows. No write crosses the end, where a real file
/// would grow.
fn random_call(file: &mut dyn AnyFile, seed: u64) -> (Vec<u8>, Result<u64, io::ErrorKind>) {
    let mut random = Random::new(seed);
    let len_max = [3, 600, 5000, 300_000][random.index(4)];
    let unit = [1, 1, 512][random.index(3)];
    let mut data = vec![0; random.index(len_max) / unit * unit];
    random.fill(&mut data);
    let offset = random.below(SMALL - data.len() as u64 + 1) / unit as u64 * unit as u64;
    let distance = i64::try_from(random.below(2 * SMALL)).unwrap() - i64::try_from(SMALL).unwrap();
    let position = file.stream_position().unwrap();
    let mut result = Ok(0);
    match random.index(9) {
        0 => data = file.get(offset, data.len()),
        1 => file.put(offset, &data),
        2 => file.zero(offset, data.len()),
        3 => result = file.read(&mut data).map(|count| count as u64),
        4 if position + data.len() as u64 <= SMALL => result = file.write(&data).map(|count| count as u64),
        5 => result = file.seek(SeekFrom::Start(offset)),
        6 => result = file.seek(SeekFrom::Current(distance / 4)),
        7 => result = file.seek(SeekFrom::End(distance / 64)),
        _ => file.flush().unwrap(),
    }
    (data, result.map_err(|error| error.kind()))
}

fn compare_with_a_real_file(disk: &mut dyn AnyFile, test: &str) {
    let mut real = tempfile::tempfile().unwrap();
    real.set_len(SMALL).unwrap();
    let mut seeds = Random::new(random::seed(test));
    for step in 0..600 {
        let seed = seeds.next_u64();
        assert!(random_call(disk, seed) == random_call(&mut real, seed), "step {step}");
        assert_eq!(disk.stream_position().unwrap(), real.stream_position().unwrap(), "step {step}");
    }
    let size = usize::try_from(SMALL).unwrap();
    assert!(disk.get(0, size) == real.get(0, size));

    assert_eq!(disk.seek(SeekFrom::End(-3)).unwrap(), SMALL - 3);
    assert_eq!(disk.write(b"12345").unwrap(), 3);
    assert_eq!(disk.write(b"45").unwrap_err().kind(), io::ErrorKind::StorageFull);
    assert_eq!(disk.read(&mut [0; 1]).unwrap(), 0);
    assert_eq!(disk.seek(SeekFrom::Current(i64::MIN)).unwrap_err().kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn blocking_disk_behaves_like_a_real_file() {
    for block_size in [512, 4096] {
        let lab = Lab::with(EmbeddedLun::memory(SMALL).block_size(block_size));
        let mut disk = blocking::Disk::open(lab.node(1)).unwrap();
        compare_with_a_real_file(&mut disk, "blocking_disk_behaves_like_a_real_file");
    }
}

#[test]
fn asynchronous_disk_behaves_like_a_real_file() {
    let lab = Lab::with(EmbeddedLun::memory(SMALL));
    let runtime = Runtime::new().unwrap();
    let file = runtime.block_on(lab.node(1).acquire()).unwrap().file();
    compare_with_a_real_file(&mut AsyncFile { file, runtime }, "asynchronous_disk_behaves_like_a_real_file");
}

#[test]
fn threads_that_write_to_one_block_keep_each_others_bytes() {
    let lab = Lab::start();
    let disk = blocking::Disk::open(lab.node(1)).unwrap();
    thread::scope(|scope| {
        for offset in 0..4 {
            let disk = disk.clone();
            scope.spawn(move || {
                for value in 1..=100 {
                    disk.put(offset, &[value]);
                    assert_eq!(disk.get(offset, 1), [value], "at {offset}");
                }
            });
        }
    });
    assert_eq!(disk.get(0, 5), [100, 100, 100, 100, 0]);
}

#[tokio::test]
async fn write_of_a_byte_does_not_undo_a_write_of_its_whole_block() {
    let lab = Lab::start();
    let disk = lab.node(1).open().await.unwrap();
    // The byte's block is read first. Without the lock, it would be written back last.
    tokio::try_join!(disk.write(0, vec![1]), disk.write(0, vec![2; 512])).unwrap();
    assert_eq!(disk.read(1, 511).await.unwrap(), vec![2; 511]);
}

#[tokio::test]
async fn request_of_any_length_is_done_whole_or_refused_whole() {
    let lab = Lab::with(EmbeddedLun::memory(70 << 20));
    let disk: Disk = lab.node(1).open().await.unwrap();
    let data = b"seven b".repeat(10_000_000);
    disk.write(100, data.clone()).await.unwrap();
    let error = disk.write(4 << 20, data.clone()).await.unwrap_err();
    assert_eq!((error.kind(), error.is_outcome_unknown()), (ErrorKind::InvalidInput, false));
    assert!(disk.read(100, data.len() as u64).await.unwrap() == data);
}

#[tokio::test]
async fn cancelled_write_does_not_count_as_the_next_one() {
    let lab = Lab::start();
    let mut file = lab.node(1).open().await.unwrap().file();
    assert!(file.write(b"cancelled").now_or_never().is_none());
    file.write_all(b"next").await.unwrap();
    assert_eq!(file.stream_position().await.unwrap(), 4);
    assert_eq!(file.disk().read(0, 4).await.unwrap(), &b"next"[..]);
}

#[test]
fn errors_have_fitting_kinds_and_keep_their_cause() {
    let lab = Lab::with(EmbeddedLun::memory(SMALL).read_only(true));
    let mut disk = blocking::Disk::open(lab.node(1)).unwrap();
    assert_eq!(disk.write(b"a").unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);

    let lab = Lab::start();
    let mut old = blocking::Claim::acquire(lab.node(1)).unwrap();
    let busy = blocking::Claim::acquire(lab.node(2)).unwrap_err();
    let _new = blocking::Claim::take_over(lab.node(2).allow_overlap(true), busy.owner().unwrap()).unwrap();
    assert_eq!(io::Error::from(busy).kind(), io::ErrorKind::ResourceBusy);
    let fenced = old.write(b"a").unwrap_err();
    assert_eq!(fenced.kind(), io::ErrorKind::StaleNetworkFileHandle);
    assert_eq!(fenced.downcast::<lunkeep_initiator::Error>().unwrap().kind(), ErrorKind::ClaimLost);
}
