//! Writes out the defaults of release 0.1 in a configuration file, for the package's upgrade.
//!
//! It works on the text alone, because the secrets and images that the file names need not be available.

use toml_edit::{Array, DocumentMut, InlineTable, Item, TableLike, TomlError, Value, value};

/// The keys that restricted a target in release 0.1.
const RULES: [&str; 4] = ["others", "initiator", "allow_from", "chap"];

/// Returns `text` with the portals and the access that it had by default.
pub(super) fn configuration(text: &str, has_ipv6: bool) -> Result<String, TomlError> {
    let mut document: DocumentMut = text.parse()?;
    if !is_set(document.as_table(), "portal") {
        let addresses = ["0.0.0.0:3260"].into_iter().chain(has_ipv6.then_some("[::]:3260"));
        let portals = addresses.map(|address| InlineTable::from_iter([("listen", address)]));
        document["portal"] = value(portals.collect::<Array>());
    }
    match document.get_mut("target") {
        Some(Item::ArrayOfTables(targets)) => targets.iter_mut().for_each(|target| open(target)),
        Some(Item::Value(Value::Array(targets))) => {
            targets.iter_mut().filter_map(Value::as_inline_table_mut).for_each(|target| open(target));
        }
        _ => {}
    }
    Ok(document.to_string())
}

fn open(target: &mut dyn TableLike) {
    if !RULES.iter().any(|key| is_set(target, key)) {
        target.insert("others", value("allow"));
    }
}

fn is_set(table: &dyn TableLike, key: &str) -> bool {
    table.get(key).is_some_and(|item| !item.as_array().is_some_and(Array::is_empty))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_targets_without_rule_are_opened() {
        for (keys, others) in [
            ("", Some("allow")),
            (", initiator = [], chap = []", Some("allow")),
            (", others = 'read-only'", Some("read-only")),
            (", initiator = [{ name = 'b' }]", None),
            (", allow_from = ['192.0.2.0/24']", None),
            (", chap = [{ user = 'u' }]", None),
        ] {
            let tables = format!("[[target]]\nname = 'a'{}\n[[target.lun]]\n", keys.replace(", ", "\n"));
            for text in [format!("target = [{{ name = 'a'{keys} }}]\n"), tables] {
                let written = configuration(&text, true).unwrap();
                let document: DocumentMut = written.parse().unwrap();
                assert_eq!(document["target"][0].get("others").and_then(Item::as_str), others, "{written}");
                assert_eq!(configuration(&written, true).unwrap(), written);
            }
        }
    }

    #[test]
    fn default_portals_are_those_that_host_can_bind() {
        let portals = |text, has_ipv6| configuration(text, has_ipv6).unwrap();
        assert_eq!(portals("", false), "portal = [{ listen = \"0.0.0.0:3260\" }]\n");
        assert!(portals("portal = []", true).contains("{ listen = \"[::]:3260\" }"));
        let own = "# Local.\n[[portal]]\nlisten = '127.0.0.1'\n";
        assert_eq!(portals(own, true), own);
    }
}
