//! The commands with which each kind of initiator connects to a target, ready to be copied.

use std::collections::BTreeSet;

use lunkeep_common::limits::CHAP_SECRET_LEN_MIN;
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::shell;
use serde::Serialize;

use crate::settings::access::AccessRules;
use crate::settings::model::ServeSpec;
use crate::settings::spec::Authentication;
use crate::topology::access::Others;

/// The shell commands that connect each kind of initiator to a target. The Windows commands are for
/// PowerShell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Connect {
    /// Linux's open-iscsi.
    pub open_iscsi: Vec<String>,
    /// Windows's own initiator, in PowerShell as administrator.
    pub windows: Vec<String>,
    /// libiscsi's tools.
    pub libiscsi: Vec<String>,
}

/// The inputs from which the commands are built.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection<'a> {
    /// `HOST:PORT` of the portal.
    pub portal: &'a str,
    /// The target's name.
    pub target: &'a str,
    /// The number of a LUN that exists.
    pub lun: u16,
    /// How initiators log in to the target.
    pub authentication: &'a Authentication,
    /// How initiators authenticate in discovery sessions.
    pub discovery: &'a Authentication,
    /// An initiator that may log in, if only listed ones may.
    pub initiator: Option<&'a str>,
}

impl<'a> Connection<'a> {
    /// The login of the first listed initiator if `access` admits only listed names, and else that of anyone.
    pub(super) fn new(
        portal: &'a str,
        target: &'a str,
        lun: u16,
        access: &'a AccessRules,
        discovery: &'a Authentication,
    ) -> Self {
        let is_list =
            access.others == Others::Deny && access.entries.keys().all(|selector| selector.name.is_some());
        let (selector, entry) = access.entries.first_key_value().filter(|_| is_list).unzip();
        Self {
            portal,
            target,
            lun: entry.and_then(|entry| entry.grant.luns.as_ref()?.keys().next().copied()).unwrap_or(lun),
            authentication: entry
                .and_then(|entry| entry.authentication.as_ref())
                .unwrap_or(&access.authentication),
            discovery,
            initiator: selector.and_then(|selector| Some(selector.name.as_ref()?.as_str())),
        }
    }
}

/// Placeholder for a secret, which is never printed.
const SECRET: &str = "SECRET";
const OWN_SECRET: &str = "TARGET_SECRET";

const WINDOWS_SECRET_LEN_MAX: usize = 16;

/// The commands for `connection`. Those for Windows connect to each of `portals`.
pub(super) fn commands_with_paths(connection: &Connection<'_>, portals: &[&str]) -> Connect {
    Connect {
        open_iscsi: open_iscsi(connection),
        windows: windows(connection, portals),
        libiscsi: libiscsi(connection),
    }
}

/// The first CHAP user name and, with mutual CHAP, the target's CHAP name.
fn names(authentication: &Authentication) -> Option<(&str, Option<&str>)> {
    Some((&authentication.users().first()?.name, authentication.mutual().map(|own| own.name.as_str())))
}

fn open_iscsi(c: &Connection<'_>) -> Vec<String> {
    let (portal, target) = (shell(c.portal), shell(c.target));
    let discover = format!("sudo iscsiadm -m discoverydb -t sendtargets -p {portal}");
    let node = format!("sudo iscsiadm -m node -T {target} -p {portal}");
    let mut lines = Vec::new();
    if let Some(names) = names(c.discovery) {
        lines.push(format!("{discover} --op new"));
        lines.extend(settings(&discover, "discovery.sendtargets.auth", names));
        lines.push(format!("{discover} --discover"));
    } else {
        lines.push(format!("sudo iscsiadm -m discovery -t sendtargets -p {portal}"));
    }
    if let Some(names) = names(c.authentication) {
        lines.extend(settings(&node, "node.session.auth", names));
    }
    lines.push(format!("{node} --login"));
    lines
}

fn settings<'a>(
    command: &'a str,
    prefix: &'a str,
    (user, own): (&'a str, Option<&'a str>),
) -> impl Iterator<Item = String> + 'a {
    let one_way = [("authmethod", "CHAP"), ("username", user), ("password", SECRET)];
    let mutual = own.map(|own| [("username_in", own), ("password_in", OWN_SECRET)]);
    one_way
        .into_iter()
        .chain(mutual.into_iter().flatten())
        .map(move |(key, value)| format!("{command} --op update -n {prefix}.{key} -v {}", shell(value)))
}

fn windows(c: &Connection<'_>, portals: &[&str]) -> Vec<String> {
    let chap = |authentication| {
        names(authentication).map_or_else(String::new, |(user, own)| {
            let kind = if own.is_some() { "MUTUALCHAP" } else { "ONEWAYCHAP" };
            format!(" -AuthenticationType {kind} -ChapUsername {} -ChapSecret {SECRET}", powershell(user))
        })
    };
    let mutual = [c.discovery, c.authentication]
        .iter()
        .any(|authentication| names(authentication).is_some_and(|(_, own)| own.is_some()));
    // Start the initiator service at boot, or Windows would not restore persistent connections.
    let mut lines =
        ["Set-Service MSiSCSI -StartupType Automatic", "Start-Service MSiSCSI"].map(String::from).to_vec();
    let mut multipath = "";
    if portals.len() > 1 {
        // Without MPIO, Windows shows each path as a separate disk.
        lines.push("Install-WindowsFeature Multipath-IO  # Windows Server only; if it asks, restart before you go on".into());
        lines.push("Enable-MSDSMAutomaticClaim -BusType iSCSI".into());
        multipath = " -IsMultipathEnabled $true";
    }
    if mutual {
        lines.push(format!("Set-IscsiChapSecret -ChapSecret {OWN_SECRET}"));
    }
    for portal in portals {
        let (host, port) = portal.rsplit_once(':').unwrap_or((portal, "3260"));
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let portal = format!("-TargetPortalAddress {host} -TargetPortalPortNumber {port}");
        lines.push(format!("New-IscsiTargetPortal {portal}{}", chap(c.discovery)));
        lines.push(format!(
            "Connect-IscsiTarget -NodeAddress {} {portal} -IsPersistent $true{multipath}{}",
            powershell(c.target),
            chap(c.authentication)
        ));
    }
    lines
}

