//! Says what a change of settings has changed, for the events. Each function returns `None` if nothing has, and
//! never shows a secret.

use crate::settings::access::AccessRules;
use crate::settings::lun::{Effect, LunSettings};
use crate::settings::model::TargetSpec;
use crate::settings::spec::Authentication;
use crate::topology::access::{Entry, Grant, Others, ReadOnly};

/// A reload can change thousands of entries, and an event must stay short.
const PHRASES_MAX: usize = 16;

pub(super) fn target(old: &TargetSpec, new: &TargetSpec) -> Option<String> {
    let mut phrases = access(&old.access, &new.access);
    if old.alias != new.alias {
        phrases.push(
            new.alias.as_ref().map_or("removed the alias".into(), |alias| format!("set the alias {alias}")),
        );
    }
    if old.redirect != new.redirect {
        phrases.push(match &new.redirect {
            Some(redirect) => format!("redirected logins to {}", redirect.to),
            None => "ended the redirection".into(),
        });
    }
    if old.login != new.login {
        phrases.push("changed the login keys".into());
    }
    sentence(phrases)
}

pub(super) fn discovery(old: &AccessRules, new: &AccessRules) -> Option<String> {
    Some(format!("discovery: {}", sentence(access(old, new))?))
}

pub(super) fn lun_options(old: &LunSettings, new: &LunSettings) -> Option<String> {
    let mut phrases = Vec::new();
    for option in old.differences(new) {
        // A change of the write protection has an event of its own.
        if !matches!(option.effect, Effect::Update | Effect::Online) || option.key == "read_only" {
            continue;
        }
        phrases.push(match new.options().find(|(set, _)| set.key == option.key) {
            Some((_, value)) => format!("set {} to {value}", option.key),
            None => format!("unset {}", option.key),
        });
    }
    sentence(phrases)
}

fn access(old: &AccessRules, new: &AccessRules) -> Vec<String> {
    let mut phrases = Vec::new();
    for selector in old.entries.keys().filter(|selector| !new.entries.contains_key(selector)) {
        phrases.push(format!("revoked {selector}"));
    }
    for (selector, entry) in &new.entries {
        let before = old.entries.get(selector);
        if before.is_none_or(|before| before.grant != entry.grant) {
            phrases.push(format!("admitted {selector} to {}", luns_of(&entry.grant)));
        }
        for change in chap(chap_of(before), chap_of(Some(entry))) {
            phrases.push(format!("{change} for {selector}"));
        }
    }
    phrases.extend(chap(&old.authentication, &new.authentication));
    if old.others != new.others {
        phrases.push(match new.others {
            Others::Allow => "admitted all other initiators".into(),
            Others::ReadOnly => "let all other initiators read".into(),
            Others::Deny => "refused all other initiators".into(),
            Others::Unset => "removed the rule for other initiators".into(),
        });
    }
    if old.sources != new.sources {
        phrases.push(match new.sources.to_strings() {
            networks if networks.is_empty() => "removed the rule for addresses".into(),
            networks => format!("allowed logins from {}", networks.join(", ")),
        });
    }
    if old.one_port_per_name != new.one_port_per_name {
        phrases
            .push(format!("turned one_port_per_name {}", if new.one_port_per_name { "on" } else { "off" }));
    }
    for (numbers, before, now, without) in [
        (&new.read_only_luns, &old.read_only_luns, "read-only", "writable"),
        (&new.offline_luns, &old.offline_luns, "offline", "online"),
    ] {
        for number in numbers.symmetric_difference(before) {
            phrases
                .push(format!("made LUN {number} {}", if numbers.contains(number) { now } else { without }));
        }
    }
    phrases
}

fn luns_of(grant: &Grant) -> String {
    let Some(luns) = &grant.luns else {
        let is_protected = grant.read_only != ReadOnly::NONE;
        return if is_protected { "all LUNs, with write protection".into() } else { "all LUNs".into() };
    };
    let mut names = Vec::new();
    for (seen, own) in luns {
        let mut name = format!("LUN {own}");
        if seen != own {
            name += &format!(" as {seen}");
        }
        if grant.protects(*seen) {
            name += " (read-only)";
        }
        names.push(name);
    }
    list(names, ", ").unwrap_or_else(|| "no LUN".into())
}

fn chap_of(entry: Option<&Entry<Authentication>>) -> &Authentication {
    const NONE: &Authentication = &Authentication::None;
    entry.and_then(|entry| entry.authentication.as_ref()).unwrap_or(NONE)
}

fn chap(old: &Authentication, new: &Authentication) -> Vec<String> {
    let mut phrases = Vec::new();
    for account in new.credentials() {
        match old.credentials().find(|before| before.name == account.name) {
            None => phrases.push(format!("added the CHAP user {}", account.name)),
            Some(before) if before != account => {
                phrases.push(format!("changed the secret of {}", account.name))
            }
            Some(_) => {}
        }
    }
    for account in old.credentials() {
        if !new.credentials().any(|kept| kept.name == account.name) {
            phrases.push(format!("removed the CHAP user {}", account.name));
        }
    }
    phrases
}

fn sentence(phrases: Vec<String>) -> Option<String> {
    list(phrases, "; ")
}

fn list(mut items: Vec<String>, separator: &str) -> Option<String> {
    if items.len() > PHRASES_MAX {
        let more = items.len() - PHRASES_MAX;
        items.truncate(PHRASES_MAX);
        items.push(format!("and {more} more"));
    }
    (!items.is_empty()).then(|| items.join(separator))
}
