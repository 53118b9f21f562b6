//! The refusals to change an image that others depend on.

use std::io;
use std::path::{Path, PathBuf};

use crate::backend::file::{HostFileError, host_children, host_parents};
use crate::image::Format;
use crate::refusal::{CTL, Code, Refusal, Remedy};
use crate::settings::paths::{folder_of, real_name};
use crate::store::StoreError;

/// How many children a message names.
const NAMED_MAX: usize = 5;

/// Why an image may not be changed.
#[derive(Debug, thiserror::Error)]
pub enum DependentsError {
    #[error("{} based on it", subject(.0))]
    Children(Vec<PathBuf>),
    #[error("{}", self.refusal())]
    Missing { parent: PathBuf, children: Vec<PathBuf> },
    #[error("{} recorded as based on it, and this user lacks the permission to check that", subject(.0))]
    Denied(Vec<PathBuf>),
    #[error("{}", self.refusal())]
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
    fn refusal(&self) -> Refusal {
        match self {
            Self::Missing { parent, children } => {
                let cause = "recorded as based on it and cannot be found or read as its child";
                Refusal::new(Code::HasDependents, format_args!("{} {cause}", subject(children)))
                    .advise("mount or restore what you still need")
                    .or(Remedy::on_image("give up the rest", &["forget"], parent))
            }
            Self::NoChecksum { parent, child } => {
                let words = ["rebase", "--parent", &parent.to_string_lossy()];
                Refusal::new(
                    Code::HasDependents,
                    "its child has no checksum of it, and would refuse the changed file",
                )
                .or(Remedy::on_image("first record one", &words, child))
            }
            _ => Refusal::new(Code::HasDependents, self),
        }
    }

    /// The refusal to delete the image.
    pub(crate) fn against_removal(&self) -> Refusal {
        match self {
            Self::Children(_) => self
                .refusal()
                .advise("remove such images, unless other images are based on them")
                .advise("detach them"),
            _ => self.refusal(),
        }
    }

    /// The reason not to change `image`, with the way out and the effect of the overriding `option`.
    pub fn explain(&self, image: &Path, option: &str) -> String {
        let way_out = match self {
            Self::Missing { .. } | Self::Search(_) => String::new(),
            _ => format!("; {}", copy_remedy(&real_name(image)).for_terminal(&CTL)),
        };
        let loss = match self {
            Self::Snapshot { .. } => "destroys that snapshot",
            _ => "makes its children unusable",
        };
        format!("{self}{way_out}. {option} overrides this, and {loss}")
    }

    /// Converts this error into the error for serving `image` as a writable LUN.
    pub(crate) fn of_lun(&self, image: &Path) -> HostFileError {
        let loss = match self {
            Self::Snapshot { .. } => "destroy that snapshot",
            _ => "make its children unusable",
        };
        let mut refusal = self.refusal().about("cannot be served writable");
        if !matches!(self, Self::Missing { .. } | Self::Search(_)) {
            refusal = refusal.or(copy_remedy(&real_name(image)));
        }
        let refusal = refusal
            .or(Remedy::option("serve it read-only", "read_only"))
            .or(Remedy::option(loss, "break_children"));
        let source = io::Error::other(refusal);
        HostFileError::Io { path: image.into(), source }
    }
}

/// To copy the canonical path `image` to the user's working directory.
fn copy_remedy(image: &Path) -> Remedy {
    let link = |format| host_children::link_at(image, format).ok().flatten();
    let names = [Format::Vhdx, Format::Vhd].into_iter().filter_map(link).flat_map(|link| link.names);
    let parent =
        names.flat_map(|name| host_parents::candidates(folder_of(image), &[], &name)).flatten().next();
    let elsewhere = parent.as_deref().map(folder_of).filter(|folder| !folder.starts_with(folder_of(image)));
    let parent_dir = elsewhere.map(Path::to_string_lossy);
    let source = image.to_string_lossy();
    let copy = format!("copy-of-{}.vhdx", image.file_stem().unwrap_or_default().to_string_lossy());
    let mut words = vec!["lunkeep-target", "image", "convert"];
    if let Some(folder) = &parent_dir {
        words.extend(["--parent-dir", folder]);
    }
    words.extend([&*source, &copy]);
    Remedy::command("make a copy that can be changed", &words)
}
