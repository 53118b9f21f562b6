//! The Third-party Copy page, which describes the copy manager's capabilities (SPC-4 §7.8.17, SBC-3 §6.5.6).

/// The contents of the Third-party Copy page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ThirdPartyCopy {
    /// Operation codes, each with its service actions.
    pub commands: Vec<(u8, Vec<u8>)>,
    /// The limits of an EXTENDED COPY parameter list.
    pub list: crate::scsi::third_party_copy::ListLimits,
    /// The descriptor type codes that EXTENDED COPY supports.
    pub descriptors: Vec<u8>,
    /// The supported CSCD descriptor IDs with a predefined meaning, such as FFFFh. These need no CSCD
    /// descriptor in the parameter list.
    pub cscd_ids: Vec<u16>,
    /// MAXIMUM SEGMENT LENGTH in bytes. Zero means no limit other than the width of the segment descriptor's
    /// block count field.
    pub segment_len: u32,
    /// The maximum number of concurrent copies.
    pub concurrent_copies: u32,
    /// The limits of token operations.
    pub tokens: TokenLimits,
    /// Each ROD type's code, whether its tokens can be created, and whether they are accepted.
    pub rod_types: Vec<(u32, bool, bool)>,
}

/// The limits of token operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenLimits {
    /// MAXIMUM RANGE DESCRIPTORS.
    pub ranges: u16,
    /// MAXIMUM INACTIVITY TIMEOUT in seconds.
    pub max_inactivity: u32,
    /// DEFAULT INACTIVITY TIMEOUT in seconds.
    pub default_inactivity: u32,
    /// MAXIMUM TOKEN TRANSFER SIZE in logical blocks.
    pub max_transfer: u64,
    /// OPTIMAL TRANSFER COUNT in logical blocks.
    pub optimal_transfer: u64,
    /// Bytes in a logical block.
    pub block_len: u32,
}

/// THIRD-PARTY COPY DESCRIPTOR TYPE (SPC-4 table 455).
mod kind {
    pub(super) const BLOCK_DEVICE_ROD_LIMITS: u16 = 0x0000;
    pub(super) const SUPPORTED_COMMANDS: u16 = 0x0001;
    pub(super) const PARAMETER_DATA: u16 = 0x0004;
    pub(super) const SUPPORTED_DESCRIPTORS: u16 = 0x0008;
    pub(super) const SUPPORTED_CSCD_IDS: u16 = 0x000c;
    pub(super) const ROD_TOKEN_FEATURES: u16 = 0x0106;
    pub(super) const SUPPORTED_ROD_TYPES: u16 = 0x0108;
    pub(super) const GENERAL_COPY_OPERATIONS: u16 = 0x8001;
}

/// Appends a descriptor: header, body, and zero padding to a multiple of four bytes.
fn descriptor(out: &mut Vec<u8>, kind: u16, mut body: Vec<u8>) {
    body.resize(body.len().next_multiple_of(4), 0);
    out.extend(kind.to_be_bytes());
    out.extend(u16::try_from(body.len()).unwrap_or(u16::MAX).to_be_bytes());
    out.append(&mut body);
}

/// Prefixes a list with its one-byte length.
fn length_prefixed(list: &[u8]) -> Vec<u8> {
    let len = u8::try_from(list.len()).unwrap_or(u8::MAX);
    [&[len], list].concat()
}

impl ThirdPartyCopy {
    /// The page's body.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        descriptor(&mut out, kind::BLOCK_DEVICE_ROD_LIMITS, self.tokens.rod_limits());
        let commands: Vec<u8> = self
            .commands
            .iter()
            .flat_map(|(opcode, actions)| [vec![*opcode], length_prefixed(actions)].concat())
            .collect();
        descriptor(&mut out, kind::SUPPORTED_COMMANDS, length_prefixed(&commands));
        descriptor(&mut out, kind::PARAMETER_DATA, self.parameter_data());
        descriptor(&mut out, kind::SUPPORTED_DESCRIPTORS, length_prefixed(&self.descriptors));
        let ids: Vec<u8> = self.cscd_ids.iter().flat_map(|id| id.to_be_bytes()).collect();
        let ids_len = u16::try_from(ids.len()).unwrap_or(u16::MAX).to_be_bytes();
        descriptor(&mut out, kind::SUPPORTED_CSCD_IDS, [ids_len.as_slice(), &ids].concat());
        descriptor(&mut out, kind::ROD_TOKEN_FEATURES, self.tokens.features());
        descriptor(&mut out, kind::SUPPORTED_ROD_TYPES, self.rod_types());
        descriptor(&mut out, kind::GENERAL_COPY_OPERATIONS, self.general());
        out
    }

    fn parameter_data(&self) -> Vec<u8> {
        let mut body = vec![0; 28];
        body[4..6].copy_from_slice(&self.list.cscds.to_be_bytes());
        body[6..8].copy_from_slice(&self.list.segments.to_be_bytes());
        body[8..12].copy_from_slice(&self.list.descriptors_len.to_be_bytes());
        // MAXIMUM INLINE DATA LENGTH is zero.
        body
    }

    fn rod_types(&self) -> Vec<u8> {
        let mut body = vec![0; 4];
        for &(rod_type, created, accepted) in &self.rod_types {
            body.extend(rod_type.to_be_bytes());
            // Encode TOKEN_OUT and TOKEN_IN. ECPY_INT stays zero, because EXTENDED COPY creates no internal
            // RODs.
            body.extend([u8::from(created) | u8::from(accepted) << 1, 0, 0, 0]);
            body.extend([0; 56]);
        }
        let len = u16::try_from(body.len() - 4).unwrap_or(u16::MAX);
        body[2..4].copy_from_slice(&len.to_be_bytes());
        body
    }

    fn general(&self) -> Vec<u8> {
        let mut body = vec![0; 32];
        body[..4].copy_from_slice(&self.concurrent_copies.to_be_bytes());
        body[4..8].copy_from_slice(&self.concurrent_copies.to_be_bytes());
        body[8..12].copy_from_slice(&self.segment_len.to_be_bytes());
        body
    }
}

