//! The grammar of text keys and their values (RFC 7143 §6.1).
//!
//! A pair is `key-name=value` followed by at least one NUL. The key determines the value's type. The
//! functions here parse a value as a number, boolean, list, range or byte string.
//!
//! Received values may be any UTF-8 without NUL, which is more liberal than §6.1 `text-value`, because an
//! unknown key must get NotUnderstood whatever its value. Sent values follow §6.1 strictly.

use data_encoding::{BASE64, BASE64_MIME_PERMISSIVE, HEXLOWER, HEXLOWER_PERMISSIVE};
use nom::branch::alt;
use nom::bytes::complete::{tag, tag_no_case, take_while, take_while_m_n, take_while1};
use nom::character::complete::{char, one_of};
use nom::combinator::{all_consuming, opt, recognize, verify};
use nom::multi::separated_list1;
use nom::sequence::{pair, preceded, separated_pair, terminated};
use nom::{IResult, Parser};

use crate::limits::KEY_NAME_LEN_MAX;

/// Why a value is invalid for its key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// Neither `Yes` nor `No`.
    #[error("expected Yes or No")]
    Boolean,
    /// Neither a decimal nor a hexadecimal constant below 2^64.
    #[error("expected a decimal or 0x number below 2^64")]
    Number,
    /// Not of the form `low~high` with `low <= high`.
    #[error("expected a range low~high")]
    Range,
    /// A list with an empty member.
    #[error("expected values separated by commas")]
    List,
    /// Neither `0x` with hexadecimal digits nor `0b` with base64.
    #[error("expected 0x with hexadecimal digits or 0b with base64")]
    Binary,
    /// More bytes than the key allows.
    #[error("longer than {limit} bytes")]
    TooLong {
        /// The key's limit in bytes.
        limit: usize,
    },
}

/// Whether a byte may follow the first letter of a key name (RFC 7143 §6.1, `standard-label`). `#` is for
/// public extension keys, `X#name` (RFC 7143 §13.22).
fn is_label_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b".-+@_#".contains(&byte)
}

/// Parses a key name: a letter first, at most 63 bytes. RFC 7143 §6.1 requires a capital, but its own
/// `iSCSIProtocolLevel` (§13.24) starts in lower case.
fn key_name(input: &[u8]) -> IResult<&[u8], &[u8]> {
    recognize(pair(
        take_while_m_n(1, 1, |byte: u8| byte.is_ascii_alphabetic()),
        take_while_m_n(0, KEY_NAME_LEN_MAX - 1, is_label_byte),
    ))
    .parse(input)
}

/// Splits one pair, without its NUL, into the key's name and the raw value.
pub(super) fn key_value(pair: &[u8]) -> Option<(&str, &[u8])> {
    let (value, name) = terminated(key_name, tag("=")).parse(pair).ok()?;
    Some((std::str::from_utf8(name).ok()?, value))
}

/// Whether `name` is a valid key name.
#[cfg(test)]
pub(super) fn is_key_name(name: &str) -> bool {
    all_consuming(key_name).parse(name.as_bytes()).is_ok()
}

/// Parses `Yes` or `No`, case-sensitively (RFC 7143 §6.1, `boolean-value`).
///
/// # Errors
/// [`ValueError::Boolean`] for anything else.
pub fn boolean(text: &str) -> Result<bool, ValueError> {
    match text {
        "Yes" => Ok(true),
        "No" => Ok(false),
        _ => Err(ValueError::Boolean),
    }
}

/// Encodes a boolean as `Yes` or `No`.
#[must_use]
pub const fn encode_boolean(value: bool) -> &'static str {
    if value { "Yes" } else { "No" }
}

fn decimal(input: &str) -> IResult<&str, u64> {
    // Leading zeroes are not allowed (RFC 7143 §6.1, `decimal-constant`).
    recognize(alt((recognize(pair(one_of("123456789"), take_while(|c: char| c.is_ascii_digit()))), tag("0"))))
        .map_res(str::parse::<u64>)
        .parse(input)
}

fn hexadecimal(input: &str) -> IResult<&str, u64> {
    preceded(tag_no_case("0x"), take_while1(|c: char| c.is_ascii_hexdigit()))
        .map_res(|digits| u64::from_str_radix(digits, 16))
        .parse(input)
}

