//! Sizes. `10G`, `10GB`, `10Gi` and `10 GiB` are the same: every unit is a power of 1024, as in PowerShell
//! and QEMU.

const UNITS: [&str; 7] = ["bytes", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
/// The largest block size of a LUN. `parse` rounds large fractional sizes up to a multiple of this.
const BLOCK: u128 = 4096;
const DECIMALS_MAX: usize = 15;

/// Why a size or a rate is invalid. Most variants hold the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum SizeError {
    #[error("invalid size {0:?}: expected a number and K, M, G, T or P (units of 1024), such as 512M or 10G")]
    Syntax(String),
    #[error("invalid size {0:?}: a leading + is allowed only when growing a disk")]
    Plus(String),
    #[error("invalid size {0:?}: a comma is ambiguous; use a decimal point and no thousands separator")]
    Comma(String),
    #[error("size {0:?} is too large")]
    TooLarge(String),
    #[error("size {0:?} is not a whole number of bytes")]
    Fraction(String),
    #[error("rate {0:?} looks like bits; give bytes per second, such as 100M")]
    Bits(String),
    #[error("the size must be greater than 0")]
    Zero,
}

/// Parses a number of bytes, which may be 0.
///
/// A fractional result is rounded up to a whole byte or, for units of `M` and larger, to a multiple of 4 KiB.
/// So `1.33 GiB`, as [`display`] prints it, is a valid disk size.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    let size = text.trim();
    if size.starts_with('+') {
        return Err(SizeError::Plus(text.into()));
    }
    if size.contains(',') {
        return Err(SizeError::Comma(text.into()));
    }
    let (number, unit) = size.split_at(size.bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count());
    let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
    let is_number = is_digits(whole) && is_digits(decimals) && decimals.len() <= DECIMALS_MAX;
    let Some(shift) = shift_of(unit.trim_start()).filter(|_| is_number) else {
        return Err(SizeError::Syntax(text.into()));
    };
    let too_large = || SizeError::TooLarge(text.into());
    let scale = decimals.bytes().fold(1u128, |scale, _| scale * 10);
    let scaled = format!("{whole}{decimals}").parse::<u128>().ok();
    let scaled = scaled.and_then(|scaled| scaled.checked_mul(1 << shift)).ok_or_else(too_large)?;
    let bytes = match shift {
        _ if scaled.is_multiple_of(scale) => scaled / scale,
        0 => return Err(SizeError::Fraction(text.into())),
        10 => scaled.div_ceil(scale),
        _ => scaled.div_ceil(scale).next_multiple_of(BLOCK),
    };
    u64::try_from(bytes).map_err(|_| too_large())
}

fn shift_of(unit: &str) -> Option<usize> {
    let unit = unit.to_ascii_lowercase();
    if ["", "b", "ib", "byte", "bytes"].contains(&unit.as_str()) {
        return Some(0);
    }
    let (prefix, suffix) = unit.split_at_checked(1)?;
    let power = "kmgtpe".find(prefix)? + 1;
    ["", "i", "b", "ib"].contains(&suffix).then_some(10 * power)
}

/// Parses bytes per second: a size, optionally followed by `/s`.
///
/// # Errors
/// As [`parse`]. `Mb` and similar units are rejected, since in a rate they usually mean bits.
pub fn parse_rate(text: &str) -> Result<u64, SizeError> {
    let size = text.trim_end();
    let size = size.strip_suffix("/s").unwrap_or(size);
    if size.strip_suffix('b').is_some_and(|rest| rest.ends_with(['K', 'M', 'G', 'T'])) {
        return Err(SizeError::Bits(text.into()));
    }
    parse(size)
}

/// The size that a disk is resized to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewSize {
    /// A total size, such as `20G`.
    Absolute(u64),
    /// An increase, such as `+1G`.
    Increment(u64),
}

impl NewSize {
    /// Parses a size above 0, with or without a leading `+`.
    pub fn parse(text: &str) -> Result<Self, SizeError> {
        match text.trim_start().strip_prefix('+') {
            Some(increment) => parse_nonzero(increment).map(Self::Increment),
            None => parse_nonzero(text).map(Self::Absolute),
        }
    }

