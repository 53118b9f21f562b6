//! The values that settings are made of: addresses, credentials and image options.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use lunkeep_common::limits::{CHAP_SECRET_LEN_MIN, KEY_VALUE_LEN_MAX};
use lunkeep_common::login::ChapSecret;
use lunkeep_common::name::{IscsiName, PortalGroupTag};
use lunkeep_common::text::address::{HostPort, TargetAddress};
use zeroize::Zeroizing;

use super::error::SettingError;
use crate::device::DeviceType;
use crate::image::{Allocation, DiskFormat};
use crate::limits::{CHAP_SECRET_LEN_MAX, SERIAL_LEN_MAX};
use crate::server::config::{Announce, PortalConfig};

/// The port that IANA assigned to iSCSI targets; above 1024, so no privilege is needed.
pub const DEFAULT_PORT: u16 = 3260;

/// Whether binding both addresses would conflict.
#[must_use]
pub fn exclude_each_other(one: SocketAddr, other: SocketAddr) -> bool {
    let all = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() != 0
        && one.port() == other.port()
        && one.is_ipv4() == other.is_ipv4()
        && (all || one.ip() == other.ip() && scope(one) == scope(other))
}

/// The interface of a link-local address.
const fn scope(address: SocketAddr) -> u32 {
    match address {
        SocketAddr::V4(_) => 0,
        SocketAddr::V6(address) => address.scope_id(),
    }
}

/// Where the control socket is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Control {
    /// `control.sock` in the server's state directory or, if none is configured, in the first LUN's state
    /// directory.
    #[default]
    InState,
    /// A socket at an explicitly configured path.
    At(PathBuf),
    /// Disabled.
    Absent,
}

/// A LUN of a target, written `TARGET/NUMBER`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LunAddress {
    /// The target.
    pub target: IscsiName,
    /// LUN, 0 to 16383.
    pub number: u16,
}

impl fmt::Display for LunAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.target, self.number)
    }
}

impl FromStr for LunAddress {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let wrong = || SettingError::LunAddress(text.into());
        let (target, number) = text.rsplit_once('/').ok_or_else(wrong)?;
        let number = number.parse().map_err(|_| wrong())?;
        let target = IscsiName::foreign(target).map_err(|error| SettingError::at(wrong(), error))?;
        Ok(Self { target, number })
    }
}

/// A logical unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LunSpec {
    /// The image.
    pub path: PathBuf,
    /// Its format; by default the one it was last served with, else detected from name and content.
    pub format: Option<DiskFormat>,
    /// How to create the image when it is missing; without this a missing image is an error.
    pub create: Option<CreateSpec>,
    /// Logical block size in bytes, 512 or 4096; by default the image's. Applies to a new image, and to a raw
    /// disk whenever it is served, since its file does not record it. An existing image of another format
    /// must match it.
    pub logical_block: Option<u32>,
    /// Refuse writes.
    pub read_only: bool,
    /// The medium can be ejected and loaded.
    pub removable: bool,
    /// A serial number to use instead of the stored one.
    pub serial: Option<Serial>,
    /// The kind of drive whose medium the image is.
    pub device_type: DeviceType,
    /// Open a block device even if it is mounted or held by something else.
    pub allow_in_use: bool,
}

/// How to create a missing image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CreateSpec {
    /// Size of the disk in bytes.
    pub size: u64,
    /// Fixed or dynamic.
    pub allocation: Allocation,
}

/// The authentication required at login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Authentication {
    /// No authentication.
    #[default]
    None,
    /// CHAP (RFC 7143 §12.1.3).
    Chap {
        /// The users that may log in; at least one, with different names.
        users: Vec<Credential>,
        /// The target's credential, if the initiator requests mutual CHAP.
        mutual: Option<Credential>,
    },
}

