//! Provisional identities, which a VHDX has while it is being written.
//!
//! Copies taken during that time share the identity but not the content, so a child also needs a checksum.
//! Closing the image gives it a final identity.

use uuid::Uuid;

/// The last bytes of the identity while the image is open, and until a merge into it has finished. Other
/// programs see an ordinary random GUID.
pub(super) const OPEN: &[u8; 5] = b"lkopn";
pub(super) const MERGING: &[u8; 5] = b"lkmrg";
const CLOSED: &[u8; 5] = b"lkend";

pub(super) fn provisional(random: Uuid, mark: &[u8; 5]) -> Uuid {
    let mut bytes = random.into_bytes();
    bytes[16 - mark.len()..].copy_from_slice(mark);
    Uuid::from_bytes(bytes)
}

/// The identity that replaces `id` when the process that has written the image closes it. Copies and images
/// of killed processes get a random one.
pub(super) fn after_close(id: Uuid) -> Uuid {
    provisional(id, CLOSED)
}

pub(super) fn is_closed(id: Uuid) -> bool {
    id.as_bytes().ends_with(CLOSED)
}

pub(crate) fn is_provisional(id: Uuid) -> bool {
    id.as_bytes().ends_with(OPEN)
}

pub(super) fn is_merging(id: Uuid) -> bool {
    id.as_bytes().ends_with(MERGING)
}
