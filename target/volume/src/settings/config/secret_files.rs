//! Provides the `secret_file` and `secret_env` values for a configuration that is being saved. A secret that
//! is not yet in a file or environment variable is written to a new file in the directory `CONFIG.secrets`.
//!
//! A file is never rewritten, so the old configuration stays valid until the new one replaces it.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use toml_edit::Value;

use super::edit::{EditError, path_value};
use crate::backend::file::new_file::folder_of;
use crate::settings::model::ServeSpec;
use crate::settings::paths::{absolute, real_name};
use crate::settings::secret;
use crate::settings::spec::{Credential, Origin};

/// File name prefix of the generated secret files.
const PREFIX: &str = "saved-";

/// The secret files for one save. Dropping this removes the newly created files, unless `keep` was called.
pub struct SecretFiles<'a> {
    config: &'a Path,
    /// The settings that the file contains before this edit.
    before: &'a ServeSpec,
    folder: PathBuf,
    new: Vec<(PathBuf, Credential)>,
}

impl<'a> SecretFiles<'a> {
    pub fn new(config: &'a Path, before: &'a ServeSpec) -> Self {
        // Beside the file itself: the directory of a link to it need not be writable.
        let mut folder = real_name(&absolute(config)).into_os_string();
        folder.push(".secrets");
        Self { config, before, folder: folder.into(), new: Vec::new() }
    }

    /// The TOML key and value that refer to a credential's secret. If the secret needs a new file,
    /// [`Self::write`] creates the file later.
    pub fn name(&mut self, credential: &Credential) -> (&'static str, Value) {
        // Equal secrets from different files stay apart, because the user may rotate either.
        let is_saved = |own: &Credential| {
            credential.secret.origin == Origin::Unknown
                && own == credential
                && matches!(&own.secret.origin, Origin::File(path) if self.is_generated(&real_name(path)))
        };
        let configured = self.before.credentials().find(|own| own.is_identical(credential) || is_saved(own));
        let is_intact = |path: &Path| secret::file(path, true).is_ok_and(|now| now == credential.secret);
        let path = match &configured.unwrap_or(credential).secret.origin {
            Origin::Variable(name) => return ("secret_env", name.into()),
            Origin::File(path) if configured.is_some() || is_intact(path) => path.clone(),
            Origin::File(_) | Origin::Unknown => {
                let is_free = |path: &PathBuf| {
                    path.symlink_metadata().is_err() && self.new.iter().all(|(other, _)| other != path)
                };
                let mut paths = (1..=u32::MAX).map(|number| self.folder.join(format!("{PREFIX}{number}")));
                let path = paths.find(is_free).unwrap_or_default();
                self.new.push((path.clone(), credential.clone()));
                path
            }
        };
        ("secret_file", path_value(self.config, &path))
    }

    fn is_generated(&self, path: &Path) -> bool {
        path.parent() == Some(&self.folder)
            && path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PREFIX))
    }

    /// Whether the configuration names a file that [`Self::write`] has yet to create.
    pub fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    /// Makes the new files durable.
    pub fn write(&self) -> Result<(), EditError> {
        if self.new.is_empty() {
            return Ok(());
        }
        let write = || -> io::Result<()> {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
            for (path, credential) in &self.new {
                let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
                // Append a newline, because one line ending is stripped when the secret is read back.
                file.write_all(credential.secret.bytes())?;
                file.write_all(b"\n")?;
                file.sync_all()?;
            }
            [&self.folder, folder_of(&self.folder)]
                .into_iter()
                .try_for_each(|folder| File::open(folder)?.sync_all())
        };
        write().map_err(|error| EditError::At { path: self.folder.clone(), source: error.into() })
    }

    /// Prevents the newly created secret files from being removed on drop.
    pub fn keep(&mut self) {
        self.new.clear();
    }

    /// Removes the generated secret files that the newly saved configuration, `after`, no longer refers to.
    pub fn remove_unused(&self, after: &ServeSpec) {
        let files = |spec: &ServeSpec| -> BTreeSet<PathBuf> {
            let file = |credential: &Credential| match &credential.secret.origin {
                Origin::File(path) => Some(real_name(path)),
                _ => None,
            };
            spec.credentials().filter_map(file).collect()
        };
        let used = files(after);
        for path in
            files(self.before).into_iter().filter(|path| self.is_generated(path) && !used.contains(path))
        {
            drop(std::fs::remove_file(path));
        }
    }
}

impl Drop for SecretFiles<'_> {
    fn drop(&mut self) {
        self.new.iter().for_each(|(path, _)| drop(std::fs::remove_file(path)));
    }
}