/// A warning about secrets that are too long for the Windows initiator, if any.
pub(super) fn windows_secret_note(spec: &ServeSpec) -> Option<String> {
    let long =
        spec.credentials().filter(|credential| credential.secret.bytes().len() > WINDOWS_SECRET_LEN_MAX);
    let names: BTreeSet<String> = long.map(|credential| format!("{:?}", credential.name)).collect();
    (!names.is_empty()).then(|| {
        format!(
            "Windows accepts CHAP secrets of {CHAP_SECRET_LEN_MIN} to {WINDOWS_SECRET_LEN_MAX} bytes only, and cannot use the longer secret of {}",
            Vec::from_iter(names).join(", ")
        )
    })
}

fn libiscsi(c: &Connection<'_>) -> Vec<String> {
    let initiator = c.initiator.map(|name| format!("--initiator-name={} ", shell(name))).unwrap_or_default();
    let login = |authentication| {
        names(authentication).map_or_else(Default::default, |(user, own): (&str, Option<&str>)| {
            let variables = own.map_or_else(String::new, |own| {
                format!(
                    "LIBISCSI_CHAP_TARGET_USERNAME={} LIBISCSI_CHAP_TARGET_PASSWORD={OWN_SECRET} ",
                    shell(own)
                )
            });
            (variables, format!("{user}%{SECRET}@"))
        })
    };
    let (variables, user) = login(c.discovery);
    let list = format!("{variables}iscsi-ls {initiator}{}", shell(&format!("iscsi://{user}{}", c.portal)));
    let (variables, user) = login(c.authentication);
    let url = url(&format!("{user}{}", c.portal), c.target, c.lun);
    vec![list, format!("{variables}iscsi-inq {initiator}{}", shell(&url))]
}

/// The URL of a LUN.
pub(super) fn url(portal: &str, target: &str, number: u16) -> String {
    lunkeep_common::text::url::format(portal, target, Lun::from_number(number).unwrap_or(Lun(u64::MAX)))
}

/// Quotes a word for PowerShell.
fn powershell(word: &str) -> String {
    if !word.is_empty() && word.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:".contains(&b)) {
        word.to_owned()
    } else {
        // Escape typographic single quotes too, because PowerShell treats them as `'` (Language Specification
        // 3.0 §2.3.5.2).
        let is_quote = |c: char| matches!(c, '\'' | '\u{2018}'..='\u{201b}');
        let doubled = word.chars().flat_map(|c| std::iter::repeat_n(c, if is_quote(c) { 2 } else { 1 }));
        format!("'{}'", doubled.collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use zeroize::Zeroizing;

    use super::*;

    fn commands(connection: &Connection<'_>) -> Connect {
        commands_with_paths(connection, &[connection.portal])
    }
    use crate::settings::spec::{Credential, Secret};

    fn credential(name: &str, secret: &str) -> Credential {
        Credential { name: name.into(), secret: Secret::new(Zeroizing::new(secret.into())).unwrap() }
    }

    fn shown(access: &AccessRules, discovery: &Authentication, portal: &str) -> String {
        let connect =
            commands(&Connection::new(portal, "iqn.2026-11.org.lunkeep:host:shared", 0, access, discovery));
        let lines = |name: &str, lines: &[String]| format!("{name}\n{}\n", lines.join("\n"));
        lines("open-iscsi", &connect.open_iscsi)
            + &lines("windows", &connect.windows)
            + &lines("libiscsi", &connect.libiscsi)
    }

    #[test]
    fn powershell_quotes_are_doubled() {
        for quote in ['\'', '\u{2018}', '\u{2019}', '\u{201a}', '\u{201b}'] {
            assert_eq!(powershell(&format!("a{quote};x")), format!("'a{quote}{quote};x'"));
        }
    }

    #[test]
    fn commands_for_ipv6_and_lun_map() {
        let none = Authentication::None;
        let allowed = [("iqn.1993-08.org.debian:01:a".parse().unwrap(), Some([(3, 0)].into()))];
        insta::assert_snapshot!(shown(&AccessRules::only(none.clone(), allowed), &none, "[fd00::1]:3260"));
    }

    #[test]
    fn commands_with_chap_hide_secrets() {
        let chap =
            Authentication::chap(vec![credential("alice o'hara", "correct horse battery")], None).unwrap();
        let mutual = Authentication::chap(
            vec![credential("bob", "another secret of bob")],
            Some(credential("lunkeep", "staple of the target")),
        )
        .unwrap();
        let shown = shown(&AccessRules::open(mutual), &chap, "192.168.1.10:3260");
        assert!(!["horse", "bob's", "another", "staple"].iter().any(|word| shown.contains(word)), "{shown}");
        insta::assert_snapshot!(shown);
    }
}
