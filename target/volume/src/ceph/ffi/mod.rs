//! A safe interface to librados and librbd.
//!
//! Handles own what they point to and keep their parents alive: an image keeps its I/O context alive, and an
//! I/O context its cluster. Both libraries are thread-safe, except for the configuration of a handle, which
//! is changed here only through `&mut` or before the handle is shared.

#![expect(unsafe_code, reason = "librados and librbd are C libraries")]

mod api;
mod clones;
mod listing;
mod placement;
mod rados;
mod rbd;

use std::ffi::{CStr, CString, c_char, c_int, c_void};

pub use api::exit_if_loaded;
pub(super) use api::load;
pub(super) use rados::{Change, Cluster, Connected, IoCtx, Watch};
pub(super) use rbd::{Handle, Open, OpenImage};

use super::error::Errno;

type Result<T> = std::result::Result<T, Errno>;

/// A handle of either library.
#[derive(Clone, Copy)]
struct Raw(*mut c_void);

// SAFETY: the libraries' handles may be used from any thread, and from several at once.
unsafe impl Send for Raw {}
// SAFETY: as above.
unsafe impl Sync for Raw {}

fn check(result: c_int) -> Result<usize> {
    usize::try_from(result).map_err(|_| Errno(result.saturating_neg()))
}

fn c_string(text: impl AsRef<[u8]>) -> Result<CString> {
    CString::new(text.as_ref()).map_err(|_| Errno(libc::EINVAL))
}

/// The string that `fill` writes into a buffer of the given length.
fn filled(fill: impl FnOnce(*mut c_char, usize) -> c_int) -> Result<String> {
    let mut buffer = vec![0_u8; 16 << 10];
    check(fill(buffer.as_mut_ptr().cast(), buffer.len()))?;
    let text = CStr::from_bytes_until_nul(&buffer).map_err(|_| Errno(libc::ERANGE))?;
    Ok(text.to_string_lossy().into_owned())
}

/// # Safety
/// `text` points to a NUL-terminated string.
unsafe fn copied(text: *const c_char) -> String {
    // SAFETY: the caller guarantees that `text` points to a NUL-terminated string.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}
