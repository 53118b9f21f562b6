//! Writes a change to the configuration file, beside any edits that still await a reload.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use toml_edit::{InlineTable, Value};

use super::{Configuration, Edit};
use crate::backend::file::{ParentFolders, bounded};
use crate::manager::refusal::ApiError;
use crate::refusal::{Code, Remedy};
use crate::server::config::PortalGroups;
use crate::settings::access::{are_identical, credentials};
use crate::settings::config::edit::{EditError, Editor};
use crate::settings::config::secret_files::SecretFiles;
use crate::settings::config::write::{self, list, table};
use crate::settings::lun::{Kind, LunOption, LunSettings};
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::name;
use crate::settings::part::{Part, TargetKey, by_name, merge};
use crate::settings::paths::{absolute, is_remote, real_name};
use crate::settings::replicated::NotReplicated;
use crate::settings::spec::LunAddress;
use crate::volume::lun::PreparedLun;

/// Why a change was not saved.
#[derive(Debug, thiserror::Error)]
enum SaveError {
    #[error("{0} was edited there since it was loaded")]
    Edited(Part),
    #[error("it would become invalid: {0}")]
    Invalid(EditError),
    #[error("{0} would export another image than it does now")]
    OtherImage(LunAddress),
    #[error("it would name {} twice", .0.display())]
    SameImage(PathBuf),
    #[error("it would have the {0} twice")]
    SameIdentifier(String),
    #[error("it would serve the golden image {} writable", .0.display())]
    WritableGolden(PathBuf),
    #[error("{} needs `from` or `parent_dirs` to reach its parent {}", clone.display(), parent.display())]
    ParentOutside { clone: PathBuf, parent: PathBuf },
    #[error(transparent)]
    Edit(#[from] EditError),
    #[error(transparent)]
    Replicated(#[from] NotReplicated),
}

impl SaveError {
    fn refusal(&self, file: &Path) -> ApiError {
        // The further lines of a parser's error quote the file.
        let cause = self.to_string().lines().next().unwrap_or_default().to_owned();
        let refusal = match self {
            Self::Edited(_) => {
                ApiError::conflict(Code::FileEdited, cause).or(Remedy::control("reload first", &["reload"]))
            }
            Self::OtherImage(_) => ApiError::conflict(Code::Temporary, cause)
                .or(Remedy::control("save all temporary changes", &["save"])),
            _ => ApiError::conflict(Code::CannotSave, cause).advise("fix that"),
        };
        refusal.about(format_args!("cannot save to {}", file.display()))
    }
}

/// The LUNs whose entries read back differently than they were written, such as with a relative path.
#[derive(Default)]
pub(in crate::manager) struct Spelling(Vec<(LunAddress, LunSettings, LunSettings)>);

impl Spelling {
    /// Spells the LUNs of `spec` as the file does, so that they do not count as temporary changes.
    pub(in crate::manager) fn apply(&self, spec: &mut ServeSpec) {
        for (lun, written, read) in &self.0 {
            if let Some(own) = spec.image_mut(lun, &written.path) {
                *own = own.with_options(read, |option| (option.get)(written) != (option.get)(read));
                own.path.clone_from(&read.path);
            }
        }
    }
}

/// Edits the file, which the caller has [locked](Configuration::lock_file). Blocks.
pub(in crate::manager) struct FileWriter<'a> {
    pub(in crate::manager) file: &'a Path,
    pub(in crate::manager) configuration: &'a Configuration,
    pub(in crate::manager) parents: &'a ParentFolders,
    /// The LUNs that are open, including those that the change is about to serve.
    pub(in crate::manager) open: BTreeMap<LunAddress, Arc<PreparedLun>>,
}

impl FileWriter<'_> {
    /// Checks that `edit` could be saved. Returns whether it would change the file.
    pub(in crate::manager) fn check(&self, edit: &Edit<'_>) -> Result<bool, ApiError> {
        self.edit(edit, false).map(|spelling| spelling.is_some()).map_err(|error| error.refusal(self.file))
    }

    /// Applies `edit` to the file, and then to the saved configuration.
    pub(in crate::manager) fn write(&self, edit: &Edit<'_>) -> Result<Spelling, ApiError> {
        self.edit(edit, true).map(Option::unwrap_or_default).map_err(|error| error.refusal(self.file))
    }

