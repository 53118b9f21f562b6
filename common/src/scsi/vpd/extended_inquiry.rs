//! Extended INQUIRY Data, page 86h (SPC-4 §7.8.7).

/// The Extended INQUIRY Data page. Features without a field here are reported as unsupported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExtendedInquiry {
    /// SIMPSUP: SIMPLE task attribute.
    pub simple: bool,
    /// ORDSUP: ORDERED task attribute.
    pub ordered: bool,
    /// HEADSUP: HEAD OF QUEUE task attribute.
    pub head_of_queue: bool,
    /// V_SUP: there is a volatile cache.
    pub volatile_cache: bool,
    /// MAXIMUM SUPPORTED SENSE DATA LENGTH.
    pub max_sense_len: u8,
}

/// PAGE LENGTH.
const LEN: usize = 0x3c;

impl ExtendedInquiry {
    /// The page's body, 60 bytes.
    #[must_use]
    pub fn encode(&self) -> [u8; LEN] {
        let mut out = [0; LEN];
        out[1] = u8::from(self.head_of_queue) << 2 | u8::from(self.ordered) << 1 | u8::from(self.simple);
        out[2] = u8::from(self.volatile_cache);
        out[9] = self.max_sense_len;
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_have_their_offsets() {
        let page = ExtendedInquiry {
            simple: true,
            ordered: false,
            head_of_queue: true,
            volatile_cache: true,
            max_sense_len: 252,
        };
        assert_eq!(page.encode()[..10], [0, 5, 1, 0, 0, 0, 0, 0, 0, 252]);
    }
}
