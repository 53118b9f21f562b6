//! Converts the login keys (RFC 7143 §13) of a target to `[target.login]`.

use std::collections::BTreeMap;

use super::error::ImportError;

/// The converted login keys, by their names in `[target.login]`.
pub(crate) type LoginKeys = BTreeMap<&'static str, Offer>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Offer {
    Digest(&'static str),
    Flag(bool),
    Number(u32),
}

type Parse = fn(&str) -> Option<Offer>;

const KEYS: [(&str, &str, Parse); 13] = [
    ("HeaderDigest", "header_digest", digest),
    ("DataDigest", "data_digest", digest),
    ("InitialR2T", "initial_r2t", flag),
    ("ImmediateData", "immediate_data", flag),
    ("MaxRecvDataSegmentLength", "max_recv_data_segment_length", number),
    ("MaxBurstLength", "max_burst_length", number),
    ("FirstBurstLength", "first_burst_length", number),
    ("MaxOutstandingR2T", "max_outstanding_r2t", number),
    ("MaxConnections", "max_connections", number),
    ("ErrorRecoveryLevel", "error_recovery_level", number),
    ("DefaultTime2Wait", "default_time2wait", number),
    ("DefaultTime2Retain", "default_time2retain", number),
    ("Strict", "strict", flag),
];

/// iSCSI login keys that need not be imported, because no initiator depends on them. They only enable
/// optional protocol features or limit the size of the target's PDUs.
const OPTIONAL: [&str; 7] = [
    "MaxXmitDataSegmentLength",
    "DataPDUInOrder",
    "DataSequenceInOrder",
    "IFMarker",
    "OFMarker",
    "IFMarkInt",
    "OFMarkInt",
];

pub(super) fn is_key(name: &str) -> bool {
    OPTIONAL.contains(&name) || KEYS.iter().any(|(own, ..)| *own == name)
}

pub(super) fn set(keys: &mut LoginKeys, name: &str, value: &str) -> Result<(), ImportError> {
    match KEYS.iter().find(|(own, ..)| *own == name) {
        Some((_, key, parse)) => {
            let invalid = || ImportError::LoginValue { key: name.into(), value: value.into() };
            keys.insert(key, parse(value).ok_or_else(invalid)?);
            Ok(())
        }
        None if is_key(name) => Ok(()),
        None => Err(ImportError::LoginKey(name.into())),
    }
}

fn digest(text: &str) -> Option<Offer> {
    match &*text.to_ascii_lowercase() {
        "none" => Some(Offer::Digest("refuse")),
        "crc32c" => Some(Offer::Digest("require")),
        "crc32c,none" | "none,crc32c" => Some(Offer::Digest("accept")),
        _ => None,
    }
}

fn flag(text: &str) -> Option<Offer> {
    ["no", "yes"].iter().position(|word| word.eq_ignore_ascii_case(text)).map(|at| Offer::Flag(at == 1))
}

fn number(text: &str) -> Option<Offer> {
    text.parse().ok().map(Offer::Number)
}
