//! The write ID, which changes with the first write after each open, like the data write GUID of a VHDX. It
//! shows a child without a checksum that Lunkeep has written its parent, and when.
//!
//! The unique ID cannot serve, because hypervisors identify the disk by it. The footer's reserved bytes must be
//! zero, and DiscUtils and `vhd-util` insist on that. So the ID is kept outside the file's content. A footer
//! holds one only during a merge, or if a release up to 0.1.3 was the last to write it.

use uuid::{Builder, Uuid};

use super::bytes::field;
use super::footer::{Footer, MERGING, seconds_since_2000};
use super::layout::find_footer;
use super::rebase::update_footer;
use crate::image::{BlockFile, Format, OpenError};

fn failed(error: std::io::Error) -> OpenError {
    OpenError::io(Format::Vhd, "write ID", error)
}

/// A new write ID, which includes the time (RFC 9562 section 5.7).
pub(super) fn new(random: Uuid, unix_time: u64) -> Uuid {
    let millis = unix_time.saturating_mul(1000);
    Builder::from_unix_timestamp_millis(millis, &field(random.as_bytes(), 6)).into_uuid()
}

/// The VHD time at which Lunkeep opened a disk to write it, if its write ID has one.
pub(super) fn opened_at(write_id: Uuid) -> Option<u32> {
    let time = write_id.get_timestamp().filter(|_| write_id.get_version_num() == 7)?;
    Some(seconds_since_2000(time.to_unix().0))
}

/// The disk's unique ID and write ID.
pub(in crate::image) fn ids(file: &dyn BlockFile) -> Result<(Uuid, Uuid), OpenError> {
    let footer = find_footer(file)?.footer;
    let modified = file.version().map_err(failed)?.map(|it| seconds_since_2000(it.modified.as_secs()));
    // An ID that is newer than the content has outlasted a backup that was copied over the file.
    let stored = file.write_id().filter(|id| !footer.has_write_id() && opened_at(*id) <= modified);
    Ok((footer.unique_id(), stored.unwrap_or(footer.write_id())))
}

/// Sets the disk's unique ID and its write ID. The footer holds the latter if nothing else can, because children
/// from earlier releases may depend on it.
pub(in crate::image) fn set_ids(file: &dyn BlockFile, (id, write_id): (Uuid, Uuid)) -> Result<(), OpenError> {
    let is_stored = write_id != MERGING && file.set_write_id(write_id).map_err(failed)?;
    update_footer(file, |footer| {
        let footer = footer.with_unique_id(id).without_marks();
        if is_stored || write_id.is_nil() { footer } else { footer.with_write_id(write_id) }
    })
}

/// Gives a disk whose content has changed the write ID `id`.
pub(super) fn renew(file: &dyn BlockFile, id: Uuid) -> Result<(), OpenError> {
    file.set_write_id(id).map_err(failed)?;
    update_footer(file, Footer::without_marks)
}
