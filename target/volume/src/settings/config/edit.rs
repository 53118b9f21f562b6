//! Edits the targets and LUNs of a configuration file, keeping its comments and layout.

use std::error::Error;
use std::path::{Path, PathBuf};

use lunkeep_common::config::encoding;
use lunkeep_common::name::IscsiName;
use rustix::fs::{Access, access};
use toml_edit::{Array, ArrayOfTables, DocumentMut, InlineTable, Item, RawString, Table, TableLike, Value};

use super::write::{self, NameSecret};
use crate::backend::file::HostFileError;
use crate::backend::file::new_file::{Existing, NewFile, folder_of, place_of};
use crate::image::BlockFile as _;
use crate::limits::CONFIG_LEN_MAX;
use crate::settings::access::{AccessRules, are_identical};
use crate::settings::model::ServeSpec;
use crate::settings::spec::{Authentication, LunAddress};
use crate::topology::access::Selector;

/// Why a configuration file cannot be edited.
#[derive(Debug, thiserror::Error)]
pub enum EditError {
    #[error("the server needs write access to {}: {source}", path.display())]
    NotWritable { path: PathBuf, source: rustix::io::Errno },
    #[error("another program has just changed {}; try again", .0.display())]
    Changed(PathBuf),
    #[error("{} exceeds the limit of {CONFIG_LEN_MAX} bytes", .0.display())]
    TooLong(PathBuf),
    /// The configuration is invalid. The inner error already includes the file name.
    #[error(transparent)]
    Invalid(Box<dyn Error + Send + Sync>),
    #[error("{}: {source}", path.display())]
    At { path: PathBuf, source: Box<dyn Error + Send + Sync> },
    #[error(transparent)]
    File(#[from] HostFileError),
}

fn at<E: Into<Box<dyn Error + Send + Sync>>>(path: &Path) -> impl Fn(E) -> EditError {
    move |error| EditError::At { path: path.into(), source: error.into() }
}

/// A configuration file that is being edited.
pub struct Editor {
    path: PathBuf,
    original: Vec<u8>,
    has_crlf: bool,
    allow_short_secrets: bool,
    document: DocumentMut,
}

impl Editor {
    /// Opens and parses the file. Fails unless it is valid.
    pub fn open(path: &Path, allow_short_secrets: bool) -> Result<(Self, ServeSpec), EditError> {
        let original = std::fs::read(path).map_err(at(path))?;
        let text = encoding::decode(&original).map_err(at(path))?;
        let read = parse(path, &text, allow_short_secrets)?;
        let document = text.parse().map_err(at(path))?;
        Ok((
            Self {
                path: path.into(),
                original,
                has_crlf: text.contains("\r\n"),
                allow_short_secrets,
                document,
            },
            read,
        ))
    }

    /// Fails unless the file can be replaced.
    pub fn check_writable(&self) -> Result<(), EditError> {
        let place = place_of(&self.path)?;
        for needed in [&place, folder_of(&place)] {
            access(needed, Access::WRITE_OK)
                .map_err(|source| EditError::NotWritable { path: needed.into(), source })?;
        }
        Ok(())
    }

    /// Parses the edited text.
    pub fn parse(&self) -> Result<ServeSpec, EditError> {
        parse(&self.path, &self.text(), self.allow_short_secrets)
    }

    /// Sets `allow_short_secrets` in the file, so that the server can start without `--allow-short-secrets`.
    pub fn allow_short_secrets(&mut self) {
        set(self.document.as_table_mut(), "allow_short_secrets", Some(true.into()));
    }

    fn text(&self) -> String {
        let text = self.document.to_string();
        if self.has_crlf { text.replace("\r\n", "\n").replace('\n', "\r\n") } else { text }
    }

    /// Replaces the file atomically and durably, preserving its permissions and any symbolic link to it.
    pub fn write(&self) -> Result<(), EditError> {
        let new = NewFile::beside(&place_of(&self.path)?)?;
        new.file().write_all_at(self.text().as_bytes(), 0).map_err(at(&self.path))?;
        // Sync first, which leaves another program less time to write between the check and the rename.
        new.file().sync_data().map_err(at(&self.path))?;
        if !self.is_unchanged() {
            return Err(EditError::Changed(self.path.clone()));
        }
        Ok(new.commit(Existing::Replace)?)
    }

    /// Whether the file still has the content with which it was opened.
    pub fn is_unchanged(&self) -> bool {
        std::fs::read(&self.path).is_ok_and(|now| now == self.original)
    }

    /// Converts an absolute `path` to a TOML value, made relative if it is below the configuration file's
    /// directory.
    pub fn path_value(&self, path: &Path) -> Value {
        path_value(&self.path, path)
    }