impl Authentication {
    /// CHAP with these users, or no authentication if there are none. Use [`UserSecrets`] to check
    /// the mutual CHAP secret across targets.
    ///
    /// # Errors
    /// Fails on a duplicate user, or mutual CHAP without a user.
    pub fn chap(users: Vec<Credential>, mutual: Option<Credential>) -> Result<Self, SettingError> {
        let mut names = HashSet::new();
        if let Some(user) = users.iter().find(|user| !names.insert(&user.name)) {
            return Err(SettingError::Repeated("CHAP user", user.name.clone()));
        }
        match (users.is_empty(), mutual) {
            (true, None) => Ok(Self::None),
            (true, Some(_)) => Err(SettingError::Combination("mutual CHAP needs at least one CHAP user")),
            (false, mutual) => Ok(Self::Chap { users, mutual }),
        }
    }

    pub fn users(&self) -> &[Credential] {
        match self {
            Self::None => &[],
            Self::Chap { users, .. } => users,
        }
    }

    pub const fn mutual(&self) -> Option<&Credential> {
        match self {
            Self::None => None,
            Self::Chap { mutual, .. } => mutual.as_ref(),
        }
    }

    /// The users and the target's own credential.
    pub fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.users().iter().chain(self.mutual())
    }
}

/// The users of all targets and of discovery, by their secrets.
pub struct UserSecrets<'a>(HashMap<&'a [u8], &'a Credential>);

impl<'a> UserSecrets<'a> {
    pub fn of(all: impl IntoIterator<Item = &'a Authentication>) -> Self {
        let mut secrets = HashMap::new();
        for user in all.into_iter().flat_map(Authentication::users) {
            secrets.entry(user.secret.bytes()).or_insert(user);
        }
        Self(secrets)
    }

    /// Checks that no user has the mutual CHAP secret of `authentication`. An initiator could otherwise reflect
    /// that user's challenge to the target and replay the response (RFC 7143 §9.2.1).
    pub fn check_mutual(&self, authentication: &Authentication) -> Result<(), SettingError> {
        let Some(own) = authentication.mutual() else { return Ok(()) };
        match self.0.get(own.secret.bytes()) {
            Some(user) => Err(SettingError::SharedSecret { user: user.name.clone(), own: own.name.clone() }),
            None => Ok(()),
        }
    }
}

/// A CHAP name and its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// CHAP_N.
    pub name: String,
    /// The secret.
    pub secret: Secret,
}

impl Credential {
    pub fn new(name: &str, secret: Secret) -> Result<Self, SettingError> {
        Ok(Self { name: key_value("a CHAP user name", name)?, secret })
    }

    /// Whether `other` is equal, and also has its secret from the same file or variable.
    pub fn is_identical(&self, other: &Self) -> bool {
        self == other && self.secret.origin == other.secret.origin
    }

    /// A warning if the secret is short.
    pub fn note(&self) -> Option<String> {
        (self.secret.bytes.len() < CHAP_SECRET_LEN_MIN).then(|| {
            format!(
                "the CHAP secret of {:?} is shorter than {CHAP_SECRET_LEN_MIN} bytes: it can be guessed from a \
                 captured login, and Windows refuses it",
                self.name
            )
        })
    }
}

/// A CHAP secret. It is wiped from memory when dropped, and never shown.
#[derive(Clone)]
pub struct Secret {
    bytes: Zeroizing<Vec<u8>>,
    pub(crate) origin: Origin,
}

/// The source of a secret, so that a saved configuration can refer to the same file or environment variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    File(PathBuf),
    Variable(String),
    Unknown,
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Secret {}

impl Secret {
    /// A secret of 12 to 255 bytes.
    ///
    /// # Errors
    /// Fails for any other length.
    pub fn new(bytes: Zeroizing<Vec<u8>>) -> Result<Self, SettingError> {
        Self::checked(bytes, false)
    }

    /// Validates the length of a secret. With `allow_short`, the minimum is one byte.
    pub(crate) fn checked(bytes: Zeroizing<Vec<u8>>, allow_short: bool) -> Result<Self, SettingError> {
        match bytes.len() {
            0 if allow_short => Err(SettingError::EmptySecret),
            len if len < CHAP_SECRET_LEN_MIN && !allow_short => Err(SettingError::ShortSecret(len)),
            len if len > CHAP_SECRET_LEN_MAX => Err(SettingError::LongSecret(len)),
            _ => Ok(Self { bytes, origin: Origin::Unknown }),
        }
    }