impl TokenLimits {
    fn rod_limits(&self) -> Vec<u8> {
        let mut body = vec![0; 32];
        body[6..8].copy_from_slice(&self.ranges.to_be_bytes());
        body[8..12].copy_from_slice(&self.max_inactivity.to_be_bytes());
        body[12..16].copy_from_slice(&self.default_inactivity.to_be_bytes());
        body[16..24].copy_from_slice(&self.max_transfer.to_be_bytes());
        body[24..32].copy_from_slice(&self.optimal_transfer.to_be_bytes());
        body
    }

    /// ROD token features. Tokens are valid only at this target, and an unused one expires after its
    /// inactivity timeout.
    fn features(&self) -> Vec<u8> {
        let mut body = vec![0; 44];
        body[12..16].copy_from_slice(&1u32.to_be_bytes());
        body[16..20].copy_from_slice(&u32::MAX.to_be_bytes());
        body[20..24].copy_from_slice(&self.max_inactivity.to_be_bytes());
        body[42..44].copy_from_slice(&48u16.to_be_bytes());
        // Block ROD device type specific features (SBC-3 §6.5.6.3).
        let bytes = |blocks: u64| blocks.saturating_mul(self.block_len.into()).to_be_bytes();
        let mut block = vec![0; 48];
        block[2..4].copy_from_slice(&44u16.to_be_bytes());
        block[8..16].copy_from_slice(&bytes(self.max_transfer));
        block[16..24].copy_from_slice(&bytes(self.optimal_transfer));
        block[24..32].copy_from_slice(&bytes(self.optimal_transfer));
        block[32..40].copy_from_slice(&bytes(self.optimal_transfer));
        body.append(&mut block);
        body
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scsi::third_party_copy::ListLimits;

    /// The type and the bytes of each descriptor of a page body.
    fn descriptors(mut body: &[u8]) -> Vec<(u16, &[u8])> {
        let mut all = Vec::new();
        while let [kind_high, kind_low, len_high, len_low, rest @ ..] = body {
            let (one, rest) = rest.split_at(u16::from_be_bytes([*len_high, *len_low]).into());
            all.push((u16::from_be_bytes([*kind_high, *kind_low]), one));
            body = rest;
        }
        all
    }

    fn page() -> ThirdPartyCopy {
        ThirdPartyCopy {
            commands: vec![(0x83, vec![0, 0x10]), (0x84, vec![7])],
            list: ListLimits { cscds: 1, segments: 2, descriptors_len: 3 },
            descriptors: vec![2, 0xe4],
            cscd_ids: vec![0xffff],
            segment_len: 4,
            concurrent_copies: 5,
            tokens: TokenLimits {
                ranges: 6,
                max_inactivity: 7,
                default_inactivity: 8,
                max_transfer: 9,
                optimal_transfer: 10,
                block_len: 512,
            },
            rod_types: vec![(0x0080_0001, true, true), (0xffff_0001, false, true)],
        }
    }

    #[test]
    fn descriptors_have_the_expected_order_and_lengths() {
        let body = page().encode();
        let found: Vec<_> = descriptors(&body).iter().map(|(kind, one)| (*kind, one.len())).collect();
        let expected = [
            (0, 0x20),
            (1, 8),
            (4, 0x1c),
            (8, 4),
            (0x0c, 4),
            (0x106, 0x5c),
            (0x108, 4 + 2 * 64),
            (0x8001, 0x20),
        ];
        assert_eq!(found, expected);
        assert_eq!(body.len(), expected.iter().map(|(_, len)| 4 + len).sum::<usize>());
    }

    #[test]
    fn limits_and_commands_have_their_offsets() {
        let body = page().encode();
        let all = descriptors(&body);
        assert_eq!(all[0].1[6..16], [0, 6, 0, 0, 0, 7, 0, 0, 0, 8]);
        assert_eq!(all[0].1[16..], [9u64.to_be_bytes(), 10u64.to_be_bytes()].concat());
        assert_eq!(all[1].1, [7, 0x83, 2, 0, 0x10, 0x84, 1, 7]);
    }
}