    pub fn add_target(&mut self, keys: InlineTable) {
        if self.document.get("target").and_then(Item::as_array).is_some_and(Array::is_empty) {
            // Remove `target = []` but keep the comments above it, which `toml_edit` stores with the key.
            let key = self.document.remove_entry("target").map(|(key, _)| key);
            let mut comments = Table::new();
            comments.decor_mut().set_prefix(text_of(key.as_ref().and_then(|key| key.leaf_decor().prefix())));
            self.add_target(keys);
            return self.keep_comments(Some(comments));
        }
        // Put the new target at the end of the file, because any `[[target.lun]]` table below it would become
        // one of its LUNs.
        let mut last = 0;
        each_table(self.document.as_table_mut(), &mut |table| last = last.max(table.position().unwrap_or(0)));
        push(self.document.as_table_mut(), "target", keys, Some(last + 1));
    }

    pub fn remove_target(&mut self, name: &IscsiName) {
        let Some(index) = self.target_index(name) else { return };
        let removed = remove(self.document.as_table_mut(), "target", index);
        self.keep_comments(removed);
        // Write `target = []` if nothing else is left, because the parser rejects a file without keys.
        let is_empty = |item: &Item| item.as_array_of_tables().is_some_and(ArrayOfTables::is_empty);
        if self.document.iter().all(|(_, item)| is_empty(item)) {
            self.document.insert("target", Item::Value(Array::new().into()));
        }
    }

    /// Sets a key of a target, or with `None` removes it.
    pub fn set_target_key(&mut self, name: &IscsiName, key: &str, value: Option<Value>) {
        let removed = self.target(name).and_then(|target| set(target, key, value));
        self.keep_comments(removed);
    }

    /// Changes the access rules of `target`, or of discovery if it is `None`. Unchanged keys are not
    /// rewritten.
    pub fn set_access(
        &mut self,
        target: Option<&IscsiName>,
        (old, new): (&AccessRules, &AccessRules),
        secret: &mut NameSecret<'_>,
    ) {
        let table = match target {
            Some(name) => self.target(name),
            None => self.document.entry("discovery").or_insert_with(toml_edit::table).as_table_like_mut(),
        };
        let Some(table) = table else { return };
        let (before, after) = (&old.authentication, &new.authentication);
        // The order of CHAP users matters. Keep the existing entries that already match the new order, remove
        // the other entries, and append the missing users.
        let mut wanted = after.users().iter().peekable();
        let stay: Vec<_> = before
            .users()
            .iter()
            .map(|user| wanted.next_if(|new| new.is_identical(user)).is_some())
            .collect();
        let mut removed = retain(table, "chap", &stay);
        wanted.for_each(|user| push(table, "chap", write::account("", user, secret), None));
        if !are_identical(before.mutual(), after.mutual()) {
            removed.extend(set(
                table,
                "mutual_chap",
                after.mutual().map(|own| write::account("", own, secret).into()),
            ));
        }
        let is_same = |selector: &Selector| {
            let entries = [old, new].map(|rules| rules.entries.get(selector));
            let [old, new] = entries.map(|entry| entry.into_iter().flat_map(|it| &it.authentication));
            entries[0] == entries[1]
                && are_identical(
                    old.flat_map(Authentication::credentials),
                    new.flat_map(Authentication::credentials),
                )
        };
        let stay: Vec<_> =
            entries(table, "initiator").into_iter().map(|own| is_same(&selector_of(own))).collect();
        removed.extend(retain(table, "initiator", &stay));
        for (selector, entry) in new.entries.iter().filter(|(selector, _)| !is_same(selector)) {
            push(table, "initiator", write::entry(selector, entry, secret), None);
        }
        if old.others != new.others || new.needs_others_key() {
            set(table, "others", Some(new.others.name().into()));
        }
        if old.sources != new.sources {
            set(table, "allow_from", write::list(new.sources.to_strings()));
        }
        if old.one_port_per_name != new.one_port_per_name {
            let (key, value) = write::one_port_per_name(new);
            set(table, key, value);
        }
        if old.read_only_luns != new.read_only_luns {
            let (key, value) = write::read_only_luns(new);
            set(table, key, value);
        }
        removed.into_iter().for_each(|table| self.keep_comments(Some(table)));
    }

    pub fn add_lun(&mut self, target: &IscsiName, keys: InlineTable) {
        if let Some(target) = self.target(target) {
            push(target, "lun", keys, None);
        }
    }