    /// The secret's bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn read_from(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }

    pub(crate) fn for_login(&self) -> ChapSecret {
        ChapSecret::new(self.bytes())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A unit serial number: 1 to [`SERIAL_LEN_MAX`] printable ASCII characters, no space at an end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Serial(String);

impl Serial {
    /// The text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Serial {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let printable = text.bytes().all(|b| (0x20..0x7f).contains(&b));
        if text.is_empty() || text.len() > SERIAL_LEN_MAX || !printable || text.trim() != text {
            return Err(SettingError::Serial(text.into()));
        }
        Ok(Self(text.into()))
    }
}

/// Parses the address of a portal as it is announced to initiators: `HOST[:PORT]`.
pub fn parse_announce(text: &str) -> Result<Announce, SettingError> {
    let wrong = || SettingError::Announce(text.into());
    let HostPort { host, port, .. } =
        HostPort::parse(text).filter(|address| address.port != Some(0)).ok_or_else(wrong)?;
    match host.parse::<IpAddr>() {
        Ok(ip) => Ok(Announce { host: ip.to_string(), port }),
        // Reject an IPv6 address with a zone ID, which is meaningless on another host.
        Err(_) if text.contains(['[', '%']) => Err(wrong()),
        Err(_) => Ok(Announce { host: host.into(), port }),
    }
}

/// The inverse of [`parse_announce`].
pub fn announce_text(Announce { host, port }: &Announce) -> String {
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    if host.contains(':') { format!("[{host}]{port}") } else { format!("{host}{port}") }
}

/// The default portals: the IPv4 and IPv6 wildcard addresses.
#[must_use]
pub fn default_portals() -> Vec<PortalConfig> {
    let any: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    any.map(|ip| PortalConfig {
        listen: SocketAddr::new(ip, DEFAULT_PORT),
        announce: None,
        group: PortalGroupTag(1),
    })
    .into()
}

/// Parses a listen address: `ADDR:PORT`, or `ADDR` for port 3260.
///
/// # Errors
/// Fails unless the address is numeric and the port valid.
pub fn parse_listen(text: &str) -> Result<SocketAddr, SettingError> {
    HostPort::parse(text).and_then(|address| address.into_socket(DEFAULT_PORT)).ok_or_else(|| {
        SettingError::syntax(text, "a valid listen address: expected ADDR:PORT with a numeric address, such as 0.0.0.0:3260 or [::]:3260")
    })
}

/// The port of the control interface over TCP when none is given.
const WEB_PORT: u16 = 9260;

/// Parses an address for the control interface: `ADDR:PORT`, or `ADDR` for port 9260.
///
/// # Errors
/// Fails unless the address is numeric and the port valid.
pub fn parse_web(text: &str) -> Result<SocketAddr, SettingError> {
    // Also accept the URL that `serve` prints.
    let bare = text.strip_prefix("http://").map_or(text, |rest| rest.trim_end_matches('/'));
    HostPort::parse(bare).and_then(|address| address.into_socket(WEB_PORT)).ok_or_else(|| {
        SettingError::syntax(
            text,
            "a valid listen address: expected ADDR:PORT with a numeric address, such as 127.0.0.1:9260",
        )
    })
}

/// Validates a TargetAlias.
///
/// # Errors
/// Fails if it is empty, too long for a login key, or has control characters.
pub fn alias(text: &str) -> Result<String, SettingError> {
    key_value("an alias", text)
}

/// Validates text that is sent as the value of a login key.
fn key_value(what: &'static str, text: &str) -> Result<String, SettingError> {
    if text.is_empty() || text.len() > KEY_VALUE_LEN_MAX || text.chars().any(char::is_control) {
        return Err(SettingError::KeyValue(what));
    }
    Ok(text.to_owned())
}

/// Parses a redirection address: `HOST:PORT`, or `HOST` for port 3260; an IPv6 address in brackets.
///
/// # Errors
/// Fails if the text has neither form.
pub fn redirect_to(text: &str) -> Result<TargetAddress, SettingError> {
    lunkeep_common::text::url::portal(text)
        .map_err(|_| SettingError::syntax(text, "HOST or HOST:PORT (an IPv6 address in brackets)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credential(name: &str, secret: &str) -> Credential {
        Credential { name: name.into(), secret: Secret::new(Zeroizing::new(secret.into())).unwrap() }
    }

    #[test]
    fn listen_port_defaults_to_3260() {
        for (text, address) in [
            ("127.0.0.1", "127.0.0.1:3260"),
            ("127.0.0.1:0", "127.0.0.1:0"),
            ("::1", "[::1]:3260"),
            ("[::1]", "[::1]:3260"),
            ("[::]:1234", "[::]:1234"),
        ] {
            assert_eq!(parse_listen(text).unwrap().to_string(), address);
        }
        for text in ["", "localhost:3260", ":3260", "127.0.0.1:", "127.0.0.1:65536", "[127.0.0.1"] {
            assert!(parse_listen(text).is_err(), "{text}");
        }
    }

    #[test]
    fn wildcard_and_specific_listen_address_conflict_on_same_port() {
        let excluded =
            |one: &str, other: &str| exclude_each_other(one.parse().unwrap(), other.parse().unwrap());
        for other in ["0.0.0.0:1", "127.0.0.1:1"] {
            assert!(excluded("127.0.0.1:1", other) && excluded(other, "127.0.0.1:1"), "{other}");
        }
        for other in ["127.0.0.2:1", "0.0.0.0:2", "[::]:1"] {
            assert!(!excluded("127.0.0.1:1", other), "{other}");
        }
        assert!(!excluded("0.0.0.0:0", "0.0.0.0:0"), "two addresses with port 0 must not conflict");
        let link = "[fe80::1%1]:1";
        assert!(excluded(link, link) && !excluded(link, "[fe80::1%2]:1"), "wrong link-local conflict");
    }

    #[test]
    fn announced_address_may_be_host_name_or_ip_address() {
        for (text, host, port) in [
            ("storage.example", "storage.example", None),
            ("storage.example:860", "storage.example", Some(860)),
            ("10.0.2.2:3260", "10.0.2.2", Some(3260)),
            ("10.0.2.2:3260,1", "10.0.2.2", Some(3260)),
            ("fd00::1", "fd00::1", None),
            ("[fd00::1]", "fd00::1", None),
            ("[fd00::1]:3261", "fd00::1", Some(3261)),
        ] {
            assert_eq!(parse_announce(text).unwrap(), Announce { host: host.into(), port });
        }
        for text in ["", ":3260", "host:", "host:0", "host:x", "a b", "[host]:1", "a,b", "host:70000"] {
            assert!(parse_announce(text).is_err(), "{text}");
        }
    }

    #[test]
    fn secret_length_is_checked_and_debug_output_is_redacted() {
        assert!(Secret::new(Zeroizing::new(vec![b'x'; 11])).is_err());
        assert!(Secret::new(Zeroizing::new(vec![b'x'; 12])).is_ok());
        assert!(Secret::new(Zeroizing::new(vec![b'x'; 255])).is_ok());
        assert!(Secret::new(Zeroizing::new(vec![b'x'; 256])).is_err());
        assert!(!format!("{:?}", credential("a", "not to be seen")).contains("seen"));
    }

    #[test]
    fn invalid_chap_users_are_rejected() {
        let user = credential("a", "secret-of-user-a");
        assert_eq!(Authentication::chap(vec![], None).unwrap(), Authentication::None);
        assert!(Authentication::chap(vec![user.clone()], None).is_ok());
        assert!(Authentication::chap(vec![user.clone(), user.clone()], None).is_err());
        assert!(Authentication::chap(vec![], Some(user.clone())).is_err());
        assert!(Authentication::chap(vec![user], Some(credential("t", "secret-of-target"))).is_ok());
    }

    #[test]
    fn serial_number_length_and_characters_are_validated() {
        assert!("x".repeat(SERIAL_LEN_MAX).parse::<Serial>().is_ok());
        for text in [String::new(), "x".repeat(SERIAL_LEN_MAX + 1), " x".into(), "é".into(), "a\nb".into()] {
            assert!(text.parse::<Serial>().is_err(), "{text:?}");
        }
    }
}
