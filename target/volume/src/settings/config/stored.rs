//! Access rules in the configurations that Lunkeep stores: those of gateway groups and of backups.
//!
//! Up to 0.1.3, a target without a rule admitted anyone, and stored text keeps that meaning. A target that
//! admits only this host is therefore stored with [`THIS_HOST`], which those releases enforce too.

use toml_edit::{DocumentMut, Item, Table, Value, value};

use super::write::{self, NameSecret};
use crate::settings::access::AccessRules;
use crate::topology::access::Others;

/// The `allow_from` that stands for no rule. A configured list is never stored like this, since networks are
/// written with a prefix length and without host bits.
const THIS_HOST: [&str; 2] = ["127.0.0.1/8", "::1"];

/// The keys of a `[[target]]` that are access rules.
const RULES: [&str; 4] = ["others", "initiator", "allow_from", "chap"];

/// The stored keys of a target's access rules.
pub(crate) fn access(rules: &AccessRules, secret: &mut NameSecret<'_>) -> Vec<(&'static str, Option<Value>)> {
    if rules.has_rule() {
        write::access(rules, secret)
    } else {
        vec![
            ("allow_from", write::list(THIS_HOST)),
            write::one_port_per_name(rules),
            write::read_only_luns(rules),
        ]
    }
}

fn targets(document: &mut DocumentMut) -> impl Iterator<Item = &mut Table> {
    let all = document.get_mut("target").and_then(Item::as_array_of_tables_mut);
    all.into_iter().flat_map(|all| all.iter_mut())
}

/// Adds `others = "allow"` to the targets that an earlier release stored without a rule. Returns their names.
pub(crate) fn state_open_targets(document: &mut DocumentMut) -> Vec<String> {
    let open = targets(document).filter(|target| !RULES.iter().any(|key| target.contains_key(key)));
    let state = |target: &mut Table| {
        target.insert("others", value(Others::Allow.name()));
        target.get("name").and_then(Item::as_str).unwrap_or_default().to_owned()
    };
    open.map(state).collect()
}

/// Removes [`THIS_HOST`] where it is a target's only rule.
pub(crate) fn remove_stand_ins(document: &mut DocumentMut) {
    for target in targets(document) {
        let networks = target.get("allow_from").and_then(Item::as_array);
        if networks.is_some_and(|list| list.iter().map(Value::as_str).eq(THIS_HOST.map(Some)))
            && RULES.iter().filter(|key| target.contains_key(key)).count() == 1
        {
            target.remove("allow_from");
        }
    }
}
