//! Byte counts on the command line.

use lunkeep_common::config::size;
pub(super) use lunkeep_common::config::size::display as show;

/// Parses an offset or a length. A leading `+` is only a sign here, not a relative size.
pub(super) fn parse(text: &str) -> Result<u64, size::SizeError> {
    size::parse(text.strip_prefix('+').unwrap_or(text))
}
