//! Parses `iscsi://[user[%password]@]host[:port][,tag]/target/lun[?argument&...]`, compatibly with libiscsi
//! (`iscsi_parse_url`) and QEMU.
//!
//! As in libiscsi, only the target name is percent-decoded, and a `:` separates the user name from the
//! password if there is no `%`. The exception is an IQN, which is often used as a CHAP user name and contains
//! colons. Unlike in libiscsi, a password may contain `@` and `?`. Errors never include a password.

use std::fmt::{self, Write as _};
use std::net::Ipv6Addr;

use data_encoding::HEXUPPER_PERMISSIVE;

use super::address::{HostPort, TargetAddress};
use crate::config::url_secrets::redact_argument;
use crate::name::IscsiName;
use crate::scsi::Lun;

const TARGET_PASSWORD: &str = "target_password=";

/// Why a URL or a portal is invalid. No variant holds a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum UrlError {
    #[error("not of the form iscsi://[user[%password]@]host[:port]/target/lun")]
    Form,
    #[error("iSER is not supported; use an iscsi:// URL without the iser argument")]
    Iser,
    #[error(
        "cannot tell whether the IQN before the @ is followed by a password; write user%password, or remove the user \
         from the URL and give it as the CHAP user"
    )]
    AmbiguousUser,
    #[error("the target name must be 1 to 223 bytes of printable text")]
    Target,
    #[error("the LUN is not a number from 0 to 65535")]
    Lun,
    #[error("{0} must be crc32c or none")]
    Digest(String),
    #[error("auth must be md5, sha1, sha-256 or sha3-256")]
    Auth,
    #[error("force_usn is not supported; `info` shows the serial number")]
    ForceUsn,
    #[error("portal {0:?} is not host[:port], with an IPv6 address in brackets")]
    Portal(String),
    #[error("a portal has no credentials or arguments here")]
    PortalCredentials,
    #[error("a portal is host[:port], without a password; in a URL, an @ separates the two")]
    PortalPassword,
}

/// The parts of a URL.
#[derive(Clone, PartialEq, Eq)]
pub struct Url {
    /// CHAP user.
    pub user: Option<String>,
    /// CHAP secret.
    pub password: Option<String>,
    /// The target's portal.
    pub portal: TargetAddress,
    /// The target.
    pub target: IscsiName,
    /// The logical unit.
    pub lun: Lun,
    /// The query arguments.
    pub arguments: Arguments,
}

/// The arguments of a URL.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Arguments {
    /// The target's user for mutual CHAP.
    pub target_user: Option<String>,
    /// The target's secret.
    pub target_password: Option<String>,
    /// Whether CRC32C header digests are required (true) or disabled (false).
    pub header_digest: Option<bool>,
    /// Whether CRC32C data digests are required (true) or disabled (false).
    pub data_digest: Option<bool>,
    /// The only CHAP algorithm to offer, as its `CHAP_A` value.
    pub auth: Option<u8>,
    /// Unknown keys. libiscsi ignores them; the caller should warn.
    pub unknown: Vec<String>,
}

impl Url {
    /// Whether `other` is another LUN of the same target, through the same portal and with the same
    /// credentials.
    #[must_use]
    pub fn differs_in_lun(&self, other: &Self) -> bool {
        self.lun != other.lun && Self { lun: self.lun, ..other.clone() } == *self
    }
}

/// Omits credentials and arguments.
impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", format(&self.portal, self.target.as_given(), self.lun))
    }
}

/// Formats the URL of a LUN, for use with [`parse`] or libiscsi.
///
/// libiscsi and Linux use the first two bytes of the LUN field as the LUN number, so LUN 300 in flat space
/// addressing (412Ch) is written as 16684.
#[must_use]
pub fn format(portal: impl fmt::Display, target: &str, lun: Lun) -> String {
    let mut url = format!("iscsi://{portal}/");
    for c in target.chars() {
        match c {
            '%' | '/' | '?' | '@' | '=' | ' ' => drop(write!(url, "%{:02X}", u32::from(c))),
            _ => url.push(c),
        }
    }
    let number = (lun.0 >> 48).to_string();
    match self::lun(&number) {
        Some(read) if read == lun => format!("{url}/{number}"),
        _ => format!("{url}/{:#018x}", lun.0),
    }
}

