//! Finds the table and key at a position in TOML text, which need not be valid.

/// The table and key that contain a given position in TOML text.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KeyPath {
    /// The dotted name of the innermost table, including inline tables and dotted keys.
    pub(super) table: String,
    /// The key whose value contains the position.
    pub(super) key: Option<String>,
}

impl KeyPath {
    pub(super) fn at(text: &str, at: usize) -> Self {
        let (mut header, mut key, mut in_value) = ("", String::new(), false);
        // A stack of the unclosed brackets: the table's key for a `{`, and `None` for an array's `[`.
        let mut open: Vec<Option<String>> = Vec::new();
        let mut offset = 0;
        while let Some(c) = text[offset..].chars().next() {
            let rest = &text[offset..];
            let line = || rest.split('\n').next().unwrap_or_default();
            let starts_header = c == '[' && !in_value && open.is_empty();
            if offset >= at && !(offset == at && starts_header) {
                break;
            }
            let mut len = c.len_utf8();
            match c {
                '[' if starts_header => {
                    let name = line().trim_start_matches('[');
                    // If `at` is inside the table header, use only the part of the name before `at`. For
                    // example, the `b` of `[a.b]` is in table `a`.
                    let within = text.get(offset + line().len() - name.len()..at);
                    let within = within.filter(|part| !part.contains([']', '\n']));
                    header = within.or(name.split(']').next()).unwrap_or_default();
                    len = line().len();
                }
                '#' => len = line().len(),
                '"' | '\'' => {
                    len = string_len(rest, c);
                    if !in_value && offset + len <= at {
                        key.push_str(rest[..len].trim_matches(c));
                    }
                }
                '=' => in_value = true,
                '[' => open.push(None),
                '{' => {
                    open.push(Some(std::mem::take(&mut key)));
                    in_value = false;
                }
                ']' | '}' => {
                    key = open.pop().flatten().unwrap_or(key);
                    in_value = true;
                }
                ',' if matches!(open.last(), Some(Some(_))) => (key, in_value) = (String::new(), false),
                '\n' if open.is_empty() => (key, in_value) = (String::new(), false),
                _ if !in_value && !c.is_whitespace() => key.push(c),
                _ => {}
            }
            offset += len;
        }
        let (dotted, key) = key.rsplit_once('.').unwrap_or(("", &key));
        let names = [header].into_iter().chain(open.iter().flatten().map(String::as_str)).chain([dotted]);
        let names = names.flat_map(|name| name.split('.')).map(str::trim).filter(|name| !name.is_empty());
        Self { table: names.collect::<Vec<_>>().join("."), key: in_value.then(|| key.to_owned()) }
    }
}

/// The length of the quoted string at the start of `text`. An unterminated string extends to the end of the
/// line or, if it is a multi-line string, to the end of `text`.
fn string_len(text: &str, quote: char) -> usize {
    let triple = quote.to_string().repeat(3);
    let delimiter = if text.starts_with(&triple) { &triple[..] } else { &triple[..1] };
    let mut chars = text.char_indices().skip(delimiter.len());
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' if quote == '"' => drop(chars.next()),
            '\n' if delimiter.len() == 1 => return at,
            _ if text[at..].starts_with(delimiter) => return at + delimiter.len(),
            _ => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_path_includes_inline_tables_and_dotted_keys() {
        for (text, table, key) in [
            ("a = 1\n|b = 2", "", None),
            ("[a]\nb = |2", "a", Some("b")),
            ("[a]\n|[[b.c]]\n", "b.c", None),
            ("[[a.|b]]\n", "a", None),
            ("[[a]]\r\nb = [{ c = 1 }, { d = '}', |e = 2 }]", "a.b", None),
            ("[a]\nb = [\n  # {\n  { c = { d = \"\\\"}\" }, e = |2 },\n]", "a.b", Some("e")),
            ("[a]\nb = [\n  [1],\n  { c = 1 }, |2]", "a", Some("b")),
            ("[a]\nb = { c = 1 }\n\"d\".|e = 2", "a.d", None),
            ("a = '''\n[b]\n'''\n|c = 1", "", None),
        ] {
            let found = KeyPath::at(&text.replace('|', ""), text.find('|').unwrap());
            assert_eq!((found.table.as_str(), found.key.as_deref()), (table, key), "{text}");
        }
    }

    proptest::proptest! {
        #![proptest_config(crate::config::seeded::config())]

        /// Even in malformed TOML, `KeyPath::at` returns no key for a position before the first `=`, `]` or
        /// `}`.
        #[test]
        fn position_before_first_toml_value_has_no_key(text in r#"[aé."'\\\[\]{}=,#\n ]{0,30}"#) {
            for (at, _) in text.char_indices() {
                assert!(KeyPath::at(&text, at).key.is_none() || text[..at].contains(['=', ']', '}']));
            }
        }
    }
}