fn numerical(input: &str) -> IResult<&str, u64> {
    alt((hexadecimal, decimal)).parse(input)
}

/// Parses a decimal or hexadecimal constant below 2^64 (RFC 7143 §6.1, `numerical-value`).
///
/// # Errors
/// [`ValueError::Number`] for anything else.
pub fn number(text: &str) -> Result<u64, ValueError> {
    all_consuming(numerical).parse(text).map(|(_, value)| value).map_err(|_| ValueError::Number)
}

/// Parses `low~high`, where `low <= high` (RFC 7143 §6.1, `numeric-range`).
///
/// # Errors
/// [`ValueError::Range`] for anything else.
pub fn range(text: &str) -> Result<(u64, u64), ValueError> {
    verify(all_consuming(separated_pair(numerical, char('~'), numerical)), |&(low, high)| low <= high)
        .parse(text)
        .map(|(_, bounds)| bounds)
        .map_err(|_| ValueError::Range)
}

/// Parses a non-empty, comma-separated list (RFC 7143 §6.1, `list-of-values`).
///
/// # Errors
/// [`ValueError::List`] if a member is empty.
pub fn list(text: &str) -> Result<Vec<&str>, ValueError> {
    all_consuming(separated_list1(char(','), take_while1(|c| c != ',')))
        .parse(text)
        .map(|(_, members)| members)
        .map_err(|_: nom::Err<nom::error::Error<&str>>| ValueError::List)
}

/// The encoding of a binary value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum BinaryEncoding {
    /// `0x` and two digits per byte.
    #[default]
    Hexadecimal,
    /// `0b` and base64 (RFC 4648 §4).
    Base64,
}

/// Parses a hexadecimal or base64 constant of at most `limit` bytes (RFC 7143 §6.1, `large-binary-value`).
///
/// An odd number of hexadecimal digits implies a leading zero, which some peers omit.
///
/// # Errors
/// Fails if the value is malformed or longer than `limit`.
pub fn binary(text: &str, limit: usize) -> Result<Vec<u8>, ValueError> {
    let hex = preceded(tag_no_case("0x"), take_while1(|c: char| c.is_ascii_hexdigit()));
    let hex: IResult<&str, &str> = all_consuming(hex).parse(text);
    if let Ok((_, digits)) = hex {
        if digits.len().div_ceil(2) > limit {
            return Err(ValueError::TooLong { limit });
        }
        let digits = "0".repeat(digits.len() % 2) + digits;
        return HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).map_err(|_| ValueError::Binary);
    }
    let base64 = preceded(tag_no_case("0b"), (take_while1(is_base64_char), opt(tag("==")), opt(tag("="))));
    let base64: IResult<&str, (&str, Option<&str>, Option<&str>)> = all_consuming(base64).parse(text);
    let Ok((_, (digits, two, one))) = base64 else { return Err(ValueError::Binary) };
    let padding = two.map_or(0, str::len) + one.map_or(0, str::len);
    if digits.len() / 4 * 3 > limit {
        return Err(ValueError::TooLong { limit });
    }
    // Padding is optional, but if present it must complete the last group of four.
    let fits = digits.len() % 4 != 1 && (padding == 0 || (digits.len() + padding).is_multiple_of(4));
    let padded = digits.to_owned() + &"=".repeat(digits.len().next_multiple_of(4) - digits.len());
    // This decoder ignores the unused bits of the last digit, as RFC 4648 §3.5 allows.
    let bytes = BASE64_MIME_PERMISSIVE.decode(padded.as_bytes()).ok().filter(|_| fits);
    bytes
        .ok_or(ValueError::Binary)
        .and_then(|bytes| if bytes.len() > limit { Err(ValueError::TooLong { limit }) } else { Ok(bytes) })
}

/// Encodes bytes as a binary value.
#[must_use]
pub fn encode_binary(bytes: &[u8], encoding: BinaryEncoding) -> String {
    match encoding {
        BinaryEncoding::Hexadecimal => format!("0x{}", HEXLOWER.encode(bytes)),
        BinaryEncoding::Base64 => format!("0b{}", BASE64.encode(bytes)),
    }
}

fn is_base64_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '+' || c == '/'
}

#[cfg(test)]
mod tests;
