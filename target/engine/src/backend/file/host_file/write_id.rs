//! Keeps the write ID of a VHD in an extended attribute, because the format has no field for it.

use std::fs::File;

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use uuid::Uuid;

const ATTRIBUTE: &str = "user.lunkeep.write-id";

pub(super) fn get(file: &File) -> Option<Uuid> {
    let mut value = [0; 16];
    (fgetxattr(file, ATTRIBUTE, &mut value[..]) == Ok(16)).then(|| Uuid::from_bytes(value))
}

/// Stores `id`, or removes the attribute if it is nil. Returns whether that succeeded.
pub(super) fn set(file: &File, id: Uuid) -> bool {
    if id.is_nil() {
        fremovexattr(file, ATTRIBUTE).is_ok()
    } else {
        fsetxattr(file, ATTRIBUTE, id.as_bytes(), XattrFlags::empty()).is_ok()
    }
}