    pub fn remove_lun(&mut self, lun: &LunAddress) {
        let Some(target) = self.target(&lun.target) else { return };
        let Some(index) = lun_index(target, lun.number) else { return };
        // A LUN without `number` is numbered by its position, so give the later LUNs explicit numbers before
        // the removal shifts them.
        for (position, later) in (0i64..).zip(entries(target, "lun")).skip(index + 1) {
            if !later.contains_key("number") {
                set(later, "number", Some(position.into()));
            }
        }
        let removed = remove(target, "lun", index);
        self.keep_comments(removed);
    }

    /// Sets a key of a LUN, or with `None` removes it.
    pub fn set_lun_key(&mut self, lun: &LunAddress, key: &str, value: Option<Value>) {
        let Some(target) = self.target(&lun.target) else { return };
        let index = lun_index(target, lun.number);
        if let Some(table) = index.and_then(|index| entries(target, "lun").into_iter().nth(index)) {
            set(table, key, value);
        }
    }

    fn target_index(&mut self, name: &IscsiName) -> Option<usize> {
        entries(self.document.as_table_mut(), "target").iter().position(|target| {
            let own = target.get("name").and_then(Item::as_str);
            own.is_some_and(|own| IscsiName::foreign(own).is_ok_and(|own| own == *name))
        })
    }

    fn target(&mut self, name: &IscsiName) -> Option<&mut dyn TableLike> {
        let index = self.target_index(name)?;
        entries(self.document.as_table_mut(), "target").into_iter().nth(index)
    }

    /// Preserves the comments that preceded a removed table, because they may describe the whole file or the
    /// previous table.
    fn keep_comments(&mut self, removed: Option<Table>) {
        let Some(removed) = removed else { return };
        let comments = text_of(removed.decor().prefix());
        if !comments.contains('#') {
            return;
        }
        let joined =
            |next: &str| format!("{}\n\n{}", comments.trim_end(), next.trim_start_matches(['\r', '\n']));
        let mut later = Vec::new();
        each_table(self.document.as_table_mut(), &mut |table| {
            later.extend(table.position().filter(|_| table.position() > removed.position()));
        });
        let Some(next) = later.into_iter().min() else {
            let trailing = joined(text_of(Some(self.document.trailing())));
            return self.document.set_trailing(format!("{}\n", trailing.trim_end()));
        };
        each_table(self.document.as_table_mut(), &mut |table| {
            if table.position() == Some(next) {
                let prefix = joined(text_of(table.decor().prefix()));
                table.decor_mut().set_prefix(prefix);
            }
        });
    }
}

pub(super) fn path_value(config: &Path, path: &Path) -> Value {
    let relative = folder_of(config).canonicalize().ok().and_then(|folder| path.strip_prefix(folder).ok());
    // Keep the absolute path if the relative path is ambiguous. For example, `rbd:a` would be parsed as an
    // RBD image.
    let relative = relative.filter(|relative| !relative.to_string_lossy().contains([':', '~', '=']));
    relative.unwrap_or(path).to_string_lossy().as_ref().into()
}

fn parse(path: &Path, text: &str, allow_short_secrets: bool) -> Result<ServeSpec, EditError> {
    if text.len() as u64 > CONFIG_LEN_MAX {
        return Err(EditError::TooLong(path.into()));
    }
    super::parse_file(path, text, allow_short_secrets).map_err(|error| EditError::Invalid(error.into()))
}

fn text_of(raw: Option<&RawString>) -> &str {
    raw.and_then(RawString::as_str).unwrap_or_default()
}

/// Visits every table below `parent` that has a header.
fn each_table(parent: &mut Table, visit: &mut dyn FnMut(&mut Table)) {
    for (_, item) in parent.iter_mut() {
        let tables = match item {
            Item::Table(table) => vec![table],
            Item::ArrayOfTables(tables) => tables.iter_mut().collect(),
            Item::Value(_) | Item::None => Vec::new(),
        };
        for table in tables {
            if !table.is_implicit() && !table.is_dotted() {
                visit(table);
            }
            each_table(table, visit);
        }
    }
}

/// The tables in the array `key`, whether it is written as `[[key]]` or inline.
fn entries<'a>(parent: &'a mut dyn TableLike, key: &str) -> Vec<&'a mut dyn TableLike> {
    match parent.get_mut(key) {
        Some(Item::ArrayOfTables(tables)) => tables.iter_mut().map(|table| table as _).collect(),
        Some(Item::Value(Value::Array(values))) => {
            values.iter_mut().filter_map(Value::as_inline_table_mut).map(|table| table as _).collect()
        }
        _ => Vec::new(),
    }
}

