//! Provisional identities, which a VHDX has while it is being written.
//!
//! Copies taken during that time share the identity but not the content, so no child may be based on it.
//! Closing the image gives it a final identity.

use uuid::Uuid;

/// The last bytes of the identity while the image is open, and until a merge into it has finished. Other
/// programs see an ordinary random GUID.
pub(super) const OPEN: &[u8; 5] = b"lkopn";
pub(super) const MERGING: &[u8; 5] = b"lkmrg";

pub(super) fn provisional(random: Uuid, mark: &[u8; 5]) -> Uuid {
    let mut bytes = random.into_bytes();
    bytes[16 - mark.len()..].copy_from_slice(mark);
    Uuid::from_bytes(bytes)
}

pub(crate) fn is_provisional(id: Uuid) -> bool {
    id.as_bytes().ends_with(OPEN)
}

pub(super) fn is_merging(id: Uuid) -> bool {
    id.as_bytes().ends_with(MERGING)
}
