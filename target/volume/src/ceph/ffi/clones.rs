//! Clones snapshots.

use std::ptr::null_mut;

use super::api::RBD_IMAGE_OPTION_CLONE_FORMAT;
use super::{IoCtx, Result, c_string, check};

impl IoCtx {
    /// Clones a snapshot with clone format 2, so the snapshot needs no protection and can be removed while it
    /// has clones.
    pub(in super::super) fn clone_image(
        &self,
        from: &Self,
        image: &str,
        snapshot: &str,
        name: &str,
    ) -> Result<()> {
        let (image, snapshot, name) = (c_string(image)?, c_string(snapshot)?, c_string(name)?);
        let (api, mut options) = (self.api, null_mut());
        // SAFETY: both handles are live, the strings are valid for the call, and the options are live until
        // they are destroyed.
        unsafe {
            (api.rbd_image_options_create)(&raw mut options);
            let cloned = check((api.rbd_image_options_set_uint64)(options, RBD_IMAGE_OPTION_CLONE_FORMAT, 2))
                .and_then(|_| {
                    check((api.rbd_clone3)(
                        from.raw.0,
                        image.as_ptr(),
                        snapshot.as_ptr(),
                        self.raw.0,
                        name.as_ptr(),
                        options,
                    ))
                });
            (api.rbd_image_options_destroy)(options);
            cloned.map(drop)
        }
    }
}