    /// The new size of a disk that has `current` bytes. On overflow, returns `u64::MAX`, which every image
    /// format rejects.
    #[must_use]
    pub const fn of(self, current: u64) -> u64 {
        match self {
            Self::Absolute(size) => size,
            Self::Increment(increment) => current.saturating_add(increment),
        }
    }
}

fn parse_nonzero(text: &str) -> Result<u64, SizeError> {
    match parse(text)? {
        0 => Err(SizeError::Zero),
        bytes => Ok(bytes),
    }
}

/// Formats a size in the largest unit that does not exceed it. An exact multiple of the unit has no decimals.
/// Any other size is rounded down to two decimals.
#[must_use]
pub fn display(bytes: u64) -> String {
    let unit = (bytes.max(1).ilog2() / 10) as usize;
    let name = UNITS.get(unit).copied().unwrap_or("EiB");
    let one = 1u64 << (10 * unit);
    let hundredths = u128::from(bytes % one) * 100 / u128::from(one);
    if bytes.is_multiple_of(one) {
        format!("{} {name}", bytes / one)
    } else {
        format!("{}.{hundredths:02} {name}", bytes / one)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_powers_of_1024() {
        for text in ["10G", "10g", "10GB", "10gb", "10Gi", "10GiB", "10 GiB", " 10\u{a0}GB\r", "10240M"] {
            assert_eq!(parse(text), Ok(10 << 30), "{text:?}");
        }
        for (text, bytes) in [
            ("0", 0),
            ("512b", 512),
            ("512 bytes", 512),
            ("2.0", 2),
            ("0.5k", 512),
            ("0.3K", 308),
            ("1.5T", 3 << 39),
            ("1.1M", 282 * 4096),
            ("15P", 15 << 50),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_sizes_get_specific_error_messages() {
        for text in ["", "G", "-1G", "1.G", ".5G", "1.2.3G", "1X", "1é", "1e3", "1 0G", "1Gbit", "1GG"] {
            assert!(parse(text).unwrap_err().to_string().contains("such as 512M"), "{text}");
        }
        for (text, cause) in [
            ("1.5", "whole number"),
            ("1,5G", "comma"),
            ("+1G", "growing"),
            ("0G", "greater than 0"),
            ("16E", "too large"),
            ("999999999999999999999999999999999999999999P", "too large"),
        ] {
            assert!(parse_nonzero(text).unwrap_err().to_string().contains(cause), "{text}");
        }
    }

    #[test]
    fn size_with_plus_sign_is_added_to_current_size() {
        assert_eq!(NewSize::parse("+1M").unwrap().of(512), (1 << 20) + 512);
        assert_eq!(NewSize::parse("1M").unwrap().of(512), 1 << 20);
        assert_eq!(NewSize::parse("+15E").unwrap().of(1 << 63), u64::MAX);
        assert!(NewSize::parse("++1M").is_err());
    }

    #[test]
    fn rate_parser_accepts_byte_units_and_rejects_bit_units() {
        assert_eq!((parse_rate("1 MiB/s"), parse_rate("1Mib")), (Ok(1 << 20), Ok(1 << 20)));
        assert!(parse_rate("1Gb/s").unwrap_err().to_string().contains("bits"));
    }

    #[test]
    fn size_is_displayed_in_largest_unit_that_fits() {
        for (bytes, text) in [
            (0, "0 bytes"),
            (1023, "1023 bytes"),
            (1 << 30, "1 GiB"),
            (3 << 29, "1.50 GiB"),
            ((1 << 30) + 1, "1.00 GiB"),
            (u64::MAX, "15.99 EiB"),
        ] {
            assert_eq!(display(bytes), text);
        }
    }

    proptest::proptest! {
        #![proptest_config(crate::config::seeded::config())]

        #[test]
        fn sizes_round_trip(bytes: u64, shift in 0..64u32, count in 0..1024u64, unit in 0..6u32) {
            let bytes = bytes >> shift;
            assert_eq!(parse(&bytes.to_string()), Ok(bytes));
            let read = parse(&display(bytes)).unwrap();
            assert!(read.abs_diff(bytes) <= bytes / 100, "{bytes} {read}");
            assert_eq!(display(read), display(bytes).replace(".00", ""));
            let exact = count << (10 * unit);
            assert_eq!(parse(&display(exact)), Ok(exact));
        }
    }
}
