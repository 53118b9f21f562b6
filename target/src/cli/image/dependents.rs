//! `--break-children`, and `image forget`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use lunkeep_host::replace::probe;
use serde_json::json;

use super::OutputArgs;
use super::error::{Error, Result, at};
use super::open::Opened;
use crate::backend::file::host_file::mark;
use crate::backend::file::{HostFile, host_children};
use crate::cli::output;
use crate::image::{Access, Format};
use crate::volume::rules::dependents::{self, Dependents, DependentsError};
use crate::volume::rules::index;

/// The option for modifying an image that has child images.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct ChildrenArgs {
    /// Modify the file even if it has child images. The children can then no longer be opened
    #[arg(long)]
    break_children: bool,
}

impl ChildrenArgs {
    /// Fails if `found` reports dependent images, unless `--break-children` is given. Returns true if the
    /// flag overrode the error.
    pub(super) fn allow(self, image: &Path, found: Result<(), DependentsError>) -> Result<bool> {
        match found {
            Err(error) if !self.break_children => {
                Err(Error::HasChildren { image: image.into(), source: error.into() })
            }
            found => Ok(found.is_err()),
        }
    }

    /// Looks up the images that depend on the locked `file`, and passes the result to [`Self::allow`].
    pub(super) fn allow_change(self, file: &Arc<HostFile>, format: Format) -> Result<bool> {
        let mut dependents = Dependents::default();
        let is_overridden = self.allow(file.path(), dependents.protect(file, Some(format)))?;
        dependents.forget_gone().iter().for_each(output::note);
        Ok(is_overridden)
    }
}

/// Invalidates an image's children, so that opening them fails. Call it before modifying the image in place.
pub(super) fn break_children(opened: &Opened) -> Result {
    dependents::break_children(&opened.host, opened.format).map_err(at(opened.host.path().display()))
}

/// Prints a warning if `child` could not be recorded next to `parent`.
pub(super) fn warn_if_unrecorded(parent: &Path, format: Format, child: &Path) {
    let id = host_children::identity_at(parent, format);
    if id.is_ok_and(|id| !dependents::record_file(parent, id, child).exists()) {
        output::note(format_args!(
            "cannot record {} in the directory of {}, so a change of that file may not be refused",
            child.display(),
            parent.display()
        ));
    }
}

/// Remove missing children from a parent image's list of children, so that the parent can be modified again
#[derive(Clone, Debug, Args)]
pub(super) struct ForgetArgs {
    /// The image. It may be in use, except with --name
    path: PathBuf,
    /// Forget the recorded sizes and modification times of a qcow2 image's backing files, instead of missing
    /// children
    #[arg(long)]
    backing: bool,
    /// Forget the state and the name with which the disk was last served, instead of missing children
    #[arg(long, conflicts_with = "backing")]
    name: bool,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn forget(ForgetArgs { path, backing, name, output }: &ForgetArgs) -> Result {
    let file = &path.display();
    if *backing {
        crate::volume::rules::backing::forget(path).map_err(at(file))?;
        let text = "its backing files are not checked until it is next served writable";
        return output.say(&json!({ "file": path }), format_args!("{file}: {text}"));
    }
    if *name {
        let locked = HostFile::open(path, Access::ReadWrite)?;
        let is_marked = mark::read(path).map_err(at(file))?.is_some();
        if is_marked {
            locked.remove_mark().map_err(at(file))?;
        }
        let is_indexed = index::forget(&crate::settings::paths::state_name(path)).map_err(at(file))?;
        let text =
            if is_marked || is_indexed { "its former name is forgotten" } else { "it has no recorded name" };
        return output.say(&json!({ "file": path }), format_args!("{file}: {text}"));
    }
    let identity = [Format::Vhdx, Format::Vhd]
        .into_iter()
        .find_map(|format| Some((format, host_children::identity_at(path, format).ok()?)));
    let forgotten = dependents::forget_missing(path, identity).map_err(at(file))?;
    // The records of overlays outlive a deleted backing file, so a missing file is not always a mistake.
    if forgotten.is_empty() {
        probe(path).map_err(at(file))?;
        if let (None, Some(named @ (Format::Vhd | Format::Vhdx))) = (identity, Format::of_extension(path)) {
            host_children::identity_at(path, named).map_err(at(file))?;
        }
    }
    let lines: Vec<_> = forgotten.iter().map(|child| format!("{}: forgotten", child.display())).collect();
    let text =
        if lines.is_empty() { format!("{file}: no recorded child is missing") } else { lines.join("\n") };
    output.say(&json!({ "file": path, "forgotten": forgotten }), text)
}
