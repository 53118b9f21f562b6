//! Accessors for little-endian fields. A field that is out of bounds reads as zero.

fn bytes<const N: usize>(buf: &[u8], at: usize) -> [u8; N] {
    buf.get(at..).and_then(|rest| rest.first_chunk()).copied().unwrap_or([0; N])
}

pub(super) fn u16_at(buf: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes(buf, at))
}

pub(super) fn u32_at(buf: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes(buf, at))
}

pub(super) fn u64_at(buf: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes(buf, at))
}

pub(super) fn guid_at(buf: &[u8], at: usize) -> uuid::Uuid {
    uuid::Uuid::from_bytes_le(bytes(buf, at))
}

/// Copies `field` to offset `at`. Does nothing if that is out of bounds.
pub(super) fn put(buf: &mut [u8], at: usize, field: &[u8]) {
    if let Some(to) = buf.get_mut(at..).and_then(|rest| rest.get_mut(..field.len())) {
        to.copy_from_slice(field);
    }
}

/// Decodes UTF-16LE up to the first NUL. Invalid sequences become U+FFFD.
pub(super) fn utf16(buf: &[u8]) -> String {
    let units: Vec<u16> = buf
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| u16::from_le_bytes(*pair))
        .take_while(|unit| *unit != 0)
        .collect();
    String::from_utf16_lossy(&units)
}
