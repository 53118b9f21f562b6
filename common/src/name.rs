//! iSCSI names and the identity of ports (RFC 7143 §4.2.7, §4.4).
//!
//! Persistent reservations are keyed by these names and port identifiers, never by a session or a pointer, so
//! that a registration survives a reconnect (RFC 7143 §4.4.3).

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use crate::config::printable::is_unprintable;
use crate::limits::ISCSI_NAME_LEN_MAX;

/// An iSCSI node name of at most 223 bytes. `parse` requires the standard `iqn.`, `eui.` or `naa.` form.
/// [`IscsiName::foreign`] also accepts the nonstandard names that some peers use.
///
/// Names are case-insensitive (RFC 7143 §4.2.7.1), so they are compared, printed and stored in lower case.
/// [`IscsiName::as_given`] keeps the original spelling for peers that compare case-sensitively.
#[derive(Clone)]
pub struct IscsiName(Arc<Spellings>);

struct Spellings {
    lower: Box<str>,
    /// The original spelling, if it differs.
    given: Option<Box<str>>,
}

/// Why a text is not an iSCSI name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Longer than 223 bytes.
    #[error("iSCSI name is {len} bytes long; the limit is 223 (RFC 7143 4.2.7.1)")]
    TooLong {
        /// Length found, in bytes.
        len: usize,
    },
    /// Neither `iqn.`, `eui.` nor `naa.`.
    #[error("iSCSI name {name:?} {}", if name.is_empty() { "is empty" } else { r#"does not begin with "iqn.", "eui." or "naa.""# })]
    UnknownType {
        /// The name as given.
        name: String,
    },
    /// A character that RFC 7143 §4.2.7.2 does not allow.
    #[error("iSCSI name {name:?} contains {character:?}; {}", allowed_instead_of(*character))]
    BadCharacter {
        /// The name as given.
        name: String,
        /// The first character that is not allowed.
        character: char,
    },
    /// `iqn.` without `yyyy-mm.` and a naming authority.
    #[error("iSCSI name {name:?} is not of the form iqn.yyyy-mm.reversed.domain[:anything]")]
    BadIqn {
        /// The name as given.
        name: String,
    },
    /// `eui.` or `naa.` with a wrong count of hexadecimal digits.
    #[error("iSCSI name {name:?} needs {expected} hexadecimal digits after the dot")]
    BadDigits {
        /// The name as given.
        name: String,
        /// The number of digits that the type requires.
        expected: &'static str,
    },
}

fn allowed_instead_of(character: char) -> &'static str {
    match is_unprintable(character) {
        true => "only printable characters are allowed",
        false => "letters, digits, '-', '.', ':' and '_' are allowed",
    }
}

impl IscsiName {
    /// Parses a peer's name, accepting any printable text. Nonstandard names occur because QEMU appends the
    /// guest's name, spaces included, and firmware does not validate names.
    ///
    /// The result has no line breaks or terminal control characters, but must still be quoted for a shell, a
    /// URL or a metrics label.
    ///
    /// # Errors
    /// Fails if the name is empty, too long or not printable.
    pub fn foreign(text: &str) -> Result<Self, NameError> {
        let name = text.to_lowercase();
        // Check the length of both spellings, because lowercasing can make UTF-8 text longer or shorter.
        let len = text.len().max(name.len());
        if len > ISCSI_NAME_LEN_MAX {
            return Err(NameError::TooLong { len });
        }
        if name.is_empty() {
            return Err(NameError::UnknownType { name });
        }
        if let Some(character) = name.chars().find(|&c| is_unprintable(c)) {
            return Err(NameError::BadCharacter { name, character });
        }
        let given = (name != text).then(|| text.into());
        Ok(Self(Arc::new(Spellings { lower: name.into(), given })))
    }

    /// Whether the name has one of the forms of RFC 7143 §4.2.7.
    #[must_use]
    pub fn is_standard(&self) -> bool {
        self.as_str().parse::<Self>().is_ok()
    }

    /// The name's text, in lower case.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0.lower
    }

    /// The original spelling. An initiator sends this, because many targets compare names bytewise.
    #[must_use]
    pub fn as_given(&self) -> &str {
        self.0.given.as_deref().unwrap_or(&self.0.lower)
    }
}

impl PartialEq for IscsiName {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for IscsiName {}

impl Hash for IscsiName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_str().hash(state);
    }
}

impl PartialOrd for IscsiName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for IscsiName {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl FromStr for IscsiName {
    type Err = NameError;

