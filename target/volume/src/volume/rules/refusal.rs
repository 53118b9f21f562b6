//! Why [`admit`](super::admit) refuses disks, and the commands that resolve it.

use std::fmt;
use std::path::{Path, PathBuf};

use lunkeep_common::text::shell;

use super::Twin;
use crate::refusal::{self, Code, Explain, Remedy};
use crate::settings::paths::real_name;
use crate::store::StateLocation;
use crate::store::lun_folder::relocation::Gone;

/// A path without a name is that of a state directory.
#[derive(Debug)]
pub enum Cause {
    Gone(Gone),
    StateMissing(PathBuf),
    Outdated(PathBuf),
    /// See [`Trace::Hidden`](super::Trace::Hidden).
    Hidden(Option<PathBuf>),
    /// The disk has a second state with other registrations.
    Rival(PathBuf),
    /// The disk has registrations in other state. `image` is its former name, if it had another.
    Separated {
        folder: PathBuf,
        image: Option<PathBuf>,
    },
    /// Holds the mount point.
    Unmounted(PathBuf),
    /// Holds the mount point.
    UnmountedImage(PathBuf),
    ImageMissing(PathBuf),
    Twin(Twin),
    /// A medium has registrations that its LUN would not enforce.
    Registered,
}

#[derive(Debug)]
pub struct Refused {
    pub image: PathBuf,
    pub cause: Cause,
}

/// The refused disks of one server.
#[derive(Debug, thiserror::Error)]
pub struct Refusal {
    location: StateLocation,
    pub first: Box<Refused>,
    others: Vec<Refused>,
}

impl Refusal {
    pub(crate) fn new(location: &StateLocation, disk: Refused) -> Self {
        Self { location: location.clone(), first: Box::new(disk), others: Vec::new() }
    }

    pub(crate) fn extend(&mut self, other: Self) {
        self.others.push(*other.first);
        self.others.extend(other.others);
    }

    /// The cause for each disk, and then one command for each thing that the user may have meant.
    pub(crate) fn sentences(&self) -> Vec<String> {
        let flag = match &self.location {
            StateLocation::BesideImage => String::new(),
            StateLocation::Folder(folder) => format!(" --state {}", quoted(&real_name(folder))),
        };
        let mut sentences = Vec::new();
        let mut moves = Vec::new();
        let mut images = Vec::new();
        for Refused { image, cause } in [&*self.first].into_iter().chain(&self.others) {
            sentences.push(format!("{} {cause}.", image.display()));
            let image = quoted(image);
            let command =
                |from| format!("lunkeep-target image state move {} {image}{flag}", quoted(&real_name(from)));
            moves.extend(cause.candidate().map(command));
            images.push(image);
        }
        if !moves.is_empty() {
            sentences.push(format!("To use that state, run `{}`.", moves.join(" && ")));
        }
        let disks = if images.len() == 1 { "a new disk" } else { "new disks" };
        sentences.push(format!(
            "For {disks} without reservations, run `lunkeep-target image state reset {}{flag}`.",
            images.join(" ")
        ));
        sentences
    }
}

impl Explain for Refusal {
    fn explain(&self) -> refusal::Refusal {
        let state = match &self.location {
            StateLocation::BesideImage => Vec::new(),
            StateLocation::Folder(folder) => vec!["--state".into(), text(&real_name(folder))],
        };
        let command = |what: &str, verb: &str, paths: Vec<String>| {
            let start = ["lunkeep-target", "image", "state", verb].map(String::from).to_vec();
            Remedy { command: Some([start, paths, state.clone()].concat()), ..Remedy::advice(what) }
        };
        let mut causes = Vec::new();
        let mut remedies = Vec::new();
        let mut images = Vec::new();
        for Refused { image, cause } in [&*self.first].into_iter().chain(&self.others) {
            causes.push(format!("{} {cause}", image.display()));
            if let Some(from) = cause.candidate() {
                remedies.push(command("use that state", "move", vec![text(&real_name(from)), text(image)]));
            }
            images.push(text(image));
        }
        if matches!(self.first.cause, Cause::Registered) {
            remedies.push(Remedy::field("insert it", "read_only"));
        }
        remedies.push(command("start a new disk without reservations", "reset", images));
        refusal::Refusal { code: Code::StateConflict, cause: causes.join(". "), remedies }
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

impl Cause {
    /// The state that may be the disk's own.
    fn candidate(&self) -> Option<&Path> {
        match self {
            Self::Rival(folder) | Self::Separated { folder, .. } => Some(folder),
            _ => None,
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone(gone) => write!(f, "{gone}"),
            Self::StateMissing(folder) => write!(
                f,
                "has lost its state, which was in {}. Mount that, put it back, or give its new location with --state",
                folder.display()
            ),
            Self::Hidden(None) => f.write_str("has its state in the --state with which it was last served. Give that --state"),
            Self::Hidden(Some(folder)) => write!(f, "has its state in {}, which is out of reach. Mount the image's directory instead of the file", folder.display()),
            Self::Outdated(folder) => write!(
                f,
                "was last served with newer state than that in {}, which may lack a fence. Give the --state that has it",
                folder.display()
            ),
            Self::Rival(folder) => write!(
                f,
                "has two states, of which {} has other persistent reservations",
                folder.display()
            ),
            Self::Separated { folder, image } => {
                image.iter().try_for_each(|image| write!(f, "was served as {}, and ", image.display()))?;
                write!(f, "has persistent reservations in {}", folder.display())
            }
            Self::Unmounted(point) => write!(f, "has its state on {}, which is not mounted. Mount it", point.display()),
            Self::UnmountedImage(point) => write!(f, "is missing, and the file system on {} is not mounted. Mount it", point.display()),
            Self::ImageMissing(folder) => write!(
                f,
                "was served before and is missing now; its state is in {}. Mount its file system, or put it back",
                folder.display()
            ),
            Self::Twin(Twin::Lun { place, .. }) => write!(f, "has the same identity as {place}"),
            Self::Twin(Twin::Original(original)) => {
                write!(f, "is a copy of {}, which is being served with the same identity", original.display())
            }
            Self::Twin(Twin::Copy) => f.write_str("has a copy that is being served with the same identity. Stop that server"),
            Self::Twin(Twin::Restored) => f.write_str(
                "has the same identity as a disk of another server, because one was restored from a backup. Stop that server",
            ),
            Self::Registered => f.write_str(
                "has persistent reservations as a separate LUN, which this LUN would not enforce",
            ),
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.sentences().join(" "))
    }
}

fn quoted(path: &Path) -> String {
    shell(&path.to_string_lossy())
}
