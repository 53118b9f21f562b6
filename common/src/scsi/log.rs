//! Log pages (SPC-4 §7.3): page header and parameters.

/// PAGE CODE of Supported Log Pages (SPC-4 §7.3.19).
pub const SUPPORTED_PAGES: u8 = 0x00;
/// PAGE CODE of Write Error Counters (SPC-4 §7.3.24).
pub const WRITE_ERROR_COUNTERS: u8 = 0x02;
/// PAGE CODE of Read Error Counters (SPC-4 §7.3.16).
pub const READ_ERROR_COUNTERS: u8 = 0x03;
/// PAGE CODE of Verify Error Counters (SPC-4 §7.3.23).
pub const VERIFY_ERROR_COUNTERS: u8 = 0x05;
/// PAGE CODE of Informational Exceptions (SPC-4 §7.3.9).
pub const INFORMATIONAL_EXCEPTIONS: u8 = 0x2f;
/// SUBPAGE CODE that requests the list of pages and subpages.
pub const ALL_SUBPAGES: u8 = 0xff;

/// PARAMETER CODE of error counter pages: total bytes processed.
pub const TOTAL_BYTES_PROCESSED: u16 = 0x0005;
/// PARAMETER CODE of error counter pages: total uncorrected errors.
pub const TOTAL_UNCORRECTED_ERRORS: u16 = 0x0006;

/// A log parameter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    /// PARAMETER CODE.
    pub code: u16,
    /// FORMAT AND LINKING: 00b for a counter, 11b for binary data (SPC-4 §7.3.2.2).
    pub format: u8,
    /// The value.
    pub value: Vec<u8>,
}

impl Parameter {
    /// A bounded data counter of eight bytes.
    #[must_use]
    pub fn counter(code: u16, value: u64) -> Self {
        Self { code, format: 0b00, value: value.to_be_bytes().to_vec() }
    }
}

/// Encodes a LOG SENSE page, with SPF set for a subpage. The caller truncates to the allocation length.
#[must_use]
pub fn encode_page(page: u8, subpage: u8, body: &[u8]) -> Vec<u8> {
    let spf = u8::from(subpage != 0) << 6;
    let len = u16::try_from(body.len()).unwrap_or(u16::MAX);
    let body = body.get(..len.into()).unwrap_or(body);
    [&[page & 0x3f | spf, subpage], len.to_be_bytes().as_slice(), body].concat()
}

/// Encodes a page's parameters.
#[must_use]
pub fn encode_parameters(parameters: &[Parameter]) -> Vec<u8> {
    let mut out = Vec::new();
    for parameter in parameters {
        out.extend(parameter.code.to_be_bytes());
        out.push(parameter.format & 3);
        out.push(u8::try_from(parameter.value.len()).unwrap_or(u8::MAX));
        out.extend(parameter.value.iter().take(u8::MAX.into()));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_has_a_header_before_each_parameter() {
        let parameters =
            vec![Parameter::counter(5, 1 << 40), Parameter { code: 0, format: 3, value: vec![1, 2, 3] }];
        let page = encode_page(WRITE_ERROR_COUNTERS, 0, &encode_parameters(&parameters));
        assert_eq!(page, [2, 0, 0, 19, 0, 5, 0, 8, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 3, 3, 1, 2, 3]);
    }

    #[test]
    fn spf_bit_is_set_for_nonzero_subpage_code() {
        assert_eq!(encode_page(0x00, 0xff, &[]), [0x40, 0xff, 0, 0]);
    }
}
