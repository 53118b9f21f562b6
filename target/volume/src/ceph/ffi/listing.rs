//! Lists pools, namespaces, images and objects.

use std::ffi::{c_char, c_int};
use std::ptr::{null, null_mut};

use super::api::rbd_image_spec_t;
use super::{Errno, IoCtx, Result, check, copied};

/// Buffer size for listing the names of all pools, or of one pool's namespaces.
const NAMES_LEN_MAX: usize = 1 << 20;

/// Collects the NUL-terminated names that `fill` writes into a buffer. `fill` returns their total length.
fn names(fill: impl FnOnce(*mut c_char, usize) -> c_int) -> Result<Vec<String>> {
    let mut buffer = vec![0_u8; NAMES_LEN_MAX];
    let len = check(fill(buffer.as_mut_ptr().cast(), buffer.len()))?;
    let names = buffer.get(..len).ok_or(Errno(libc::ERANGE))?.split(|byte| *byte == 0);
    Ok(names.filter(|name| !name.is_empty()).map(|name| String::from_utf8_lossy(name).into_owned()).collect())
}

impl IoCtx {
    pub(in super::super) fn pools(&self) -> Result<Vec<String>> {
        // SAFETY: the handle is live and the buffer has `len` bytes.
        names(|buffer, len| unsafe { (self.api.rados_pool_list)(self.cluster().0, buffer, len) })
    }

    /// The RBD namespaces of the pool, without the default one.
    pub(in super::super) fn namespaces(&self) -> Result<Vec<String>> {
        // SAFETY: the handle is live and the buffer has `len` bytes.
        names(|buffer, mut len| unsafe { (self.api.rbd_namespace_list)(self.raw.0, buffer, &raw mut len) })
    }

    /// The names of the images.
    pub(in super::super) fn images(&self) -> Result<Vec<String>> {
        let mut len = 64;
        loop {
            let mut entries = vec![rbd_image_spec_t { id: null_mut(), name: null_mut() }; len];
            // SAFETY: librbd fills at most `len` entries and allocates their strings, which are copied before
            // it frees them.
            unsafe {
                match check((self.api.rbd_list2)(self.raw.0, entries.as_mut_ptr(), &raw mut len)) {
                    Err(Errno(libc::ERANGE)) if len > entries.len() => continue,
                    listed => listed?,
                };
                let images = entries.iter().take(len).map(|entry| copied(entry.name)).collect();
                (self.api.rbd_image_spec_list_cleanup)(entries.as_mut_ptr(), len);
                return Ok(images);
            }
        }
    }

    /// The objects whose names begin with `prefix`. Reads the names of all objects.
    pub(in super::super) fn objects(&self, prefix: &str) -> Result<Vec<String>> {
        let (mut listing, mut found) = (null_mut(), Vec::new());
        // SAFETY: each name is copied before the next call invalidates it. Key and namespace are optional.
        unsafe {
            check((self.api.rados_nobjects_list_open)(self.raw.0, &raw mut listing))?;
            let result = loop {
                let mut name = null();
                match check((self.api.rados_nobjects_list_next)(
                    listing,
                    &raw mut name,
                    null_mut(),
                    null_mut(),
                )) {
                    Ok(_) => found.extend(Some(copied(name)).filter(|name| name.starts_with(prefix))),
                    Err(Errno(libc::ENOENT)) => break Ok(found),
                    Err(errno) => break Err(errno),
                }
            };
            (self.api.rados_nobjects_list_close)(listing);
            result
        }
    }
}
