//! Adds the key, the table and a suggested fix to the errors of `toml`.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

use super::nearest;
use super::problem::{ConfigError, Problem, may_continue_secret};

/// What errors suggest for one kind of configuration file.
#[derive(Clone, Copy, Debug)]
pub struct Hints {
    /// The keys that hold an array of tables, without the names of their parents.
    pub arrays: &'static [&'static str],
    /// The keys that hold a single table.
    pub tables: &'static [&'static str],
    /// Unsupported keys that users may try, such as those of other programs, each with advice on what to use
    /// instead.
    pub elsewhere: &'static [(&'static str, &'static str)],
}

const NO_SECRET_HERE: &str = "secrets are not allowed in this file: use a separate file (`secret_file`)";

/// The advice for a `secret` or `password` key, in every kind of configuration file.
const ELSEWHERE: [(&str, &str); 2] = [("secret", NO_SECRET_HERE), ("password", NO_SECRET_HERE)];

impl ConfigError {
    /// Explains an `error` from parsing or deserializing `text`.
    #[must_use]
    pub fn from_toml(file: &str, text: &str, error: &toml::de::Error, hints: &Hints) -> Self {
        // After a missing quote, the parser reports the next line's structure before the string itself.
        let (_, syntax_errors) = DeTable::parse_recoverable(text);
        let first = syntax_errors.iter().min_by_key(|error| error.span().map_or(usize::MAX, |at| at.start));
        let error = first.unwrap_or(error);
        let message = error.message().trim_end();
        let problem = match error.span().filter(|at| text.get(at.clone()).is_some()) {
            Some(at) => explain(text, at, message, hints),
            None => Problem::new(None, message, ""),
        };
        Self::new(file, text, vec![problem])
    }
}

/// A place in the file: a key, its value, or an item of its array.
struct Entry<'a> {
    span: Range<usize>,
    is_key: bool,
    /// The dotted name of the table that has the key.
    table: String,
    key: &'a str,
    value: &'a DeValue<'a>,
}

fn explain(text: &str, at: Range<usize>, message: &str, hints: &Hints) -> Problem {
    let (document, syntax_errors) = DeTable::parse_recoverable(text);
    let entries = entries("", document.get_ref());
    let entry = entries
        .iter()
        .filter(|entry| entry.span.start <= at.start && at.end <= entry.span.end)
        .min_by_key(|entry| entry.span.len())
        // An error about the whole file has the span 0..0. After a syntax error, part of a secret may pass
        // for a key.
        .filter(|_| at.end > 0 && (syntax_errors.is_empty() || !may_continue_secret(text, at.start)));
    let advice = entry.filter(|_| syntax_errors.is_empty()).and_then(|entry| {
        entry.unknown_key(message, hints).or_else(|| entry.wrong_shape(&text[entry.span.clone()], hints))
    });
    let (message, help) = advice.unwrap_or_else(|| {
        let key = entry.map(|entry| entry.key);
        let message = key.map_or(message.into(), |key| format!("key `{key}`: {message}"));
        (message, syntax_help(text, at.start, key).into())
    });
    Problem::new(Some(at), message, help)
}

/// Every place in `table`, whose dotted name is `name`, and in the tables below it.
fn entries<'a>(name: &str, table: &'a DeTable<'a>) -> Vec<Entry<'a>> {
    let mut all = Vec::new();
    for (key, value) in table {
        let entry = |span, is_key| Entry {
            span,
            is_key,
            table: name.into(),
            key: key.get_ref(),
            value: value.get_ref(),
        };
        all.push(entry(key.span(), true));
        let items = value.get_ref().as_array().into_iter().flat_map(|items| items.iter());
        for item in items.chain([value]) {
            all.push(entry(item.span(), false));
            if let Some(inner) = item.get_ref().as_table() {
                all.extend(entries(&dotted(name, key.get_ref()), inner));
            }
        }
    }
    all
}

fn dotted(table: &str, key: &str) -> String {
    if table.is_empty() { key.into() } else { format!("{table}.{key}") }
}

impl Entry<'_> {
    /// The message and the advice, if the error is about the key itself.
    fn unknown_key(&self, message: &str, hints: &Hints) -> Option<(String, String)> {
        let Self { table, key, .. } = self;
        let mut valid = nearest::quoted_names(message);
        valid.next().filter(|name| self.is_key && name == key)?;
        let valid: Vec<_> = valid.collect();
        let list = format!("Valid keys are `{}`", valid.join("`, `"));
        let elsewhere = ELSEWHERE.iter().chain(hints.elsewhere).find(|(other, _)| other == key);
        let help = match (elsewhere, nearest::of(key, valid)) {
            (Some((_, help)), _) => (*help).to_owned(),
            (None, Some(near)) => format!("did you mean `{near}`? {list}"),
            (None, None) => list,
        };
        let place = if table.is_empty() { "at the top of the file".into() } else { format!("in [{table}]") };
        Some((format!("unknown key `{key}` {place}"), help))
    }

    /// The message and the advice, if the value should be a table or an array of tables and is not. `source` is
    /// the entry's text.
    fn wrong_shape(&self, source: &str, hints: &Hints) -> Option<(String, String)> {
        let key = self.key;
        let name = dotted(&self.table, key);
        let has_tables =
            self.value.as_array().is_some_and(|items| items.iter().all(|item| item.get_ref().is_table()));
        if hints.arrays.contains(&key) && !has_tables {
            return Some(if self.value.is_table() && !source.starts_with('{') {
                let help = format!("begin each entry with [[{name}]], in double brackets");
                (format!("[{name}] is an array of tables, even with a single entry"), help)
            } else {
                (format!("key `{key}` is a list of tables"), format!("write {key} = [{{ ... }}]"))
            });
        }
        (hints.tables.contains(&key) && !self.value.is_table()).then(|| match source.starts_with("[[") {
            true => {
                (format!("only one [{name}] is allowed"), format!("write [{name}], with single brackets"))
            }
            false => (format!("key `{key}` is a table"), format!("write {key} = {{ ... }}")),
        })
    }
}