    /// Returns `None` if the text stays as it is.
    fn edit(&self, edit: &Edit<'_>, writes: bool) -> Result<Option<Spelling>, SaveError> {
        let saved = self.configuration.saved();
        let mut next = ServeSpec::clone(&saved);
        edit(&mut next);
        let saved_parts = Part::between(&saved, &next);
        let (editor, before) = match Editor::open(self.file, saved.allow_short_secrets) {
            // A change to something temporary does not need the file.
            Err(_) if saved_parts.is_empty() => return Ok(None),
            opened => opened?,
        };
        let mut wanted = before.clone();
        edit(&mut wanted);
        let parts = changed_parts(&before, &wanted);
        refuse_edited(&saved, &before, &wanted, &[&parts[..], &saved_parts].concat())?;

        let mut spelling = None;
        if !parts.is_empty() {
            let after = self.edit_text(editor, &parts, &before, &wanted, writes)?;
            spelling = Some(spelling_of(&parts, &next, &after));
        }
        if writes {
            spelling.iter().for_each(|spelling| spelling.apply(&mut next));
            self.configuration.change_saved(|spec| merge(&saved, &next, spec));
        }
        Ok(spelling)
    }

    /// Changes `parts` of the text from `before` to `wanted`, and returns what the text says then.
    fn edit_text(
        &self,
        mut editor: Editor,
        parts: &[Part],
        before: &ServeSpec,
        wanted: &ServeSpec,
        writes: bool,
    ) -> Result<ServeSpec, SaveError> {
        editor.check_writable()?;
        let mut secrets = SecretFiles::new(self.file, before);
        for part in parts {
            put(&mut editor, part, before, wanted, &mut secrets);
        }
        if writes {
            secrets.write()?;
        }
        // A text cannot be parsed without its secrets.
        let can_parse = writes || !secrets.has_new();
        let after = if can_parse { editor.parse().map_err(SaveError::Invalid)? } else { wanted.clone() };
        if let Some(replicated) = &self.configuration.running().replicated {
            replicated.check(&after.files(self.file))?;
        }
        if parts.iter().any(|part| matches!(part, Part::Target(_) | Part::Lun(_))) {
            self.check_images(parts, &after)?;
        }
        if !writes {
            secrets.keep();
            return Ok(after);
        }

        if after.credentials().any(|credential| credential.note().is_some()) {
            editor.allow_short_secrets();
        }
        let written = editor.write();
        // A write that failed may still have replaced the file.
        if !editor.is_unchanged() {
            secrets.keep();
        }
        written?;
        secrets.remove_unused(&after);
        tracing::info!(file = %self.file.display(), changes = parts.len(), "configuration saved");
        Ok(after)
    }

