//! Parsers for reservation keys and types.

use lunkeep_common::scsi::persistent::{Key, ReservationType};

/// Each reservation type with its long and short name.
pub(super) const TYPES: [(ReservationType, &str, &str); 6] = [
    (ReservationType::WriteExclusive, "write-exclusive", "we"),
    (ReservationType::ExclusiveAccess, "exclusive-access", "ea"),
    (ReservationType::WriteExclusiveRegistrantsOnly, "write-exclusive-registrants-only", "wero"),
    (ReservationType::ExclusiveAccessRegistrantsOnly, "exclusive-access-registrants-only", "earo"),
    (ReservationType::WriteExclusiveAllRegistrants, "write-exclusive-all-registrants", "wear"),
    (ReservationType::ExclusiveAccessAllRegistrants, "exclusive-access-all-registrants", "eaar"),
];

pub(super) const TYPE_HELP: &str = "Type, by number or name: 1 write-exclusive (we), 3 exclusive-access (ea), \
    5 write-exclusive-registrants-only (wero), 6 exclusive-access-registrants-only (earo), \
    7 write-exclusive-all-registrants (wear), 8 exclusive-access-all-registrants (eaar)";

/// The long name of a type.
pub(super) fn type_name(kind: ReservationType) -> &'static str {
    TYPES.iter().find(|(known, ..)| *known == kind).map_or("unknown", |(_, name, _)| name)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown reservation type; valid types are {}", TYPES.map(|(kind, name, _)| format!("{} {name}", kind as u8)).join(", "))]
pub(super) struct UnknownType;

/// Parses a reservation type by number or name.
pub(super) fn kind(text: &str) -> Result<ReservationType, UnknownType> {
    let found = TYPES
        .into_iter()
        .find(|&(kind, name, short)| [name, short, &(kind as u8).to_string()].contains(&text));
    found.map(|(kind, ..)| kind).ok_or(UnknownType)
}

/// Parses a key: up to 16 hexadecimal digits, with or without `0x`.
pub(in super::super) fn key(text: &str) -> Result<Key, &'static str> {
    let digits = text.strip_prefix("0x").unwrap_or(text);
    let key = u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() <= 16 && !digits.starts_with('+'));
    key.map(Key).ok_or("a key is 1 to 16 hexadecimal digits, with or without 0x")
}

#[cfg(test)]
mod tests {
    use lunkeep_common::scsi::persistent::TransportId;

    use super::*;

    #[test]
    fn types_parse_by_number_or_name() {
        for (expected, name, short) in TYPES {
            for text in [name, short, &(expected as u8).to_string()] {
                assert_eq!(kind(text), Ok(expected));
            }
            assert!(TYPE_HELP.contains(&format!("{} {name} ({short})", expected as u8)));
        }
        for text in ["0", "2", "9", "WE", ""] {
            assert!(
                kind(text).unwrap_err().to_string().contains("5 write-exclusive-registrants-only"),
                "{text}"
            );
        }
    }

    #[test]
    fn keys_are_hexadecimal() {
        assert_eq!(key("0x12Ab"), Ok(Key(0x12ab)));
        assert_eq!(key("ffffffffffffffff"), Ok(Key(u64::MAX)));
        for text in ["", "0x", "g", "+1", "-1", "0x10000000000000000", "1 "] {
            assert!(key(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn initiator_ports_round_trip() {
        let text = "iqn.2026-11.org:a,i,0x80000000001f";
        let TransportId::Port(port) = TransportId::from_text(text).unwrap() else {
            panic!("ISID not parsed")
        };
        assert_eq!(port.to_string(), text);
        assert!(matches!(TransportId::from_text("iqn.2026-11.org:a"), Ok(TransportId::Device(_))));
        assert!(TransportId::from_text("iqn.2026-11.org:a,i,0x80").is_err());
        assert!(TransportId::from_text("").is_err());
    }
}