fn lun_index(target: &mut dyn TableLike, number: u16) -> Option<usize> {
    (0..).zip(entries(target, "lun")).position(|(position, lun)| {
        lun.get("number").and_then(Item::as_integer).unwrap_or(position) == i64::from(number)
    })
}

/// The selector of a valid `[[target.initiator]]` table.
fn selector_of(table: &dyn TableLike) -> Selector {
    let name = table.get("name").and_then(Item::as_str).and_then(|name| IscsiName::foreign(name).ok());
    let from = table.get("from").and_then(Item::as_array).into_iter().flatten();
    Selector { name, from: from.filter_map(|network| network.as_str()?.parse().ok()).collect() }
}

/// Removes each table of the array `key` whose flag in `stay` is false. Returns the removed tables, except
/// inline ones.
fn retain(parent: &mut dyn TableLike, key: &str, stay: &[bool]) -> Vec<Table> {
    let gone = stay.iter().enumerate().rev().filter(|(_, stays)| !**stays);
    gone.filter_map(|(index, _)| remove(parent, key, index)).collect()
}

/// Sets or removes `key`. Returns the old value if it was a table with a header.
fn set(table: &mut dyn TableLike, key: &str, value: Option<Value>) -> Option<Table> {
    if let (Some(old), Some(new)) = (table.get_mut(key).and_then(Item::as_value_mut), &value) {
        let decor = old.decor().clone();
        *old = new.clone();
        *old.decor_mut() = decor;
        return None;
    }
    let removed = table.remove(key);
    if let Some(value) = value {
        // Remove the space before an inline table's closing brace, or it would precede the new comma.
        let last = table.iter_mut().last().and_then(|(_, item)| item.as_value_mut());
        if let Some(last) = last.filter(|last| text_of(last.decor().suffix()) == " ") {
            last.decor_mut().set_suffix("");
        }
        table.insert(key, value.into());
    }
    removed.filter(Item::is_table).and_then(|item| item.into_table().ok())
}

/// Appends a table to the array `key`, in the style that the array has.
fn push(parent: &mut dyn TableLike, key: &str, keys: InlineTable, position: Option<isize>) {
    if let Some(values) = parent.get_mut(key).and_then(Item::as_array_mut) {
        return push_inline(values, keys.into());
    }
    let mut table = keys.into_table();
    table.set_position(position);
    match parent.get_mut(key).and_then(Item::as_array_of_tables_mut) {
        Some(tables) => tables.push(table),
        None => drop(parent.insert(key, Item::ArrayOfTables([table].into_iter().collect()))),
    }
}

/// Appends `value` to an inline array. In a multi-line array, the value gets its own line below any trailing
/// comments.
fn push_inline(values: &mut Array, value: Value) {
    let mut end = text_of(Some(values.trailing())).to_owned();
    let mut indent = String::new();
    let has_comma = values.trailing_comma();
    if let Some(last) = values.iter_mut().last() {
        text_of(last.decor().prefix()).rsplit('\n').next().unwrap_or_default().clone_into(&mut indent);
        if !has_comma {
            end.insert_str(0, text_of(last.decor().suffix()));
            last.decor_mut().set_suffix("");
        }
    }
    match end.rsplit_once('\n') {
        Some((comments, closing)) => {
            values.push_formatted(value.decorated(format!("{comments}\n{indent}"), ""));
            values.set_trailing(format!("\n{closing}"));
        }
        None => {
            values.push(value);
            values.set_trailing(end);
        }
    }
}

