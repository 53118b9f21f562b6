//! Access rules, login keys and LUN options in the syntax of the configuration file.

use toml_edit::{Array, InlineTable, Value};

use crate::settings::access::AccessRules;
use crate::settings::login::LoginKeys;
use crate::settings::lun::{Kind, LunSettings};
use crate::settings::spec::{Authentication, Credential};
use crate::topology::access::{Entry, ReadOnly, Selector};

/// Returns the TOML key and value that refer to a credential's secret. The string argument says where the
/// credential is used, since one target can have the same user name in several places.
pub(crate) type NameSecret<'a> = dyn FnMut(&str, &Credential) -> (&'static str, Value) + 'a;

/// Builds an inline TOML table from `keys`, omitting keys whose value is `None`.
pub fn table(keys: impl IntoIterator<Item = (&'static str, Option<Value>)>) -> InlineTable {
    keys.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

/// A TOML array of `items`, or `None` if there are no items.
pub fn list(items: impl IntoIterator<Item: Into<Value>>) -> Option<Value> {
    Some(items.into_iter().collect::<Array>()).filter(|array| !array.is_empty()).map(Value::Array)
}

/// Converts `rules` to the TOML keys and values of a `[[target]]` or `[discovery]` table.
pub fn access(rules: &AccessRules, secret: &mut NameSecret<'_>) -> Vec<(&'static str, Option<Value>)> {
    let [users, mutual] = chap(&rules.authentication, "", secret);
    let entries = list(rules.entries.iter().map(|(selector, own)| entry(selector, own, secret)));
    let others = rules.needs_others_key().then(|| rules.others.name().into());
    vec![
        users,
        mutual,
        ("initiator", entries),
        ("others", others),
        ("allow_from", list(rules.sources.to_strings())),
        one_port_per_name(rules),
        read_only_luns(rules),
    ]
}

pub(super) fn read_only_luns(rules: &AccessRules) -> (&'static str, Option<Value>) {
    ("read_only_luns", list(rules.read_only_luns.iter().map(|number| i64::from(*number))))
}

pub(super) fn one_port_per_name(rules: &AccessRules) -> (&'static str, Option<Value>) {
    ("one_port_per_name", rules.one_port_per_name.then(|| true.into()))
}

pub(crate) fn account(place: &str, credential: &Credential, secret: &mut NameSecret<'_>) -> InlineTable {
    [("user", credential.name.as_str().into()), secret(place, credential)].into_iter().collect()
}

fn chap(
    own: &Authentication,
    scope: &str,
    secret: &mut NameSecret<'_>,
) -> [(&'static str, Option<Value>); 2] {
    let users = list(own.users().iter().map(|user| account(&format!("{scope}chap"), user, secret)));
    let mutual = own.mutual().map(|own| account(&format!("{scope}mutual_chap"), own, secret).into());
    [("chap", users), ("mutual_chap", mutual)]
}

/// A `[[target.initiator]]`.
pub(crate) fn entry(
    selector: &Selector,
    entry: &Entry<Authentication>,
    secret: &mut NameSecret<'_>,
) -> InlineTable {
    let luns = entry.grant.luns.as_ref().map(|map| match map.iter().all(|(seen, own)| seen == own) {
        true => map.keys().copied().map(i64::from).collect::<Array>().into(),
        false => {
            map.iter().map(|(seen, own)| (seen.to_string(), i64::from(*own))).collect::<InlineTable>().into()
        }
    });
    let read_only = match &entry.grant.read_only {
        ReadOnly::All => Some(true.into()),
        ReadOnly::Luns(numbers) => list(numbers.iter().copied().map(i64::from)),
    };
    let keys = [
        ("name", selector.name.as_ref().map(|name| name.as_str().into())),
        ("from", list(selector.from.iter().map(ToString::to_string))),
        ("luns", luns),
        ("read_only", read_only),
    ];
    let accounts = entry.authentication.as_ref().map(|own| chap(own, &format!("{selector}\0"), secret));
    table(keys.into_iter().chain(accounts.into_iter().flatten()))
}

/// An inline table of the login keys that are set, or `None` if no key is set.
pub fn login(keys: &LoginKeys) -> Option<Value> {
    let convert = |(key, value): (String, serde_json::Value)| {
        let number = || value.as_i64().map(Value::from);
        Some((key, value.as_str().map(Value::from).or_else(number).or(value.as_bool().map(Value::from))?))
    };
    let table: InlineTable = keys.values().into_iter().filter_map(convert).collect();
    (!table.is_empty()).then(|| table.into())
}

/// The options of `lun` that are set.
pub fn options(lun: &LunSettings) -> impl Iterator<Item = (&'static str, Value)> {
    lun.options().map(|(option, text)| match (option.kind, text.parse::<i64>()) {
        (Kind::Flag, _) => (option.key, true.into()),
        (Kind::Number | Kind::Limit, Ok(number)) => (option.key, number.into()),
        _ => (option.key, text.into()),
    })
}
