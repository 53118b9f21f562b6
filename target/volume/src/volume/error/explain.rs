//! The codes and remedies of the errors of opening and changing LUNs.
//!
//! A variant whose remedy is a command or an option has its words here, and its `Display` shows them.

use std::error::Error;
use std::path::Path;

use super::{LunError, MoveError, PrepareError, VolumeError};
use crate::image::disk::is_out_of_space;
use crate::refusal::{Code, Explain, Refusal, Remedy};
use crate::store::StoreError;
use crate::volume::images::system_words::in_plain_words;

/// The refusal whose cause is `path` and then `what`.
fn of_file(code: Code, path: &Path, what: &str) -> Refusal {
    Refusal::new(code, format_args!("{} {what}", path.display()))
}

fn of_storage(error: &(dyn Error + 'static)) -> Refusal {
    let code = if is_out_of_space(error) { Code::NoSpace } else { Code::Storage };
    in_plain_words(Refusal::new(code, error), error)
}

fn reopen_first() -> Remedy {
    Remedy::on_lun("reopen the LUN first", "reopen", &[])
}

fn convert_to(text: &str, path: &Path) -> Remedy {
    Remedy::on_lun(text, "convert", &[&path.to_string_lossy()])
}

fn insert_again(text: &str, path: &Path) -> Remedy {
    Remedy::on_lun(text, "insert", &[&path.to_string_lossy()])
}

impl Explain for PrepareError {
    fn explain(&self) -> Refusal {
        match self {
            Self::Image(error) => error.explain(),
            Self::Name(refusal) => refusal.clone(),
            Self::SameImage { path, first, second } => {
                let what = format!("is given twice, as {first} and as {second}");
                of_file(Code::SameImage, path, &what)
                    .and("an image can back only one LUN")
                    .or(Remedy::option("give it once, and export it through the other targets", "same_as"))
            }
            Self::ServedImage { path, lun } => {
                of_file(Code::SameImage, path, &format!("is already the image of LUN {lun}"))
                    .or(Remedy::option("export that LUN again", "same_as"))
            }
            Self::SameIdentity { .. } => Refusal::new(Code::SameIdentity, self),
            Self::Store(StoreError::InUse { .. }) => Refusal::new(Code::ImageInUse, self),
            Self::Store(_) | Self::Random(_) | Self::Control(_) | Self::KeptName { .. } => of_storage(self),
            Self::Ports(_) => Refusal::new(Code::LimitReached, self),
            Self::ParentFolder(_) | Self::SameAs { .. } | Self::SameName(_) => {
                Refusal::new(Code::InvalidConfiguration, self)
            }
        }
    }
}

impl Explain for LunError {
    fn explain(&self) -> Refusal {
        match self {
            Self::Refused(refusal) => refusal.explain(),
            Self::Failed(error) => error.explain(),
        }
    }
}

impl Explain for MoveError {
    fn explain(&self) -> Refusal {
        let code = match self {
            Self::OtherExtension { to, format } => {
                return of_file(Code::InvalidRequest, to, &format!("is not a name for a {format} image"))
                    .advise("keep the extension")
                    .or(convert_to("convert the LUN", to));
            }
            Self::OtherFileSystem(to) => {
                return of_file(Code::Unsupported, to, "is on another file system")
                    .or(convert_to("convert the LUN instead", to));
            }
            Self::NamesFiles(path) => {
                return of_file(
                    Code::Unsupported,
                    path,
                    "names other files, so it must stay in their directory",
                )
                .advise("convert the LUN to make one file of them");
            }
            Self::Merging(name) => {
                return Refusal::new(Code::HasSnapshots, format_args!("snapshot {name} is partly deleted"))
                    .or(Remedy::control("finish that", &["snapshot", "delete", "--", name]));
            }
            Self::ReadOnly(path) => {
                return of_file(Code::ReadOnly, path, "is served read-only, as a golden image is")
                    .or(Remedy::on_lun("remove the LUN, which keeps the file", "remove", &[]));
            }
            Self::StillSaved { cause, source } => {
                let outcome =
                    format!("the configuration still has the new path, so change that back: {source}");
                return Refusal { code: Code::Failed, ..cause.explain().and(outcome) };
            }
            Self::NotAFile(_) => Code::Unsupported,
            Self::OtherMedium => Code::MediumState,
            Self::OtherReader(_) => Code::ImageInUse,
            Self::Exists(_) => Code::Exists,
            Self::Backslash(_) => Code::InvalidRequest,
            Self::Read { .. } => Code::HasDependents,
            Self::Protected(_) => Code::ReadOnly,
            Self::Unfinished(_) => Code::Failed,
        };
        Refusal::new(code, self)
    }
}

impl Explain for VolumeError {
    fn explain(&self) -> Refusal {
        match self {
            Self::Closed(path) => of_file(Code::NotServed, path, "is closed").or(reopen_first()),
            Self::Truncated(path) => of_file(Code::ImageReplaced, path, "was truncated by another process")
                .or(reopen_first())
                .advise("insert it again if it is ejected"),
            Self::Replaced(path) => {
                of_file(Code::ImageReplaced, path, "was moved, replaced or removed while being served")
                    .and("nothing was changed")
                    .advise("move it back")
                    .or(Remedy::rescue(path))
            }
            Self::ReplacedWhileClosed(path) => of_file(
                Code::ImageReplaced,
                path,
                "was replaced while it was closed",
            )
            .or(Remedy::on_lun("move it back, and reopen the LUN", "reopen", &[])),
            Self::MediumReplaced(path) => of_file(
                Code::ImageReplaced,
                path,
                "was moved, replaced or removed since it was inserted",
            )
            .and(
                "the initiators' earlier data is in the former file, which they get if they load the medium \
                         themselves while the LUN is healthy",
            )
            .or(insert_again("give its path to insert the current file", path)),
            Self::BackingReplaced(path) => {
                let cause = format!("a backing file or extent of {} was moved or replaced", path.display());
                Refusal::new(Code::ImageReplaced, cause)
                    .or(insert_again("give the image's path to insert the current files", path))
            }
            Self::SnapshotExists(path) => {
                of_file(Code::Exists, path, "exists already").advise("choose another name for the snapshot")
            }
            Self::NotRecordedSnapshot(path) => of_file(
                Code::NotRecorded,
                path,
                "is named like a snapshot, but Lunkeep has no record of taking it",
            )
            .and("it may be a golden image")
            .or(Remedy::force("if it is this disk's own, remove it regardless")),
            Self::Dependents { path, source } => source.against_removal().about(path.display()),
            Self::ServedClone { snapshot, clone, lun } => {
                let (clone, snapshot) = (clone.display(), snapshot.display());
                Refusal::new(
                    Code::HasDependents,
                    format!("{lun} ({clone}) reads from {snapshot}, which the merge must write"),
                )
                .advise("remove that LUN until the snapshot is deleted")
                .or(Remedy::control("detach it", &["lun", "detach", lun]))
            }
            Self::NoFormat(path) => {
                let cause = format!("the extension of {} is not .vhdx, .vhd, .qcow2 or .raw", path.display());
                Refusal::new(Code::InvalidRequest, cause).or(Remedy::field("give the format", "format"))
            }
            Self::SnapshotsStay(name) => Refusal::new(
                Code::HasSnapshots,
                format!("it has the snapshot {name}, and the new file would have none"),
            )
            .advise("delete its snapshots")
            .or(Remedy::field("leave them with the original", "leave_snapshots")),
            Self::InternalSnapshotsStay(count) => Refusal::new(
                Code::HasSnapshots,
                format!("its image has internal snapshots ({count}), and the new file would have none"),
            )
            .or(Remedy::field("leave them with the original", "leave_snapshots")),
            Self::Reserved(path) => {
                of_file(Code::Reserved, path, "is reserved by an initiator, which may still use it")
                    .advise("serve it, and stop the program or the cluster group that has claimed it")
                    .or(Remedy::force("go on regardless"))
            }
            Self::Modified(error) => Refusal::new(Code::ImageReplaced, error).or(reopen_first()),

            // These add to another error.
            Self::StillServed { cause, path } => {
                cause.explain().and(format_args!("the LUN is still served from {}", path.display()))
            }
            Self::Unchanged(cause) => cause.explain().and("nothing was changed"),
            Self::StillClone(cause) => cause.explain().and("the LUN is still a clone"),
            Self::StillFailed(cause) => cause.explain().and("the LUN is unavailable until a reopen succeeds"),
            Self::NotServed { cause, reopening: None } => cause.explain().and("it is no longer served"),
            Self::NotServed { cause, reopening: Some(error) } => {
                cause.explain().and(format_args!("it is no longer served: {}", error.explain().cause))
            }
            Self::At { path, source } => match source.downcast_ref::<Self>() {
                Some(error) => error.explain().about(path.display()),
                None => {
                    in_plain_words(Refusal::of(&**source, Code::Storage), &**source).about(path.display())
                }
            },
            Self::Move(error) => error.explain(),
            Self::File(error) => in_plain_words(error.explain(), error),
            Self::Open(error) => in_plain_words(error.explain(), &**error),
            Self::Lun(error) => error.explain(),
            Self::Io(error) => in_plain_words(Refusal::of(error, Code::Storage), error),

            _ => self.code().map_or_else(|| of_storage(self), |code| Refusal::new(code, self)),
        }
    }
}

impl VolumeError {
    /// The code of a variant whose message has no command or option, unless the storage is at fault.
    const fn code(&self) -> Option<Code> {
        Some(match self {
            Self::ReadOnly(_) | Self::Protected(_) => Code::ReadOnly,
            Self::WouldTruncate { .. }
            | Self::ParentFormat { .. }
            | Self::ChildSize { .. }
            | Self::SnapshotName(_)
            | Self::BlankSnapshotName
            | Self::VhdBlockSize(_) => Code::InvalidRequest,
            Self::OtherFormat { .. } | Self::OutsideOva | Self::PackedDescriptor { .. } => Code::InvalidImage,
            Self::OtherDriver { .. } | Self::RawParent(_) | Self::NoParent(_) | Self::NoDirectIo { .. } => {
                Code::Unsupported
            }
            Self::ChainTooLong(_) => Code::LimitReached,
            Self::ServedChild { .. } | Self::Branches { .. } | Self::UnlistedParent { .. } => {
                Code::HasDependents
            }
            Self::ParentsChanged(_) | Self::StaleName(_) => Code::ImageReplaced,
            Self::HasSnapshot(_) => Code::HasSnapshots,
            Self::InUse(_) => Code::ImageInUse,
            Self::NoSpaceToMerge(_) | Self::NoSpaceToCopy(_) => Code::NoSpace,
            Self::StateUnknown { .. } => Code::StateConflict,
            Self::Unfinished(_) => Code::Busy,
            Self::Exchange(_) => Code::NoResponse,
            Self::Interrupted | Self::Cancelled(_) | Self::OtherLun | Self::InDoubt(_) | Self::Claims(_) => {
                Code::Failed
            }
            _ => return None,
        })
    }
}