    /// The canonical path for each path in `spec`. Uses the known paths of open files, to avoid accessing a
    /// hung LUN's storage.
    fn real_names<'a>(&self, spec: &'a ServeSpec) -> BTreeMap<&'a Path, PathBuf> {
        let running = self.configuration.running();
        let targets = by_name(&running);
        let mut known = BTreeMap::new();
        for (address, lun) in &self.open {
            let entry = targets.get(&address.target).and_then(|target| target.luns.get(&address.number));
            if let Some(LunSource::Image(image)) = entry {
                known.insert(absolute(&image.path), lun.path.clone());
            }
            for parent in lun.files(self.parents).iter().skip(1) {
                known.insert(parent.path().to_owned(), parent.path().to_owned());
            }
        }
        let mut names = BTreeMap::new();
        for path in spec.images().flat_map(|image| image.from.iter().chain([&image.path])) {
            let real = known.get(&absolute(path)).cloned().or_else(|| bounded::call(path, real_name).ok());
            names.extend(real.map(|real| (path.as_path(), real)));
        }
        names
    }

    /// Refuses a `spec` with which a restarted server would fail or serve a different disk, as it may if the
    /// saved `parts` depend on a temporary change.
    fn check_images(&self, parts: &[Part], spec: &ServeSpec) -> Result<(), SaveError> {
        let names = self.real_names(spec);
        let real = |path: &Path| names.get(path).map_or(path, PathBuf::as_path).to_owned();
        let is_saved = |lun: &LunAddress| parts.iter().any(|part| part.overlaps(&Part::Lun(lun.clone())));
        let mut files = BTreeMap::new();
        let mut written = BTreeSet::new();
        let mut identifiers = BTreeSet::new();
        let mut chains = Vec::new();
        for (name, target) in by_name(spec) {
            for (&number, source) in &target.luns {
                let address = LunAddress { target: name.clone(), number };
                let served = self.open.get(&address);
                let image = match source {
                    LunSource::Image(image) => image,
                    LunSource::SameAs(origin) => {
                        let path = spec.image(&address).map(|image| real(&image.path));
                        if (is_saved(&address) || is_saved(origin))
                            && self.exports_other(&address, origin, path)
                        {
                            return Err(SaveError::OtherImage(address));
                        }
                        continue;
                    }
                };
                let path = real(&image.path);
                let may_share = image.may_share_image();
                if files.insert(path.clone(), may_share).is_some_and(|other| !(other && may_share)) {
                    return Err(SaveError::SameImage(path));
                }
                for identifier in image.identifiers() {
                    if !identifiers.insert(identifier.clone()) {
                        return Err(SaveError::SameIdentifier(identifier));
                    }
                }
                chains.extend(served.filter(|lun| *lun.path == path));
                written.extend((!image.read_only).then_some(path));
            }
        }
        let goldens = spec.images().filter_map(|lun| lun.from.as_deref().map(real)).collect();
        chains.into_iter().try_for_each(|lun| self.check_parents(lun, &written, &goldens))
    }

    /// Whether `export`, which is or will be `same_as` the LUN `origin`, has another disk than the saved `origin`, whose
    /// image will be at `path`.
    fn exports_other(&self, export: &LunAddress, origin: &LunAddress, path: Option<PathBuf>) -> bool {
        let Some(disk) = self.open.get(export).or_else(|| self.open.get(origin)) else { return false };
        // The change may be about to give the image another path.
        let path_in = |spec: &ServeSpec| spec.image(origin).map(|image| absolute(&image.path));
        let is_saved_origin = self.open.get(origin).is_some_and(|own| Arc::ptr_eq(own, disk))
            && path_in(&self.configuration.saved()) == path_in(&self.configuration.running());
        !is_saved_origin && Some(&*disk.path) != path.as_ref()
    }

    /// Checks that a restart could open the parents of `lun`, given the images that it would write and the `goldens`
    /// that `from` names.
    fn check_parents(
        &self,
        lun: &PreparedLun,
        written: &BTreeSet<PathBuf>,
        goldens: &BTreeSet<PathBuf>,
    ) -> Result<(), SaveError> {
        let clone = lun.image().spec.path.clone();
        // A parent image may be in the same directory as any file in `roots`.
        let mut roots = vec![clone.clone()];
        for parent in lun.files(self.parents).iter().skip(1).map(|file| file.path().to_owned()) {
            if written.contains(&parent) {
                return Err(SaveError::WritableGolden(parent));
            }
            if goldens.contains(&parent) {
                roots.push(parent);
            } else if !roots.iter().any(|root| self.parents.allows(root, &parent)) {
                return Err(SaveError::ParentOutside { clone, parent });
            }
        }
        Ok(())
    }
}

/// The parts of the text that must change.
fn changed_parts(before: &ServeSpec, wanted: &ServeSpec) -> Vec<Part> {
    let mut parts = Part::between(before, wanted);
    // The same secret in another file changes nothing for the server, but the next reload reads that file.
    let discovery = [before, wanted].map(ServeSpec::discovery_access);
    let old_targets = by_name(before);
    let targets = by_name(wanted).into_iter();
    let rules =
        targets.filter_map(|(name, new)| Some((Some(name), &old_targets.get(name)?.access, &new.access)));
    for (name, old, new) in rules.chain([(None, &discovery[0], &discovery[1])]) {
        if old == new && !are_identical(credentials(old), credentials(new)) {
            parts.push(Part::Access(name.cloned()));
        }
    }
    parts
}

/// Fails if the file was edited by hand, from `saved` to `before`, in one of the `touched` parts. An edit of access
/// rules survives if repeating it on `wanted` would change nothing.
fn refuse_edited(
    saved: &ServeSpec,
    before: &ServeSpec,
    wanted: &ServeSpec,
    touched: &[Part],
) -> Result<(), SaveError> {
    for edited in Part::between(saved, before) {
        for part in touched.iter().filter(|part| part.overlaps(&edited)) {
            let name = edited.target();
            let is_kept = match (part, &edited, saved.access(name), before.access(name), wanted.access(name))
            {
                (Part::Access(_), Part::Access(_), Some(saved), Some(before), Some(wanted)) => {
                    wanted.updated(&saved, &before) == wanted
                }
                _ => false,
            };
            if !is_kept {
                return Err(SaveError::Edited(edited));
            }
        }
    }
    Ok(())
}

