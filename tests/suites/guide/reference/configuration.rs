//! Generates the references of the configuration files from the structs that parse them.
//!
//! A struct is a section: the first paragraph of its doc comment is the heading, and the others introduce
//! the table. A field is a row, whose comment may end in sentences that begin with `Values:` and `Default:`.
//! The sources are read line by line, as rustfmt leaves them, so that the programs need not contain the texts.

use std::fmt::Write as _;

use super::{assert_current, read};

/// A struct.
struct Table {
    name: String,
    paragraphs: Vec<String>,
    keys: Vec<Key>,
}

/// A field.
struct Key {
    name: String,
    /// The Rust type.
    field_type: String,
    meaning: String,
    values: Option<String>,
    default: String,
}

impl Key {
    fn new(name: &str, field_type: &str, comment: &str, is_optional: bool) -> Self {
        assert!(!comment.is_empty(), "the key `{name}` needs a doc comment");
        let cut = |text: &str, tag| match text.split_once(tag) {
            Some((before, value)) => (before.to_owned(), Some(value.trim_end_matches('.').to_owned())),
            None => (text.to_owned(), None),
        };
        let (rest, default) = cut(comment, " Default: ");
        let (meaning, values) = cut(&rest, " Values: ");
        let default = default.unwrap_or_else(|| match is_optional {
            false => "required".into(),
            true if field_type.contains("bool") => "`false`".into(),
            true => "none".into(),
        });
        Self { name: name.into(), field_type: field_type.into(), meaning, values, default }
    }
}

/// The table that a key holds, if any.
fn table_of<'a>(key: &Key, tables: &'a [Table]) -> Option<&'a Table> {
    tables.iter().find(|table| key.field_type.split(['<', '>']).any(|part| part == table.name))
}

/// The cell for a key's default. A table has its defaults in its own section.
fn default_of(key: &Key, tables: &[Table]) -> String {
    if table_of(key, tables).is_some() { String::new() } else { key.default.clone() }
}

/// The public structs with named fields in a source file.
fn tables(path: &str) -> Vec<Table> {
    let (mut tables, mut open) = (Vec::new(), None);
    let (mut comment, mut has_default) = (Vec::new(), false);
    for line in read(path).lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            comment.push(text.trim());
            continue;
        }
        if line.starts_with("#[") {
            // Other attributes of a field could rename its key.
            has_default = line == "#[serde(default)]";
            assert!(has_default || open.is_none(), "{path}: cannot interpret {line}");
            continue;
        }
        if let Some(name) = line.strip_prefix("pub struct ").and_then(|rest| rest.strip_suffix(" {")) {
            let paragraphs = comment.split(|line| line.is_empty()).map(|lines| lines.join("\n")).collect();
            open = Some(Table { name: name.into(), paragraphs, keys: Vec::new() });
        } else if line == "}" {
            tables.extend(open.take());
        } else if let Some(table) = &mut open {
            let field = line.trim_end_matches(',').split_once(": ");
            let (name, field_type) = field.unwrap_or_else(|| panic!("{path}: cannot interpret {line}"));
            let is_optional = has_default || field_type.starts_with("Option<");
            let name = name.rsplit(' ').next().unwrap();
            table.keys.push(Key::new(name, field_type, &comment.join(" "), is_optional));
        }
        (comment, has_default) = (Vec::new(), false);
    }
    tables
}

/// A section with one row for each key. `cells` fills the `columns` between the key and its meaning.
fn section(table: &Table, columns: &[&str], cells: impl Fn(&Key) -> Vec<String>) -> String {
    let level = if table.name == "File" { "##" } else { "###" };
    let mut text = format!("\n{level} {}\n\n", table.paragraphs.join("\n\n"));
    writeln!(text, "| Key | {} | Meaning |\n|{}", columns.join(" | "), "---|".repeat(columns.len() + 2))
        .unwrap();
    for key in &table.keys {
        writeln!(text, "| `{}` | {} | {} |", key.name, cells(key).join(" | "), key.meaning).unwrap();
    }
    text
}

#[test]
fn cluster_keys_are_current() {
    let mut page = "# Cluster configuration\n\n\
        See [Create a cluster](../operating/clusters.md) for an example, and \
        [Maintain a cluster](../operating/cluster-maintenance.md#reload-the-configuration) for what a reload \
        changes.\n"
        .to_owned();
    let tables = tables("initiator/node/src/node_daemon/settings/tables.rs");
    for table in &tables {
        page += &section(table, &["Default"], |key| vec![default_of(key, &tables)]);
    }
    assert_current("docs/reference/cluster-configuration.md", &page);
}