/// Parses a LUN in one of three forms: a LUN number up to 16383, a larger number that is taken as the first
/// two bytes of the LUN field, or `0x` followed by all eight bytes in hexadecimal.
#[must_use]
pub fn lun(text: &str) -> Option<Lun> {
    let text = text.trim();
    if let Some(digits) = text.strip_prefix("0x").filter(|digits| digits.len() == 16) {
        return u64::from_str_radix(digits, 16).ok().map(Lun);
    }
    let number: u16 = text.parse().ok()?;
    Some(Lun::from_number(number).unwrap_or(Lun(u64::from(number) << 48)))
}

/// Parses a LUN's URL.
pub fn parse(text: &str) -> Result<Url, UrlError> {
    let rest = without_scheme(text)?.ok_or(UrlError::Form)?;
    // A password may contain a `?`, so the arguments start at the first `?` that follows a complete URL.
    let mut error = None;
    for end in rest.match_indices('?').map(|(at, _)| at).chain([rest.len()]) {
        let (body, query) = rest.split_at(end);
        let pairs = query.get(1..).unwrap_or_default().split('&').filter(|pair| !pair.is_empty());
        let pairs: Vec<_> = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, ""))).collect();
        let is_key = |key: &str| key.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b));
        if !pairs.iter().all(|(key, _)| is_key(key)) {
            continue;
        }
        match parse_body(body, query) {
            Some(Ok(url)) => return Ok(Url { arguments: arguments(&pairs)?, ..url }),
            Some(Err(reason)) => error = error.or(Some(reason)),
            None => {}
        }
    }
    Err(error.unwrap_or(UrlError::Form))
}

/// Strips the `iscsi://` prefix. Returns `None` if the prefix is missing.
fn without_scheme(text: &str) -> Result<Option<&str>, UrlError> {
    let text = text.trim_start().trim_end_matches(['\r', '\n']);
    if text.starts_with("iser://") { Err(UrlError::Iser) } else { Ok(text.strip_prefix("iscsi://")) }
}

/// Parses `body`, the part of a URL between scheme and query. It is split from the right, since a password
/// may contain a `/`. `None` if `body` does not have the structure of a URL.
fn parse_body(body: &str, query: &str) -> Option<Result<Url, UrlError>> {
    // Reject `target_password` outside the query. It could otherwise be parsed as part of the user name,
    // which is sent in clear text.
    if body.to_ascii_lowercase().contains(TARGET_PASSWORD) {
        return None;
    }
    let (rest, number) = body.rsplit_once('/')?;
    let (authority, target) = rest.rsplit_once('/')?;
    let (credentials, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if target.contains('@') && !authority.contains('@') {
        return None;
    }
    let parts = || {
        let (user, password) = split_credentials(credentials)?;
        // Omit `host` from the error if an `@` follows it, because `host` may then be part of a password.
        let is_doubtful = [target, number, query].iter().any(|part| part.contains('@'));
        let portal = address(host).map_err(|error| if is_doubtful { UrlError::Form } else { error })?;
        let lun = lun(number).ok_or(UrlError::Lun)?;
        let target = percent_decode(target).and_then(|name| IscsiName::foreign(&name).ok());
        let target = target.ok_or(UrlError::Target)?;
        Ok(Url { user, password, portal, target, lun, arguments: Arguments::default() })
    };
    Some(parts())
}

/// Splits the user from the password. As in libiscsi, an empty user or password means no credentials, since a
/// script may build the URL from unset variables.
fn split_credentials(text: &str) -> Result<(Option<String>, Option<String>), UrlError> {
    let is_iqn = text.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("iqn."));
    let (user, password) = match (text.split_once('%'), text.split_once(':')) {
        (Some((user, password)), _) => (user, Some(password)),
        (None, Some((user, password))) if !is_iqn => (user, Some(password)),
        // Reject text that starts with `iqn.` but is not a valid IQN. It may be `user:password`, and using
        // all of it as the user name would send the password in clear text.
        (None, Some(_)) if text.parse::<IscsiName>().is_err() => return Err(UrlError::AmbiguousUser),
        (None, _) => (text, None),
    };
    if user.is_empty() || password == Some("") {
        return Ok((None, None));
    }
    Ok((Some(user.into()), password.map(Into::into)))
}

