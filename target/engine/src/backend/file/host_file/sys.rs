//! The system calls of [`super::HostFile`] that rustix does not wrap safely.

#![expect(unsafe_code, reason = "no safe wrapper exists for BLKDISCARD, mincore and write hints")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

use rustix::ioctl::{Opcode, Setter, ioctl, opcode};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// `_IO(0x12, 119)` in `linux/fs.h`.
const BLKDISCARD: Opcode = opcode::none(0x12, 119);

/// Discards a range of a block device. It must be aligned to the device's sectors.
pub(super) fn discard(device: &File, range: &Range<u64>) -> rustix::io::Result<()> {
    let argument = [range.start, range.end - range.start];
    // SAFETY: BLKDISCARD reads two u64 through its argument, and writes no memory.
    unsafe { ioctl(device, Setter::<BLKDISCARD, [u64; 2]>::new(argument)) }
}

/// From `linux/fcntl.h`.
const F_GET_RW_HINT: libc::c_int = 1035;
const F_SET_RW_HINT: libc::c_int = 1036;
const RWH_WRITE_LIFE_NONE: u64 = 1;

/// Sets a marker on the file's in-memory inode, and returns whether it was already set. The marker is the
/// write lifetime hint `RWH_WRITE_LIFE_NONE`, which is lost when Linux evicts the inode. An existing hint of
/// any value counts as the marker and is left unchanged.
pub(super) fn mark_inode(file: &File) -> bool {
    let (mut found, mark) = (0_u64, RWH_WRITE_LIFE_NONE);
    // SAFETY: the first command writes one u64 through its argument, and the second reads one.
    unsafe {
        if libc::fcntl(file.as_raw_fd(), F_GET_RW_HINT, &raw mut found) == 0 && found == 0 {
            libc::fcntl(file.as_raw_fd(), F_SET_RW_HINT, &raw const mark);
        }
    }
    found != 0
}

/// Bytes in a page of memory.
pub(super) fn page_size() -> u64 {
    // SAFETY: sysconf has no preconditions.
    u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096)
}

/// Which of `count` pages of `file`, from page `first` on, are in memory. This does not bring any page in.
pub(super) fn resident_pages(file: &File, first: u64, count: usize) -> io::Result<Vec<bool>> {
    let page = page_size();
    let len = usize::try_from(page).ok().and_then(|page| page.checked_mul(count));
    let len = len.ok_or(io::ErrorKind::InvalidInput)?;
    let mut pages = vec![0_u8; count];
    // SAFETY: the kernel chooses an unused address. The mapping is never accessed, and `pages` has a byte for
    // each of its pages.
    unsafe {
        let map = mmap(null_mut(), len, ProtFlags::READ, MapFlags::SHARED, file, first * page)?;
        let error = (libc::mincore(map, len, pages.as_mut_ptr()) != 0).then(io::Error::last_os_error);
        munmap(map, len)?;
        error.map_or(Ok(()), Err)?;
    }
    Ok(pages.into_iter().map(|page| page & 1 == 1).collect())
}
