//! Comparisons of long byte strings. They use slice comparison (`memcmp`), which is many times faster than a
//! byte-by-byte loop with an early exit.

/// Whether all bytes are zero.
#[must_use]
pub fn is_zero(bytes: &[u8]) -> bool {
    // All bytes are zero if the first is zero and each byte equals the next.
    bytes.split_first().is_none_or(|(first, rest)| *first == 0 && bytes.starts_with(rest))
}

/// The index of the first byte that differs, comparing only up to the length of the shorter slice.
#[must_use]
pub fn first_difference(a: &[u8], b: &[u8]) -> Option<usize> {
    const CHUNK: usize = 512;
    let (index, (a, b)) = a.chunks(CHUNK).zip(b.chunks(CHUNK)).enumerate().find(|(_, (a, b))| a != b)?;
    Some(index * CHUNK + a.iter().zip(b).position(|(a, b)| a != b)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_is_detected_at_every_offset() {
        let zeros = [0; 1100];
        assert!(is_zero(&zeros) && is_zero(&[]) && !is_zero(&[1; 9]));
        for at in 0..zeros.len() {
            let mut changed = zeros;
            changed[at] = 1;
            assert!(!is_zero(&changed));
            assert_eq!(first_difference(&zeros, &changed), Some(at));
            assert_eq!(first_difference(&zeros[..at], &changed), None);
        }
    }
}
