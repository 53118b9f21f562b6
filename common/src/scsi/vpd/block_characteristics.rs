//! Block Device Characteristics, page B1h (SBC-3 §6.5.2).

/// The Block Device Characteristics page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockCharacteristics {
    /// MEDIUM ROTATION RATE: 0 not reported, 1 non-rotating, otherwise revolutions per minute.
    pub rotation_rate: u16,
    /// WABEREQ, two bits: read behaviour after SANITIZE with BLOCK ERASE. 0 is unspecified; 1 succeeds with
    /// any data.
    pub after_block_erase: u8,
    /// NOMINAL FORM FACTOR, four bits: 0 not reported.
    pub form_factor: u8,
}

/// PAGE LENGTH.
const LEN: usize = 0x3c;

impl BlockCharacteristics {
    /// A medium that does not rotate.
    pub const NON_ROTATING: Self = Self { rotation_rate: 1, after_block_erase: 1, form_factor: 0 };

    /// The page's body, 60 bytes.
    #[must_use]
    pub fn encode(&self) -> [u8; LEN] {
        let mut out = [0; LEN];
        out[0..2].copy_from_slice(&self.rotation_rate.to_be_bytes());
        out[3] = self.after_block_erase << 6 | self.form_factor & 0x0f;
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_have_their_offsets() {
        let value = BlockCharacteristics { rotation_rate: 7200, after_block_erase: 1, form_factor: 2 };
        assert_eq!(value.encode()[..4], [0x1c, 0x20, 0, 0x42]);
    }
}
