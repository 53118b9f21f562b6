//! Tests of host file I/O, locking and sidecars.

use std::process::Command;

use uuid::Uuid;

use super::*;
use crate::backend::file::HostEnvironment;
use crate::image::sidecar::{Mark, MetadataSidecar, PAGE_WORDS};

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn read(file: &HostFile, offset: u64, len: usize) -> Vec<u8> {
    let mut buf = vec![0xee; len];
    file.read_exact_at(&mut buf, offset).unwrap();
    buf
}

/// A sync leaves no trace that a test could see without root. But the kernel refuses to sync `/dev/null`
/// (EINVAL in fdatasync(2)), so the error shows that it was asked.
#[test]
fn sync_reaches_the_kernel_and_returns_its_error() {
    let folder = folder();
    let mut file = HostFile::create_new(&folder.path().join("f.raw")).unwrap();
    file.sync_data().unwrap();
    file.file = Arc::new(File::open("/dev/null").unwrap());
    assert_eq!(file.sync_data().unwrap_err().kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn long_buffer_list_is_written_in_order() {
    let folder = folder();
    let file = HostFile::create_new(&folder.path().join("f")).unwrap();
    let bytes: Vec<u8> = (0..5000u32).map(|i| i.to_le_bytes()[0]).collect();
    let bufs: Vec<IoSlice<'_>> = bytes.chunks(2).flat_map(|b| [IoSlice::new(&[]), IoSlice::new(b)]).collect();
    assert!(bufs.len() > MAX_BUFFERS);
    file.write_all_vectored_at(&bufs, 3).unwrap();
    assert_eq!(read(&file, 3, bytes.len()), bytes);
    assert_eq!(file.len().unwrap(), 5003);
}

#[test]
fn zeroing_changes_only_its_range() {
    let folder = folder();
    for emulate in [false, true] {
        let file = HostFile::create_new(&folder.path().join(format!("f{emulate}"))).unwrap();
        file.cannot_punch.store(emulate, Ordering::Relaxed);
        file.cannot_zero.store(emulate, Ordering::Relaxed);
        file.write_all_at(&vec![7; 300_000], 0).unwrap();
        file.zero_range(10..100_000).unwrap();
        file.punch_hole(200_000..300_000).unwrap();
        let content = read(&file, 0, 300_000);
        for (i, byte) in content.iter().enumerate() {
            let zero = (10..100_000).contains(&i) || i >= 200_000;
            assert_eq!(*byte == 0, zero, "byte {i}");
        }
        assert_eq!(file.len().unwrap(), 300_000);
    }
}

#[test]
fn emulated_hole_punch_zeroes_data_without_allocating_space() {
    let folder = folder();
    let file = HostFile::create_new(&folder.path().join("f")).unwrap();
    file.cannot_punch.store(true, Ordering::Relaxed);
    assert_eq!(file.deallocation(), Deallocation::Unsupported);
    file.set_len(8 << 20).unwrap();
    for at in [0, 12_288, (1 << 20) - 4096, 1 << 20, 5 << 20] {
        file.write_all_at(&[7; 4096], at).unwrap();
    }
    let blocks = || file.sync_data().and_then(|()| file.file.metadata()).unwrap().blocks();
    let before = blocks();
    file.punch_hole(100..8 << 20).unwrap();
    assert_eq!(blocks(), before);
    assert!(read(&file, 0, 8 << 20) == [vec![7; 100], vec![0; (8 << 20) - 100]].concat());
}

#[test]
fn next_data_skips_holes() {
    let folder = folder();
    let file = HostFile::create_new(&folder.path().join("f")).unwrap();
    file.set_len(8 << 20).unwrap();
    assert_eq!(file.next_data(0).unwrap(), None);
    file.write_all_at(&[1; 4096], 4 << 20).unwrap();
    let data = file.next_data(0).unwrap().unwrap();
    assert!(data.contains(&(4 << 20)) && data.start > 0, "{data:?}");
    assert_eq!(file.next_data(data.end).unwrap(), None);
    assert_eq!(file.next_data(8 << 20).unwrap(), None);
}

#[test]
fn cached_read_returns_correct_data_or_a_miss() {
    let folder = folder();
    let file = HostFile::create_new(&folder.path().join("f")).unwrap();
    file.write_all_at(&[9; 8192], 0).unwrap();
    let mut buf = [0; 4096];
    if file.read_cached_at(&mut buf, 4096).unwrap() {
        assert_eq!(buf, [9; 4096]);
    }
    assert!(!file.read_cached_at(&mut buf, 8000).unwrap(), "the blocking read reports the end of the file");
    assert_eq!(file.read_exact_at(&mut buf, 8000).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

#[test]
fn file_lock_allows_one_writer_or_many_readers() {
    let folder = folder();
    let path = folder.path().join("shared.vhd");
    drop(HostFile::create_new(&path).unwrap());
    let reader = HostFile::open(&path, Access::ReadOnly).unwrap();
    let second = HostFile::open(&path, Access::ReadOnly).unwrap();
    let refused = HostFile::open(&path, Access::ReadWrite).unwrap_err().to_string();
    let me = format!("this process ({}) itself has it open", std::process::id());
    assert!(refused.contains("shared.vhd") && refused.contains(&me), "{refused}");
    assert!(!refused.contains("stop that process"), "{refused}");
    drop((reader, second));
    let writer = HostFile::open(&path, Access::ReadWrite).unwrap();
    assert!(matches!(HostFile::open(&path, Access::ReadOnly), Err(HostFileError::InUse { .. })));
    assert!(matches!(HostFile::open(&path, Access::ReadWrite), Err(HostFileError::InUse { .. })));
    drop(writer);
    HostFile::open(&path, Access::ReadOnly).unwrap();
}

/// Creates an image for the tests that run `qemu-io`.
fn file_for_qemu(folder: &tempfile::TempDir) -> PathBuf {
    let path = folder.path().join("f.raw");
    HostFile::create_new(&path).unwrap().set_len(1 << 20).unwrap();
    path
}

/// The error output of QEMU opening the file for reading (`-r`) or writing; empty on success.
fn qemu_opens(path: &Path, args: &[&str]) -> String {
    let output =
        Command::new("qemu-io").args(args).args(["-f", "raw", "-c", "length"]).arg(path).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.success(), error.is_empty(), "{output:?}");
    error
}

#[test]
#[ignore = "system tier"]
fn writer_locks_out_qemu() {
    let folder = folder();
    let path = file_for_qemu(&folder);
    let file = HostFile::open(&path, Access::ReadWrite).unwrap();
    // Opening and closing another descriptor must not release the lock.
    drop(File::open(&path).unwrap());
    assert!(qemu_opens(&path, &[]).contains("lock"));
    assert!(qemu_opens(&path, &["-r"]).contains("lock"));
    drop(file);
    assert_eq!(qemu_opens(&path, &[]), "");
}

#[test]
#[ignore = "system tier"]
fn read_only_lock_lets_qemu_read_but_not_write() {
    let folder = folder();
    let path = file_for_qemu(&folder);
    let refused = || qemu_opens(&path, &[]).contains("\"write\" lock");
    let first = HostFile::open(&path, Access::ReadOnly).unwrap();
    let second = HostFile::open(&path, Access::ReadOnly).unwrap();
    assert!(refused());
    drop(first);
    assert!(refused(), "QEMU was not locked out by the remaining reader");
    assert_eq!(qemu_opens(&path, &["-r"]), "");
    drop(second);
    let written = HostFile::open(&path, Access::ReadWrite).unwrap();
    written.share().unwrap();
    assert!(refused());
    assert_eq!(qemu_opens(&path, &["-r"]), "");
    written.own().unwrap();
    assert!(qemu_opens(&path, &["-r"]).contains("lock"));
    drop(written);
    assert_eq!(qemu_opens(&path, &[]), "");
}

#[test]
fn lock_error_names_the_holder() {
    let folder = folder();
    let path = folder.path().join("f.raw");
    drop(HostFile::create_new(&path).unwrap());
    let mut other = Command::new("flock")
        .args(["--exclusive", "--no-fork"])
        .arg(&path)
        .args(["sh", "-c", "echo locked; exec sleep 600"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    io::BufRead::read_line(&mut io::BufReader::new(other.stdout.take().unwrap()), &mut line).unwrap();
    let refused = HostFile::open(&path, Access::ReadOnly).unwrap_err().to_string();
    other.kill().unwrap();
    other.wait().unwrap();
    assert_eq!(line, "locked\n");
    let holder = format!("sleep (process {})", other.id());
    assert!(
        refused.contains(&holder) || refused.contains(&format!("sh (process {})", other.id())),
        "{refused}"
    );
}

#[test]
#[ignore = "system tier"]
fn qemu_locks_are_honoured() {
    let folder = folder();
    let path = file_for_qemu(&folder);
    for (args, others_read) in [(&[][..], false), (&["-r"], true)] {
        let mut qemu = Command::new("qemu-io")
            .args(args)
            .args(["-f", "raw"])
            .arg(&path)
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let (mut commands, mut answers) =
            (qemu.stdin.take().unwrap(), io::BufReader::new(qemu.stdout.take().unwrap()));
        io::Write::write_all(&mut commands, b"length\n").unwrap();
        let mut answer = String::new();
        io::BufRead::read_line(&mut answers, &mut answer).unwrap();
        let [to_write, to_read] = [Access::ReadWrite, Access::ReadOnly].map(|to| HostFile::open(&path, to));
        drop(commands);
        qemu.wait().unwrap();
        let refused = to_write.unwrap_err().to_string();
        assert!(refused.contains(&format!("qemu-io (process {})", qemu.id())), "{answer:?}: {refused}");
        assert_eq!(to_read.is_ok(), others_read, "{args:?}: {to_read:?}");
    }
}

#[test]
fn unusable_paths_are_refused() {
    let folder = folder();
    let error = HostFile::open(folder.path(), Access::ReadOnly).unwrap_err();
    assert!(matches!(error, HostFileError::NotABlockFile { .. }));
    let error = HostFile::open(&folder.path().join("absent.vhdx"), Access::ReadOnly).unwrap_err().to_string();
    assert!(error.contains("absent.vhdx"), "{error}");
    let path = folder.path().join("there");
    drop(HostFile::create_new(&path).unwrap());
    assert!(matches!(HostFile::create_new(&path), Err(HostFileError::Io { .. })));
}

/// Saves a metadata page in the sidecar. The page's new content is all `byte`, and its old content is all
/// `before`.
fn keep(sidecar: &MetadataSidecar, page: u64, byte: u8, before: u8) {
    let [words, old] = [byte, before].map(|byte| [u64::from_le_bytes([byte; 8]); PAGE_WORDS]);
    sidecar.keep(page, &words, 0, &old);
}

/// A sidecar is stale if its session ID, host boot ID or flush count does not match.
#[test]
fn stale_sidecar_file_is_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let file = Arc::new(HostFile::create_new(&folder.path().join("disk")).unwrap());
    let sidecar = || MetadataSidecar::new(file.clone(), 10_000);
    let [session, boot, other] = [1, 2, 3].map(Uuid::from_u128);
    let mark = Mark { session, boot, flush: 7 };
    sidecar().begin(mark);
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "sidecar created while disabled");
    file.allow_sidecar(true);
    sidecar().begin(Mark { boot: Uuid::nil(), ..mark });
    assert!(!file.has_sidecar(), "a sidecar was created without a boot ID");
    let killed = sidecar();
    killed.begin(Mark { flush: 5, ..mark });
    for (page, byte, before) in [(0, 1, 0), (9_999, 2, 0), (4096, 3, 0), (0, 4, 1)] {
        keep(&killed, page, byte, before);
    }
    killed.flushes(mark.flush).unwrap();
    drop(killed);
    assert_eq!(
        sidecar().resume(Mark { flush: 6, ..mark }, &HostEnvironment).unwrap().len(),
        3,
        "pages lost mid-flush"
    );
    let found = sidecar();
    let bytes_of = |page| found.page(page).map(|bytes| (page, bytes[0], bytes[4095])).unwrap();
    let left: Vec<_> = found.resume(mark, &HostEnvironment).unwrap().into_iter().map(bytes_of).collect();
    assert_eq!(left, [(0, 4, 4), (4096, 3, 3), (9_999, 2, 2)]);
    let copy = Mark { flush: 5, ..mark };
    for others in
        [Mark { session: other, ..mark }, Mark { boot: other, ..mark }, copy, Mark { flush: 8, ..mark }]
    {
        assert!(sidecar().resume(others, &HostEnvironment).unwrap().is_empty(), "{others:?}");
    }
    let next = sidecar();
    next.begin(Mark { session: other, ..mark });
    assert!(sidecar().resume(mark, &HostEnvironment).unwrap().is_empty() && file.has_sidecar());
    next.end();
    assert!(!file.has_sidecar());
}

#[test]
fn sidecar_is_found_by_image_inode_not_by_path() {
    let folder = folder();
    let path = |name: &str| folder.path().join(name);
    std::fs::create_dir(path("data")).unwrap();
    drop(HostFile::create_new(&path("data/disk")).unwrap());
    std::os::unix::fs::symlink("data/disk", path("link")).unwrap();
    std::os::unix::fs::symlink("data", path("folder")).unwrap();
    let was_left = |name: &str| HostFile::open(&path(name), Access::ReadOnly).unwrap().has_sidecar();
    let file = Arc::new(HostFile::open(&path("link"), Access::ReadWrite).unwrap());
    file.allow_sidecar(true);
    let mark = Mark { session: Uuid::from_u128(1), boot: Uuid::from_u128(2), flush: 1 };
    MetadataSidecar::new(file.clone(), 1).begin(mark);
    drop(file);
    for name in ["link", "data/disk", "folder/disk"] {
        assert!(was_left(name), "{name}");
    }
    std::fs::copy(path("data/disk"), path("data/copy")).unwrap();
    std::fs::rename(path("data/disk"), path("data/moved")).unwrap();
    assert!(was_left("data/moved"));
    std::fs::rename(path("data/copy"), path("data/disk")).unwrap();
    assert!(!was_left("data/disk"), "a copy at the image's old path got its sidecar");
}

#[test]
fn torn_metadata_sidecar_is_ignored() {
    let folder = tempfile::tempdir().unwrap();
    let file = Arc::new(HostFile::create_new(&folder.path().join("disk")).unwrap());
    file.allow_sidecar(true);
    let mark = Mark { session: Uuid::from_u128(1), boot: Uuid::from_u128(2), flush: 1 };
    let killed = MetadataSidecar::new(file.clone(), 2);
    killed.begin(mark);
    let left = file.companion(false).unwrap().unwrap();
    let state = || {
        let mut bytes = vec![0; usize::try_from(left.len().unwrap()).unwrap()];
        left.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    };
    let [first, second, third] = [(0, 1, 0), (1, 2, 0), (1, 3, 2)].map(|(page, byte, before)| {
        keep(&killed, page, byte, before);
        state()
    });
    killed.flushes(mark.flush).unwrap();
    let flushed = state();
    drop(killed);
    // Combine parts of different versions of the sidecar. Its header, its page map and each half page reach
    // storage independently, so any of them may be stale after the storage is disconnected.
    let last = 8192 + 3 * 4096;
    for (mark_of, map_of, pages_of, last_of, counts) in [
        (&flushed, &third, &third, &third, 2),
        (&third, &third, &second, &second, 2),
        (&third, &first, &first, &first, 1),
        (&third, &third, &first, &first, 0),
        (&third, &third, &second, &third, 0),
        (&flushed, &third, &second, &second, 0),
        (&flushed, &third, &third, &second, 0),
        (&flushed, &first, &third, &third, 0),
    ] {
        let mixed = [&mark_of[..4096], &map_of[4096..8192], &pages_of[8192..last], &last_of[last..]].concat();
        left.write_all_at(&mixed, 0).unwrap();
        assert_eq!(
            MetadataSidecar::new(file.clone(), 2).resume(mark, &HostEnvironment).unwrap().len(),
            counts
        );
    }
}

/// A guarded file that has grown from 8 to 16 KiB, and another process's descriptor for it.
fn guarded(folder: &Path) -> (HostFile, File) {
    let file = HostFile::create_new(&folder.join("f")).unwrap();
    file.set_len(8192).and_then(|()| file.guard_header(0)).and_then(|()| file.set_len(16384)).unwrap();
    (file, OpenOptions::new().write(true).open(folder.join("f")).unwrap())
}

#[test]
fn short_read_of_header_or_data_stops_all_changes() {
    for len in [0, 8192] {
        let folder = folder();
        let (file, other) = guarded(folder.path());
        other.set_len(len).unwrap();
        let found = if len == 0 { file.check_header() } else { file.read_exact_at(&mut [0], len) };
        assert!(found.is_err());
        other.set_len(16384).unwrap();
        let results = [
            file.write_all_at(&[1], 4096),
            file.zero_range(4096..8192),
            file.punch_hole(4096..8192),
            file.discard(4096..8192),
            file.reserve(4096..8192),
            file.set_len(8192),
            file.sync_data(),
        ];
        assert!(results.iter().all(Result::is_err), "{results:?}");
    }
}

#[test]
fn read_past_the_expected_end_is_no_overwrite() {
    let folder = folder();
    let (file, _) = guarded(folder.path());
    file.set_len(4096).unwrap();
    assert_eq!(file.read_exact_at(&mut [0], 4096).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    assert!(file.check_header().is_ok());
}

#[test]
fn try_check_does_not_wait_for_a_header_write() {
    let folder = folder();
    let (file, other) = guarded(folder.path());
    let (sender, checked) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let hanging = || {
            scope.spawn(|| sender.send(file.try_check_header()));
            checked.recv_timeout(std::time::Duration::from_secs(60)).unwrap()
        };
        file.header_guard().unwrap().write(&file.file, &[IoSlice::new(&[0; 512])], 0, hanging).unwrap();
    });
    other.set_len(0).unwrap();
    assert!(file.try_check_header().is_err());
}
