//! Protocol limits and their rationale. The target and the initiator have their own `limits` modules for
//! other limits.

/// Longest iSCSI name in bytes (RFC 7143 §4.2.7.1).
pub const ISCSI_NAME_LEN_MAX: usize = 223;

/// MaxRecvDataSegmentLength before negotiation, and during the whole login phase (RFC 7143 §13.12).
pub const DATA_SEGMENT_LEN_DEFAULT: u32 = 8192;

/// Smallest MaxRecvDataSegmentLength, MaxBurstLength and FirstBurstLength (RFC 7143 §13.12 to §13.14).
pub const DATA_SEGMENT_LEN_MIN: u32 = 512;

/// Largest length that a 24-bit DataSegmentLength can state (RFC 7143 §11.2.1.6).
pub const DATA_SEGMENT_LEN_MAX: u32 = (1 << 24) - 1;

/// Largest TotalAHSLength: an 8-bit count of four-byte words (RFC 7143 §11.2.1.5).
pub const AHS_LEN_MAX: usize = 255 * 4;

/// Maximum bytes of text that one side may send in a login or text exchange, over all its PDUs. RFC 7143 §6.2
/// requires support for at least 8 KiB; 64 KiB is enough for every key with its longest value.
pub const TEXT_LEN_MAX: usize = 64 * 1024;

/// Maximum key=value pairs per text message. A normal login has about thirty. This also bounds the reply,
/// which can be longer than the request because each unknown key is answered with `NotUnderstood`.
pub const TEXT_PAIRS_MAX: usize = 256;

/// Maximum bytes of a SendTargets response, over all its PDUs. This is enough for about 10,000 targets with
/// several portals each.
pub const LISTING_LEN_MAX: usize = 4 << 20;

/// Maximum pairs in a SendTargets response, which has one per target and one per address.
pub const LISTING_PAIRS_MAX: usize = 64 * 1024;

/// Maximum login requests per login phase. The longest legitimate login (mutual CHAP, text over several PDUs)
/// needs fewer than twenty.
pub const LOGIN_EXCHANGES_MAX: u32 = 64;

/// Longest key name (RFC 7143 §6.1, `key-name`).
pub const KEY_NAME_LEN_MAX: usize = 63;

/// Maximum length of a text key's value, unless the key has its own limit (RFC 7143 §6.1, `text-value` and
/// others: 255 bytes).
pub const KEY_VALUE_LEN_MAX: usize = 255;

/// Longest CHAP challenge in bytes (RFC 7143 §12.1.3: binary, below 1024 bytes).
pub const CHAP_CHALLENGE_LEN_MAX: usize = 1023;

/// Shortest CHAP secret that RFC 7143 §9.2.1 allows without IPsec: 96 bits.
pub const CHAP_SECRET_LEN_MIN: usize = 12;

/// Longest sense data in bytes (SPC-4 §4.5.1).
pub const SENSE_LEN_MAX: usize = 252;

/// Longest CDB: 16 bytes in the header and up to 244 in an extended CDB AHS (SPC-4 §4.2.2: 260 bytes in all).
pub const CDB_LEN_MAX: usize = 260;
