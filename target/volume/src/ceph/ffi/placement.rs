//! librados: pools by their identifiers, and their placement groups.

use std::ptr::null;

use super::api::rados_object_list_item;
use super::{IoCtx, Result, check, filled};

impl IoCtx {
    pub(in super::super) fn pool_id(&self) -> i64 {
        // SAFETY: the handle is live.
        unsafe { (self.api.rados_ioctx_get_id)(self.raw.0) }
    }

    pub(in super::super) fn pool_name(&self, id: i64) -> Result<String> {
        // SAFETY: the handle is live and the buffer has `len` bytes.
        filled(|buffer, len| unsafe {
            (self.api.rados_pool_reverse_lookup)(self.cluster().0, id, buffer, len)
        })
    }

    /// Forces a round trip to one placement group. Divides the pool's object hash space into 2³¹ slices and
    /// lists slice number `position`. A slice spans only two hash values, so it rarely contains an object.
    pub(in super::super) fn visit(&self, position: usize) -> Result<()> {
        let (api, io) = (self.api, self.raw.0);
        // SAFETY: the handle is live. librados allocates the cursors, overwrites them in place and frees them.
        // It fills at most one item, whose strings are null or its own.
        unsafe {
            let cursors = [(); 4].map(|()| (api.rados_object_list_begin)(io));
            let ([begin, mut start, mut finish, mut next], end) = (cursors, (api.rados_object_list_end)(io));
            (api.rados_object_list_slice)(io, begin, end, position, 1 << 31, &raw mut start, &raw mut finish);
            let mut item: rados_object_list_item = std::mem::zeroed();
            let listed =
                (api.rados_object_list)(io, start, finish, 1, null(), 0, &raw mut item, &raw mut next);
            (api.rados_object_list_free)(1, &raw mut item);
            cursors
                .into_iter()
                .chain([end])
                .for_each(|cursor| (api.rados_object_list_cursor_free)(io, cursor));
            check(listed).map(drop)
        }
    }
}
