//! UNMAP parameter list (SBC-3 §5.28.2).

use super::bytes::{u16_at, u32_at, u64_at};

/// Header length in bytes.
pub const HEADER_LEN: usize = 8;
/// Descriptor length in bytes.
pub const DESCRIPTOR_LEN: usize = 16;

/// An UNMAP block descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnmapDescriptor {
    /// UNMAP LOGICAL BLOCK ADDRESS.
    pub lba: u64,
    /// NUMBER OF LOGICAL BLOCKS; zero is allowed and does nothing.
    pub blocks: u32,
}

/// The parameter list is shorter than its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("UNMAP parameter list of {0} bytes; its header alone has 8")]
pub struct TooShort(pub usize);

/// Decodes a parameter list, up to the smaller of its stated and actual length. An incomplete last descriptor
/// is ignored (SBC-3 §5.28.2).
///
/// # Errors
/// Fails if the header is incomplete.
pub fn decode(list: &[u8]) -> Result<Vec<UnmapDescriptor>, TooShort> {
    let stated = u16_at(list, 2);
    let (Some(stated), Some(body)) = (stated, list.get(HEADER_LEN..)) else {
        return Err(TooShort(list.len()));
    };
    let body = body.get(..body.len().min(stated.into())).unwrap_or_default();
    let descriptor = |bytes: &[u8; DESCRIPTOR_LEN]| {
        Some(UnmapDescriptor { lba: u64_at(bytes, 0)?, blocks: u32_at(bytes, 8)? })
    };
    Ok(body.as_chunks::<DESCRIPTOR_LEN>().0.iter().filter_map(descriptor).collect())
}

/// Encodes a parameter list. `None` for more than 4095 descriptors, which would overflow the length field.
#[must_use]
pub fn encode(descriptors: &[UnmapDescriptor]) -> Option<Vec<u8>> {
    let body = u16::try_from(descriptors.len() * DESCRIPTOR_LEN).ok()?;
    let data = body.checked_add(6)?;
    let mut out = Vec::with_capacity(HEADER_LEN + usize::from(body));
    out.extend(data.to_be_bytes());
    out.extend(body.to_be_bytes());
    out.extend([0; 4]);
    for descriptor in descriptors {
        out.extend(descriptor.lba.to_be_bytes());
        out.extend(descriptor.blocks.to_be_bytes());
        out.extend([0; 4]);
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_round_trips_and_truncated_descriptor_is_ignored() {
        let all = [UnmapDescriptor { lba: 1 << 40, blocks: 7 }, UnmapDescriptor { lba: 0, blocks: 0 }];
        let bytes = encode(&all).unwrap();
        assert_eq!(decode(&bytes), Ok(all.to_vec()));
        assert_eq!(decode(&bytes[..bytes.len() - 1]), Ok(all[..1].to_vec()));
        assert_eq!(decode(&bytes[..8]), Ok(vec![]));
        assert_eq!(decode(&bytes[..7]), Err(TooShort(7)));
        let mut short = bytes;
        short[2..4].copy_from_slice(&16u16.to_be_bytes());
        assert_eq!(decode(&short), Ok(all[..1].to_vec()), "UNMAP BLOCK DESCRIPTOR DATA LENGTH counts");
    }

    #[test]
    fn descriptor_count_is_limited() {
        let one = UnmapDescriptor { lba: 0, blocks: 1 };
        assert!(encode(&vec![one; 4095]).is_some());
        assert_eq!(encode(&vec![one; 4096]), None);
    }
}