/// A `%` that is not followed by two hexadecimal digits is kept literally.
fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.as_bytes().split(|byte| *byte == b'%');
    let mut bytes = parts.next()?.to_vec();
    for part in parts {
        match part.split_at_checked(2).map(|(digits, rest)| (HEXUPPER_PERMISSIVE.decode(digits), rest)) {
            Some((Ok(byte), rest)) => bytes.extend(byte.iter().chain(rest)),
            _ => bytes.extend(b"%".iter().chain(part)),
        }
    }
    String::from_utf8(bytes).ok()
}

fn arguments(pairs: &[(&str, &str)]) -> Result<Arguments, UrlError> {
    let mut arguments = Arguments::default();
    for &(key, value) in pairs {
        let text = || (!value.is_empty()).then(|| value.to_owned());
        let digest = || match value {
            "crc32c" | "none" => Ok(Some(value != "none")),
            _ => Err(UrlError::Digest(key.into())),
        };
        match key {
            "target_user" => arguments.target_user = text(),
            "target_password" => arguments.target_password = text(),
            "header_digest" => arguments.header_digest = digest()?,
            "data_digest" => arguments.data_digest = digest()?,
            "auth" => {
                let mut known = ["md5", "sha1", "sha-256", "sha3-256"].into_iter().zip(5..);
                let found = known.find(|(name, _)| *name == value);
                arguments.auth = Some(found.ok_or(UrlError::Auth)?.1);
            }
            "iser" => return Err(UrlError::Iser),
            // Reject `force_usn` instead of ignoring it, because users rely on its serial number check to
            // avoid writing to the wrong disk.
            "force_usn" => return Err(UrlError::ForceUsn),
            // Redact the name of an unknown argument that follows `target_password`. If the password contains
            // `&`, this name is really part of the password.
            _ if arguments.target_password.is_some() => arguments.unknown.push("...".into()),
            _ => arguments.unknown.push(key.into()),
        }
    }
    Ok(arguments)
}

/// Parses a portal: `host[:port][,tag]`, or a URL without credentials, whose path is ignored. The tag is
/// dropped.
pub fn portal(text: &str) -> Result<TargetAddress, UrlError> {
    match without_scheme(text)? {
        Some(rest) if rest.contains(['@', '?']) => Err(UrlError::PortalCredentials),
        Some(rest) => address(rest.split('/').next().unwrap_or_default()),
        None => address(text),
    }
}

/// Parses a discovery portal, given as an address or as a URL with optional credentials and arguments. The
/// result's target and LUN are placeholders.
pub fn discovery(text: &str) -> Result<Url, UrlError> {
    let Some(rest) = without_scheme(text)? else {
        return parse(&format(address(text)?, "discovery", Lun(0)));
    };
    parse(text).or_else(|_| {
        let (body, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        let host = body.rfind('@').unwrap_or(0);
        let end = body[host..].find('/').map_or(body.len(), |at| host + at);
        parse(&format!("iscsi://{}/discovery/0{query}", &body[..end]))
    })
}

fn address(text: &str) -> Result<TargetAddress, UrlError> {
    // Only an IPv6 zone, in brackets, may contain a %. Any other % starts a misplaced password.
    if text.contains('%') && !text.starts_with('[') {
        return Err(UrlError::PortalPassword);
    }
    // libiscsi treats the text after the last colon as the port, even in an unbracketed IPv6 address.
    let unbracketed = text.rsplit_once(':').and_then(|(host, port)| {
        let port = port.parse().ok().filter(|port| *port != 0 && host.parse::<Ipv6Addr>().is_ok())?;
        Some(TargetAddress { host: host.into(), port, portal_group: None })
    });
    match (HostPort::parse(text).and_then(HostPort::into_portal), unbracketed) {
        (Some(address), None) | (None, Some(address)) => Ok(TargetAddress { portal_group: None, ..address }),
        _ => {
            // Redact the portal in the error, because it may be `user:password` with the `@host` missing.
            let shown = match text.contains("://") {
                true => redact_argument(text),
                false => redact_argument(&format!("://{text}")).split_off(3),
            };
            Err(UrlError::Portal(shown))
        }
    }
}

#[cfg(test)]
mod tests;
