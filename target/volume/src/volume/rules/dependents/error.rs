//! The refusals to change an image that others depend on.

use std::io;
use std::path::{Path, PathBuf};

use lunkeep_common::text::shell;

use crate::backend::file::{HostFileError, host_children, host_parents};
use crate::image::Format;
use crate::settings::paths::{folder_of, real_name};
use crate::store::StoreError;

/// How many children a message names.
const NAMED_MAX: usize = 5;

/// Why an image may not be changed.
#[derive(Debug, thiserror::Error)]
pub enum DependentsError {
    #[error("{} based on it", subject(.0))]
    Children(Vec<PathBuf>),
    #[error(
        "{} recorded as based on it and cannot be found or read as its child. Mount or restore what you still \
         need; to give up the rest, run `lunkeep-target image forget {}`",
        subject(children),
        word(parent)
    )]
    Missing { parent: PathBuf, children: Vec<PathBuf> },
    #[error("{} recorded as based on it, and this user lacks the permission to check that", subject(.0))]
    Denied(Vec<PathBuf>),
    #[error(
        "its child has no checksum of it, and would refuse the changed file. First run \
         `lunkeep-target image rebase --parent {} {}`",
        word(parent),
        word(child)
    )]
    NoChecksum { parent: PathBuf, child: PathBuf },
    #[error("it is snapshot {name} of {}", image.display())]
    Snapshot { name: String, image: PathBuf },
    #[error("it is part of a backup")]
    Backup,
    #[error("it has other hard links, whose content would change too")]
    HardLinked,
    #[error("cannot look for images that are based on it: {0}")]
    Search(#[from] io::Error),
}

impl From<StoreError> for DependentsError {
    fn from(error: StoreError) -> Self {
        Self::Search(io::Error::other(error))
    }
}

fn word(path: &Path) -> String {
    shell(&path.to_string_lossy())
}

pub(super) fn list(paths: &[PathBuf]) -> String {
    let names: Vec<_> = paths.iter().take(NAMED_MAX).map(|path| path.to_string_lossy()).collect();
    match paths.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn subject(paths: &[PathBuf]) -> String {
    format!("{} {}", list(paths), if paths.len() == 1 { "is" } else { "are" })
}

impl DependentsError {
    /// Advice to append to the error message when dependent images prevent a deletion.
    pub(crate) const fn advice(&self) -> &'static str {
        match self {
            Self::Children(_) => {
                ". Remove such images, unless other images are based on them, or detach them with `ctl lun detach` or \
                 `image convert`"
            }
            _ => "",
        }
    }

    /// The reason not to change `image`, with the way out and the effect of the overriding `option`.
    pub fn explain(&self, image: &Path, option: &str) -> String {
        let way_out = match self {
            Self::Missing { .. } | Self::Search(_) => String::new(),
            _ => format!(". For a copy that can be changed, run `{}`", copy_command(&real_name(image))),
        };
        let loss = match self {
            Self::Snapshot { .. } => "destroys that snapshot",
            _ => "makes its children unusable",
        };
        format!("{self}{way_out}. {option} overrides this, and {loss}")
    }

    /// Converts this error into the error for serving `image` as a writable LUN.
    pub(crate) fn of_lun(&self, image: &Path) -> HostFileError {
        let reason = self.explain(image, "The option ro serves it read-only; break_children");
        let source = io::Error::other(format!("cannot be served writable: {reason}"));
        HostFileError::Io { path: image.into(), source }
    }
}

/// The command that copies the canonical path `image` to the user's working directory.
fn copy_command(image: &Path) -> String {
    let link = |format| host_children::link_at(image, format).ok().flatten();
    let names = [Format::Vhdx, Format::Vhd].into_iter().filter_map(link).flat_map(|link| link.names);
    let parent =
        names.flat_map(|name| host_parents::candidates(folder_of(image), &[], &name)).flatten().next();
    let elsewhere = parent.as_deref().map(folder_of).filter(|folder| !folder.starts_with(folder_of(image)));
    let parent_dir = elsewhere.map(|folder| format!("--parent-dir {} ", word(folder))).unwrap_or_default();
    let copy = format!("copy-of-{}.vhdx", image.file_stem().unwrap_or_default().to_string_lossy());
    format!("lunkeep-target image convert {parent_dir}{} {}", word(image), shell(&copy))
}