    /// Validates a name and lowercases it (RFC 7143 §4.2.7.2 to §4.2.7.6, RFC 3722).
    fn from_str(text: &str) -> Result<Self, NameError> {
        let parsed = Self::foreign(text)?;
        let name = parsed.as_str().to_owned();
        // RFC 3722 §6.2 allows ASCII letters, digits, `-`, `.` and `:`, and non-ASCII characters after
        // stringprep. Also allow `_`, as other targets do, because names derived from host names contain it.
        let allowed = |c: char| {
            c.is_ascii_alphanumeric()
                || matches!(c, '-' | '.' | ':' | '_')
                || (!c.is_ascii() && c.is_alphanumeric())
        };
        if let Some(character) = name.chars().find(|&c| !allowed(c)) {
            return Err(NameError::BadCharacter { name, character });
        }
        match name.get(..4) {
            Some("iqn.") if is_iqn(&name) => {}
            Some("iqn.") => return Err(NameError::BadIqn { name }),
            Some("eui.") if is_hex(&name[4..], &[16]) => {}
            Some("eui.") => return Err(NameError::BadDigits { name, expected: "16" }),
            Some("naa.") if is_hex(&name[4..], &[16, 32]) => {}
            Some("naa.") => return Err(NameError::BadDigits { name, expected: "16 or 32" }),
            _ => return Err(NameError::UnknownType { name }),
        }
        Ok(parsed)
    }
}

fn is_iqn(name: &str) -> bool {
    let rest = &name.as_bytes()[4..];
    let date = rest.len() > 8
        && rest[..4].iter().all(u8::is_ascii_digit)
        && rest[4] == b'-'
        && rest[5..7].iter().all(u8::is_ascii_digit)
        && (1..=12).contains(&((rest[5] - b'0') * 10 + (rest[6] - b'0')))
        && rest[7] == b'.';
    date && rest[8] != b':' && rest[8] != b'.'
}

fn is_hex(digits: &str, lengths: &[usize]) -> bool {
    lengths.contains(&digits.len()) && digits.bytes().all(|b| b.is_ascii_hexdigit())
}

impl fmt::Display for IscsiName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for IscsiName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

/// Initiator session identifier, chosen by the initiator (RFC 7143 §11.12.5): 48 bits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Isid(pub [u8; 6]);

impl Isid {
    /// Stands for all logins of a name at a target that makes them one port. Its type is reserved, so no
    /// initiator has it.
    pub const SHARED: Self = Self([0xc0, 0, 0, 0, 0, 0]);
}

impl fmt::Display for Isid {
    /// Twelve hexadecimal digits after `0x`, as in the port's name (RFC 7143 §4.4.3).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("0x")?;
        self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

impl fmt::Debug for Isid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Isid({self})")
    }
}

/// Target session identifying handle: 0 requests a new session (RFC 7143 §11.12.6).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Tsih(pub u16);

/// Connection ID, unique within a session (RFC 7143 §11.12.7).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, PartialOrd, Ord)]
pub struct Cid(pub u16);

/// Target portal group tag, 0 to 65535 (RFC 7143 §13.9).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, PartialOrd, Ord)]
pub struct PortalGroupTag(pub u16);

/// A SCSI initiator port: the node's name and its ISID (RFC 7143 §4.4.3).
#[derive(Clone, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub struct InitiatorPort {
    /// The initiator node.
    pub name: IscsiName,
    /// The ISID, which identifies the port within the initiator node.
    pub isid: Isid,
}

impl fmt::Display for InitiatorPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},i,{}", self.name, self.isid)
    }
}

/// A SCSI target port: the node's name and a portal group (RFC 7143 §4.4.3).
#[derive(Clone, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub struct TargetPort {
    /// The target node.
    pub name: IscsiName,
    /// The portal group on that node.
    pub portal_group: PortalGroupTag,
}