fn spelling_of(parts: &[Part], written: &ServeSpec, read: &ServeSpec) -> Spelling {
    let mut luns = Vec::new();
    for part in parts {
        match part {
            Part::Lun(lun) => luns.push(lun.clone()),
            Part::Target(name) => {
                let numbers = written.target(name).into_iter().flat_map(|target| target.luns.keys());
                luns.extend(numbers.map(|&number| LunAddress { target: name.clone(), number }));
            }
            Part::Key(..) | Part::Access(_) => {}
        }
    }
    let mut spelling = Spelling::default();
    for lun in luns {
        if let (Some(LunSource::Image(written)), Some(LunSource::Image(read))) =
            (written.lun(&lun), read.lun(&lun))
            && written != read
        {
            spelling.0.push((lun, written.clone(), read.clone()));
        }
    }
    spelling
}

/// Changes a part of the text from `old` to `new`.
fn put(editor: &mut Editor, part: &Part, old: &ServeSpec, new: &ServeSpec, secrets: &mut SecretFiles<'_>) {
    match part {
        Part::Target(name) => {
            let Some(target) = new.target(name) else { return editor.remove_target(name) };
            let access = write::access(&target.access, &mut |_, credential| secrets.name(credential));
            let keys = TargetKey::ALL.map(|key| (key.name(), key_value(target, key)));
            editor.add_target(table(
                [("name", Some(name::shown(name).into()))].into_iter().chain(keys).chain(access),
            ));
            for (number, lun) in &target.luns {
                editor.add_lun(name, lun_keys(editor, *number, lun));
            }
        }
        Part::Key(name, key) => {
            editor.set_target_key(
                name,
                key.name(),
                new.target(name).and_then(|target| key_value(target, *key)),
            );
        }
        Part::Access(target) => {
            let [old, new] = [old, new].map(|spec| spec.access(target.as_ref()).unwrap_or_default());
            editor.set_access(target.as_ref(), (&old, &new), &mut |_, credential| secrets.name(credential));
        }
        Part::Lun(lun) => match (old.lun(lun), new.lun(lun)) {
            (Some(LunSource::Image(old)), Some(LunSource::Image(new))) => {
                if old.path != new.path {
                    editor.set_lun_key(lun, "path", Some(path_value(editor, &new.path)));
                }
                for option in old.differences(new) {
                    let value = (option.get)(new).map(|text| option_value(editor, option, &text));
                    editor.set_lun_key(lun, option.key, value);
                }
            }
            (_, new) => {
                editor.remove_lun(lun);
                if let Some(new) = new {
                    editor.add_lun(&lun.target, lun_keys(editor, lun.number, new));
                }
            }
        },
    }
}

fn key_value(target: &TargetSpec, key: TargetKey) -> Option<Value> {
    match (key, &target.portal_groups) {
        (TargetKey::Alias, _) => target.alias.as_deref().map(Value::from),
        (TargetKey::Login, _) => write::login(&target.login),
        (TargetKey::PortalGroups, PortalGroups::All) => None,
        (TargetKey::PortalGroups, PortalGroups::Only(groups)) => {
            list(groups.iter().map(|group| i64::from(group.0)))
        }
        (TargetKey::Redirect, _) => target.redirect.as_ref().map(|redirect| {
            let permanent = redirect.permanent.then(|| true.into());
            table([("to", Some(redirect.to.to_string().into())), ("permanent", permanent)]).into()
        }),
    }
}

fn lun_keys(editor: &Editor, number: u16, lun: &LunSource) -> InlineTable {
    let number = ("number", Some(i64::from(number).into()));
    match lun {
        LunSource::SameAs(origin) => table([number, ("same_as", Some(origin.to_string().into()))]),
        LunSource::Image(image) => {
            let options = image.options().map(|(it, text)| (it.key, Some(option_value(editor, it, &text))));
            table([number, ("path", Some(path_value(editor, &image.path)))].into_iter().chain(options))
        }
    }
}

fn path_value(editor: &Editor, path: &Path) -> Value {
    editor.path_value(&if is_remote(path) { path.into() } else { absolute(path) })
}

fn option_value(editor: &Editor, option: &LunOption, text: &str) -> Value {
    match (option.kind, text.parse::<u64>()) {
        (Kind::Flag, _) => true.into(),
        (Kind::Path, _) => path_value(editor, text.as_ref()),
        (Kind::Number | Kind::Limit, Ok(number)) => i64::try_from(number).unwrap_or(i64::MAX).into(),
        (Kind::Size | Kind::SizeLimit, Ok(bytes)) => size_value(bytes),
        _ => text.into(),
    }
}

/// Formats a size exactly, in the largest unit that divides it.
fn size_value(bytes: u64) -> Value {
    let units = [(30, "G"), (20, "M"), (10, "K")];
    let (shift, unit) =
        units.into_iter().find(|(shift, _)| bytes.trailing_zeros() >= *shift).unwrap_or((0, ""));
    format!("{}{unit}", bytes >> shift).into()
}
