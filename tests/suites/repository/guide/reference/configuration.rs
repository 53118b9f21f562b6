//! Generates the references of the configuration files from the structs that parse them.
//!
//! A struct is a section: the first paragraph of its doc comment is the heading, and the others introduce
//! the table. A field is a row, whose comment may end in sentences that begin with `Values:` and `Default:`.
//! The sources are read line by line, as rustfmt leaves them, so that the programs need not contain the texts.

use std::fmt::Write as _;

use lunkeep_tests::served::Served;

use super::{PROGRAMS, assert_current, read};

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
        if let Some(name) = line.split_once(" struct ").and_then(|(_, rest)| rest.strip_suffix(" {")) {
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
    assert!(!tables.is_empty(), "{path} has no structs");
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

/// The cell for a key's type: its `Values:`, or else what its Rust type means in TOML.
fn type_of(key: &Key, tables: &[Table]) -> String {
    if let Some(values) = &key.values {
        return values.clone();
    }
    let plural = if key.field_type.contains("Vec<") { "s" } else { "" };
    if let Some(table) = table_of(key, tables) {
        let heading = table.paragraphs[0].to_lowercase().replace(' ', "-");
        let anchor = heading.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "");
        return format!("[table{plural}](#{anchor})");
    }
    match key.field_type.trim_end_matches('>').rsplit('<').next().unwrap() {
        "String" => format!("string{plural}"),
        "List" => "strings".into(),
        "bool" => "boolean".into(),
        "u8" | "u16" | "u32" => format!("number{plural}"),
        "NonZeroU32" => "1 or more".into(),
        other => panic!("the comment of `{}` needs `Values:` for the type {other}", key.name),
    }
}

/// The keys for the lines of `OPTIONS`. A description gives its default after `; absent`, and the comment
/// above a line is added to its row.
fn lun_options() -> Vec<Key> {
    let source = read("target/volume/src/settings/lun.rs");
    let lines = source.lines().skip_while(|line| !line.starts_with("pub const OPTIONS")).skip(1);
    let (mut keys, mut note) = (Vec::new(), String::new());
    for line in lines.take_while(|line| *line != "];").map(str::trim) {
        if let Some(text) = line.strip_prefix("//") {
            note += text;
            continue;
        }
        let arguments = line.strip_prefix("option!(").and_then(|rest| rest.strip_suffix("\"),"));
        let arguments = arguments.unwrap_or_else(|| panic!("cannot interpret {line}"));
        let (arguments, about) = arguments.rsplit_once(", \"").unwrap();
        let arguments: Vec<_> = arguments.split(", ").collect();
        let name = arguments[0].split(' ').next().unwrap().trim_matches('"');
        let field_type = match arguments[2] {
            "Flag" => "bool",
            "Number" => "u32",
            "Limit" => "NonZeroU32",
            "Text" | "Path" | "Size" | "SizeLimit" => "String",
            other => panic!("unknown kind {other}"),
        };
        let note = std::mem::take(&mut note);
        let comment = match about.split_once("; absent") {
            Some((about, rest)) => format!("{about}.{note} Default: {}", rest.split_once(": ").unwrap().1),
            None => format!("{about}.{note}"),
        };
        keys.push(Key::new(name, field_type, &comment, true));
    }
    keys
}

/// The section of the login keys, with the values that a server reports for each preset.
fn login_section(table: &Table) -> String {
    let served = Served::disk(PROGRAMS, "disk.raw,size=1M");
    let presets = ["lunkeep", "lio", "tgt"]
        .map(|preset| served.ctl(&format!("target login {} preset={preset}", served.target.iqn())));
    section(table, &["Type", "`lunkeep`", "`lio`", "`tgt`"], |key| {
        let values = presets.iter().map(|preset| preset["login"][&key.name].to_string().replace('"', ""));
        std::iter::once(type_of(key, &[])).chain(values).collect()
    })
}

#[test]
fn target_keys_are_current() {
    let mut page = "# Target configuration\n\n\
        See [Use a configuration file](../operating/luns.md#use-a-configuration-file) for an example.\n"
        .to_owned();
    let sources = ["target/volume/src/settings/config/tables.rs", "target/volume/src/settings/login.rs"];
    let mut tables: Vec<_> = sources.into_iter().flat_map(tables).collect();
    let lun = tables.iter_mut().find(|table| table.name == "Lun").unwrap();
    lun.keys.retain(|key| key.name != "options");
    lun.keys.extend(lun_options());
    for table in &tables {
        page += &match table.name.as_str() {
            "LoginKeys" => login_section(table),
            _ => section(table, &["Type", "Default"], |key| {
                vec![type_of(key, &tables), default_of(key, &tables)]
            }),
        };
    }
    assert_current("docs/reference/configuration.md", &page);
}