/// Removes a table from the array `key`. Returns the table, unless it was inline.
fn remove(parent: &mut dyn TableLike, key: &str, index: usize) -> Option<Table> {
    let item = parent.get_mut(key)?;
    if let Some(tables) = item.as_array_of_tables_mut() {
        return Some(tables.remove(index));
    }
    // `toml_edit` attaches an end-of-line comment to whatever follows it.
    let values = item.as_array_mut()?;
    let removed = values.remove(index);
    let (before, after) = (text_of(removed.decor().prefix()), text_of(removed.decor().suffix()));
    let joined = |next: &str| match next.split_once('\n') {
        Some((_, rest)) => format!("{}\n{rest}", before.rsplit_once('\n').map_or("", |(kept, _)| kept)),
        None => before.to_owned(),
    };
    match values.get_mut(index) {
        Some(next) => {
            let prefix = joined(text_of(next.decor().prefix()));
            next.decor_mut().set_prefix(prefix);
        }
        None => {
            let end = format!("{after}{}", text_of(Some(values.trailing())));
            values.set_trailing(if end.contains('\n') || before.contains('\n') { joined(&end) } else { end });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "iqn.2026-11.org.example:a";

    fn lun(number: u16) -> LunAddress {
        LunAddress { target: NAME.parse().unwrap(), number }
    }

    fn keys(text: &str) -> InlineTable {
        let mut keys = text.parse::<Value>().unwrap().as_inline_table().unwrap().clone();
        keys.fmt();
        keys
    }

    /// The text after `edit`, which must be a valid configuration. `A` stands for the name of the target.
    fn edited(text: &str, edit: impl FnOnce(&mut Editor)) -> String {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lab.toml");
        std::fs::write(&path, text.replace("'A'", &format!("'{NAME}'"))).unwrap();
        let (mut editor, _) = Editor::open(&path, false).unwrap();
        edit(&mut editor);
        editor.parse().unwrap();
        editor.write().unwrap();
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
        std::fs::read_to_string(path).unwrap().replace(NAME, "A")
    }

    #[test]
    fn lun_removal_preserves_comments_and_other_lun_numbers() {
        let text = "[[target]]\nname = 'A'\n# alias = 'x'\n\n[[target.lun]]\npath = 'a'\n\n# data\n[[target.lun]]\npath = 'b' # big\n";
        assert_eq!(
            edited(text, |editor| editor.remove_lun(&lun(0))),
            "[[target]]\nname = 'A'\n# alias = 'x'\n\n# data\n[[target.lun]]\npath = 'b' # big\nnumber = 1\n"
        );
        assert!(edited(text, |editor| editor.remove_lun(&lun(1))).ends_with("path = 'a'\n\n# data\n"));
    }

    #[test]
    fn editing_inline_lun_array_preserves_its_formatting() {
        let file = |luns: &str| format!("[[target]]\nname = 'A'\nlun = {luns} # end\n");
        let change = |luns: &str, edit: fn(&mut Editor), expected: &str| {
            assert_eq!(edited(&file(luns), edit), file(expected));
        };
        let add: fn(&mut Editor) = |editor| editor.add_lun(&lun(0).target, keys("{path='c'}"));
        let first: fn(&mut Editor) = |editor| editor.remove_lun(&lun(0));
        let second: fn(&mut Editor) = |editor| editor.remove_lun(&lun(1));
        let lines = "[\n  { path = 'a' }, # A\n  { path = 'b' }, # B\n]";
        change(lines, add, "[\n  { path = 'a' }, # A\n  { path = 'b' }, # B\n  { path = 'c' },\n]");
        change(lines, first, "[\n  { path = 'b', number = 1 }, # B\n]");
        change(lines, second, "[\n  { path = 'a' }, # A\n]");
        change("[\n  { path = 'a' } # A\n]", add, "[\n  { path = 'a' }, # A\n  { path = 'c' }\n]");
        change("[{ path = 'a' }]", add, "[{ path = 'a' }, { path = 'c' }]");
        change("[{ path = 'a' }, { path = 'b' }]", first, "[{ path = 'b', number = 1 }]");
        change("[{ path = 'a' }, # A\n { path = 'b' }]", second, "[{ path = 'a' } # A\n ]");
    }

    #[test]
    fn new_target_is_appended_last() {
        let text = "[[target]]\nname = 'A'\n[[target.lun]]\npath = 'a'\n[target.redirect]\nto = 'b'\n[[target.lun]]\npath = 'b'\n";
        let other = "iqn.2026-11.org.example:b";
        let after = edited(text, |editor| {
            editor.add_target(keys(&format!("{{name='{other}'}}")));
            editor.add_lun(&other.parse().unwrap(), keys("{path='c'}"));
        });
        assert_eq!(after, format!("{text}\n[[target]]\nname = '{other}'\n\n[[target.lun]]\npath = 'c'\n"));
    }

    #[test]
    fn edit_keeps_comments_and_crlf() {
        let text =
            "# Lab\r\n[[target]]\r\nname = 'A'\r\n[[target.lun]]\r\npath = 'a'\r\niops  = 5 # slow\r\n";
        let after = edited(text, |editor| editor.set_lun_key(&lun(0), "iops", Some(7.into())));
        assert_eq!(after, text.replace('5', "7"));
    }

    #[test]
    fn concurrent_edit_is_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("lab.toml");
        std::fs::write(&path, format!("target = [{{ name = '{NAME}', lun = [{{ path = 'a' }}] }}]")).unwrap();
        let (editor, _) = Editor::open(&path, false).unwrap();
        std::fs::write(&path, "# newer").unwrap();
        assert!(matches!(editor.write(), Err(EditError::Changed(_))));
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "# newer");
    }
}
