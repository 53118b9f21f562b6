//! Warns when an image was renamed without its snapshots and catalog, which are found by name.

use std::path::Path;

use lunkeep_common::text::shell;

use super::dependents::record_file;
use crate::settings::paths::{folder_of, real_name};
use crate::store::{StateLocation, snapshots};

/// Logs a warning if `parent` is a snapshot that was taken of `image` under another name.
pub(in crate::volume) fn warn_if_renamed(image: &Path, parent: &Path) {
    let image = real_name(image);
    if folder_of(&image) != folder_of(parent) || snapshots::name_of(&image, parent).is_some() {
        return;
    }
    for (former, catalog, name) in snapshots::owners(parent).unwrap_or_default() {
        let Some(id) = catalog.entry(&name).and_then(|entry| entry.identity.parse().ok()) else { continue };
        // Only a clone of the snapshot has a record.
        if !former.exists() && !record_file(parent, id, &image).exists() {
            tracing::warn!(
                "{} was renamed, but its snapshots belong to the name {}. To use them, stop serving it and run `{}`",
                image.display(),
                former.display(),
                rename_back(&image, &former)
            );
        }
    }
}

/// The command that gives `image` its `former` name, and keeps its present name as a symbolic link.
fn rename_back(image: &Path, former: &Path) -> String {
    let command = |name: &str, from: &Path, to: &Path| {
        format!("{name} {} {}", shell(&from.to_string_lossy()), shell(&to.to_string_lossy()))
    };
    let [state, former_state] = [image, former].map(|name| StateLocation::BesideImage.folder_of(name));
    let mut commands = vec![command("mv", image, former)];
    if state.exists() && !former_state.exists() {
        commands.push(command("mv", &state, &former_state));
    }
    commands.push(command("ln -sr", former, image));
    commands.join(" && ")
}
