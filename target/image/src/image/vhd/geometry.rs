//! The legacy cylinder/head/sector geometry in the footer.

/// A geometry as a footer records it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chs {
    pub(super) cylinders: u16,
    pub(super) heads: u8,
    pub(super) sectors: u8,
}

impl Chs {
    /// The largest CHS geometry. All larger disks use it too, so the disk size cannot be derived from it.
    pub(super) const MAXIMUM: Self = Self { cylinders: 65535, heads: 16, sectors: 255 };

    /// Computes the geometry with the specification's algorithm. It may address slightly less than `size`.
    pub(super) fn for_size(size: u64) -> Self {
        let total = (size / 512).min(65535 * 16 * 255);
        let (sectors, heads) = if total >= 65535 * 16 * 63 {
            (255, 16)
        } else {
            let heads = (total / 17).div_ceil(1024).max(4);
            if heads <= 16 && total / 17 < heads * 1024 {
                (17, heads)
            } else if total / 31 < 16 * 1024 {
                (31, 16)
            } else {
                (63, 16)
            }
        };
        let cylinders = total / sectors / heads;
        // The limit on `total` makes each value fit its field.
        Self {
            cylinders: u16::try_from(cylinders).unwrap_or(u16::MAX),
            heads: u8::try_from(heads).unwrap_or(u8::MAX),
            sectors: u8::try_from(sectors).unwrap_or(u8::MAX),
        }
    }

    pub(super) fn from_bytes(bytes: [u8; 4]) -> Self {
        let [c0, c1, heads, sectors] = bytes;
        Self { cylinders: u16::from_be_bytes([c0, c1]), heads, sectors }
    }

    pub(super) fn to_bytes(self) -> [u8; 4] {
        let [c0, c1] = self.cylinders.to_be_bytes();
        [c0, c1, self.heads, self.sectors]
    }

    /// The number of bytes that this geometry addresses.
    pub(super) fn bytes(self) -> u64 {
        u64::from(self.cylinders) * u64::from(self.heads) * u64::from(self.sectors) * 512
    }

    pub(super) fn is_maximum(self) -> bool {
        self == Self::MAXIMUM
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chs_geometry_matches_other_vhd_implementations() {
        // The cases are images from Virtual PC (127 GiB), DiscUtils (3 MiB) and Windows 10 (fixed, 10 MiB),
        // then the largest size that CHS can address, and a size above that limit.
        for (size, expected) in [
            (136_365_211_648, (65_278, 16, 255)),
            (3_145_728, (90, 4, 17)),
            (10_485_760, (301, 4, 17)),
            (65_535 * 16 * 255 * 512, (65_535, 16, 255)),
            (2040 << 30, (65_535, 16, 255)),
        ] {
            let chs = Chs::for_size(size);
            assert_eq!((chs.cylinders, chs.heads, chs.sectors), expected, "{size}");
            assert_eq!(Chs::from_bytes(chs.to_bytes()), chs);
            assert!(chs.bytes() <= size || size < 512);
        }
    }
}
