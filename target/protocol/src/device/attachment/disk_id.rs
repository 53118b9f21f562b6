//! What makes two disks the same disk for a host.

/// The high bits of a removable drive's fingerprint. Its block size follows in the next byte.
const DRIVE_TAG: u64 = 0xd21e << 48;
/// The bits of a drive's fingerprint that identify its medium.
const MEDIUM_BITS: u64 = (1 << 40) - 1;

/// The identity of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskId {
    /// The NAA designator, folded into 64 bits.
    designator: u64,
    /// A change of the block size changes the data to which each LBA refers.
    block_len: u32,
    /// Tells apart the disks that share a designator: inserted media, restored disks, and the files of a `tgtd`
    /// LUN. Zero for any other disk.
    pub medium: u64,
    /// Whether hosts expect the medium to change.
    pub is_removable: bool,
}

impl DiskId {
    /// The identity of a fixed disk.
    #[must_use]
    pub fn new(naa: &[u8], block_len: u32) -> Self {
        let mut designator = 0_u64;
        for byte in naa {
            designator = designator.rotate_left(8) ^ u64::from(*byte);
        }
        Self { designator, block_len, medium: 0, is_removable: false }
    }

    /// The form in which the identity is stored and sent to other gateways.
    #[must_use]
    pub fn fingerprint(self) -> u64 {
        if self.is_removable { self.drive_bits() | self.hash() & MEDIUM_BITS } else { self.hash() }
    }

    /// Whether `fingerprint` is this disk's, also if the disk has become removable or fixed since.
    #[must_use]
    pub fn matches(self, fingerprint: u64) -> bool {
        [false, true]
            .into_iter()
            .any(|is_removable| Self { is_removable, ..self }.fingerprint() == fingerprint)
    }

    /// Whether this disk can be the next medium of the drive that had `fingerprint`. A host knows how to deal
    /// with that, unlike with another disk in the place of a fixed one.
    #[must_use]
    pub fn is_next_medium_of(self, fingerprint: u64) -> bool {
        self.is_removable && fingerprint & !MEDIUM_BITS == self.drive_bits()
    }

    fn hash(self) -> u64 {
        self.designator ^ u64::from(self.block_len ^ 512) ^ self.medium
    }

    fn drive_bits(self) -> u64 {
        DRIVE_TAG | u64::from(self.block_len.trailing_zeros()) << 40
    }
}