/// Suggests a fix for typographic characters, a Windows path or an unquoted size in the line that contains `at`.
fn syntax_help(text: &str, at: usize, key: Option<&str>) -> &'static str {
    let start = text[..at].rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[start..].lines().next().unwrap_or_default();
    if line.contains(['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}']) {
        "replace the typographic quotes with straight ones (\")"
    } else if line.contains('\\') && line.contains('"') {
        "a backslash starts an escape between double quotes; use single quotes, and / in paths"
    } else if line.contains('\u{a0}') {
        "this line has a no-break space (U+00A0); replace it with an ordinary one"
    } else if matches!(key, Some("size" | "bandwidth" | "session_memory" | "memory_budget")) {
        "write a size in quotes and with a unit, such as \"10G\""
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only the errors matter")]
    struct Table {
        name: String,
        size: Option<String>,
        child: Option<Vec<Table>>,
        web: Option<Box<Table>>,
    }

    fn error(text: &str) -> String {
        let hints =
            Hints { arrays: &["child"], tables: &["web"], elsewhere: &[("iqn", "the key is `name`")] };
        ConfigError::from_toml("f", text, &toml::from_str::<Table>(text).unwrap_err(), &hints).to_string()
    }

    #[test]
    fn errors_name_the_line_and_the_key() {
        assert!(error("size = '1'").starts_with("f:1:1: missing field `name`"));
        for (text, start, help) in [
            (
                "siez = 1",
                "f:2:1: unknown key `siez` at the top",
                "did you mean `size`? Valid keys are `name`, ",
            ),
            ("[[child]]\niqn = 1", "f:3:1: unknown key `iqn` in [child]", "the key is `name`"),
            ("child = [{ web.x = 1 }]", "f:2:16: unknown key `x` in [child.web]", "Valid keys"),
            ("[wbe.x]", "f:2:2: unknown key `wbe` at the top", "did you mean `web`?"),
            ("[[child]]\nname = 'a'\n[[child]]", "f:4:1: key `child`: missing field `name`", ""),
            ("size = 1", "f:2:8: key `size`: invalid type", "in quotes"),
            ("size = 10G", "f:2:", "in quotes"),
            ("size = \"C:\\data\"", "f:2:12: key `size`: ", "backslash"),
            ("size = \u{201c}1\u{201d}", "f:2:8: key `size`: ", "typographic"),
            ("child = [{ name = \"a }]\n[[child]]", "f:2:", "`\"`"),
            ("name = 'b'", "f:2:1: duplicate key", "name = 'b'"),
            ("[child]", "f:2:1: [child] is an array of tables", "with [[child]]"),
            ("[child.web]", "f:2:2: [child] is an array of tables", "with [[child]]"),
            ("child = {}", "f:2:9: key `child` is a list of tables", "write child = [{ ... }]"),
            ("child = ['a']", "f:2:10: key `child` is a list of tables", ""),
            ("[[web]]\nname = 'a'", "f:2:1: only one [web] is allowed", "single brackets"),
            ("web = 'a'", "f:2:7: key `web` is a table", ""),
        ] {
            let shown = error(&format!("name = 'a'\n{text}\n"));
            assert!(shown.starts_with(start) && shown.contains(help), "{text}: {shown}");
        }
    }

    #[test]
    fn errors_hide_secrets() {
        for text in [
            "secret = 'hunter2'",
            "secret = hunter2",
            "chap = 'a:hunter2'",
            "mutual_chap = ['a', 'hunter2']",
            "secret = \"\"\"\nhunter2\\q\n\"\"\"",
            "secret = \"\"\"a\\\"\"\"\nb\nhunter2=\\q\"\"\"",
            "passwords = [\n\"hunter2\\q\"]",
            "url = \"\"\"iscsi://u%\\\n  hunter2\\q@h/t/0\"\"\"",
            "child = [{ size = ['iscsi://u%hunter2@h/t/0'] }]",
        ] {
            let shown = error(text);
            assert!(shown.starts_with("f:") && !shown.contains("hunter2"), "{shown}");
        }
    }
}
