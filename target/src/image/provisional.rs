//! Provisional identities, which a VHDX has while it is being written.
//!
//! Copies taken during that time share the identity but not the content, so no child may be based on it.
//! Closing the image gives it a final identity.

use uuid::Uuid;

/// The last bytes of a provisional identity. Other programs see an ordinary random GUID.
const MARK: &[u8; 5] = b"lkopn";

pub(super) fn provisional(random: Uuid) -> Uuid {
    let mut bytes = random.into_bytes();
    bytes[16 - MARK.len()..].copy_from_slice(MARK);
    Uuid::from_bytes(bytes)
}

pub(crate) fn is_provisional(id: Uuid) -> bool {
    id.as_bytes().ends_with(MARK)
}