impl fmt::Display for TargetPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},t,0x{:04x}", self.name, self.portal_group.0)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::{Strategy, prop_oneof};

    use super::*;

    /// Generates standard names, and nonstandard names with many separator characters.
    pub(crate) fn any_name() -> impl Strategy<Value = IscsiName> {
        let text = prop_oneof![
            r"iqn\.2026-11\.org\.example:[a-zA-Z0-9:.-]{1,40}",
            r#"(,i,0x|%2[fF]|[a-cA-CΣİß /?@%:&=,'"\\<>]){1,30}"#,
            r"\PC{1,50}",
        ];
        text.prop_filter_map("not a name", |text| IscsiName::foreign(&text).ok())
    }

    #[test]
    fn valid_names_are_lowercased() {
        let name: IscsiName = "iqn.2026-11.Org.Example:Disk.1".parse().unwrap();
        assert_eq!(name.as_str(), "iqn.2026-11.org.example:disk.1");
        assert!("eui.02004567A425678D".parse::<IscsiName>().is_ok());
        assert!("naa.52004567BA64678D".parse::<IscsiName>().is_ok());
        assert!("naa.62004567BA64678D0123456789ABCDEF".parse::<IscsiName>().is_ok());
        assert!("iqn.2001-04.com.éxample:x".parse::<IscsiName>().is_ok());
        assert!("iqn.1991-05.com.microsoft:node_1".parse::<IscsiName>().is_ok());
    }

    #[test]
    fn names_compare_case_insensitively() {
        let [given, lower] = ["iqn.2000-01.com.example:NAS.Target-1", "iqn.2000-01.com.example:nas.target-1"]
            .map(|text| text.parse::<IscsiName>().unwrap());
        assert_eq!(
            (given.as_given(), given.as_str()),
            ("iqn.2000-01.com.example:NAS.Target-1", lower.as_str())
        );
        assert_eq!((lower.as_given(), given.to_string()), (lower.as_str(), lower.to_string()));
        assert_eq!((&given, given.cmp(&lower)), (&lower, Ordering::Equal));
        assert!(std::collections::HashSet::from([given]).contains(&lower));
    }

    #[test]
    fn invalid_names_get_specific_errors() {
        use NameError::*;
        let error = |text: &str| text.parse::<IscsiName>().unwrap_err();
        assert!(matches!(error(&format!("iqn.2026-11.org:{}", "x".repeat(223))), TooLong { .. }));
        assert!(matches!(error("disk1"), UnknownType { .. }));
        assert!(matches!(error(""), UnknownType { .. }));
        assert!(matches!(error("iqn.2026-11.org:a/b"), BadCharacter { character: '/', .. }));
        assert!(matches!(error("iqn.2026-13.org:a"), BadIqn { .. }));
        assert!(matches!(error("iqn.2026-1"), BadIqn { .. }));
        assert!(matches!(error("iqn.2026-11.:a"), BadIqn { .. }));
        assert!(matches!(error("eui.123"), BadDigits { .. }));
        assert!(matches!(error("naa.xyz4567ba64678d0"), BadDigits { .. }));
    }

    #[test]
    fn names_are_limited_to_223_bytes() {
        let longest = format!("iqn.2026-11.org:{}", "x".repeat(223 - 16));
        assert_eq!(longest.len(), 223);
        assert!(longest.parse::<IscsiName>().is_ok());
        assert!(format!("{longest}x").parse::<IscsiName>().is_err());
        // This two-byte character takes three bytes in lower case.
        let grows = format!("iqn.2026-11.org:{}", "\u{23a}".repeat(100));
        assert!(matches!(grows.parse::<IscsiName>(), Err(NameError::TooLong { len: 316 })));
    }

    #[test]
    fn nonstandard_peer_names_are_accepted_if_printable() {
        for text in ["iqn.2008-11.org.linux-kvm:Windows 10", "iqn.PC79", "iqn.2020-01:n1", "<b>\"a\"/\\,i,0x"]
        {
            let name = IscsiName::foreign(text).unwrap();
            assert_eq!((name.as_given(), name.is_standard()), (text, false));
            assert!(text.parse::<IscsiName>().is_err());
        }
        for (text, reason) in [
            ("", "is empty"),
            ("a\nb", "printable"),
            ("a\u{202e}", "printable"),
            (&"x".repeat(224), "224 bytes"),
        ] {
            assert!(IscsiName::foreign(text).unwrap_err().to_string().contains(reason), "{text:?}");
        }
    }

    proptest::proptest! {
        #![proptest_config(crate::config::seeded::config())]

        #[test]
        fn names_round_trip(name in any_name()) {
            assert_eq!(IscsiName::foreign(&name.to_string()).as_ref(), Ok(&name));
            assert_eq!(IscsiName::foreign(name.as_given()).unwrap().as_given(), name.as_given());
            assert_eq!(crate::config::printable::escape(name.as_given()), name.as_given());
        }
    }

    #[test]
    fn port_names_match_rfc_format() {
        let name: IscsiName = "iqn.2026-11.org:a".parse().unwrap();
        let port = InitiatorPort { name: name.clone(), isid: Isid([0x80, 0, 0, 0, 0, 0x1f]) };
        assert_eq!(port.to_string(), "iqn.2026-11.org:a,i,0x80000000001f");
        let port = TargetPort { name, portal_group: PortalGroupTag(1) };
        assert_eq!(port.to_string(), "iqn.2026-11.org:a,t,0x0001");
    }
}
