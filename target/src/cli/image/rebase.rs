//! `image rebase`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use serde_json::json;

use super::dependents::{ChildrenArgs, break_children, warn_if_unrecorded};
use super::error::{Error, Result, at, other};
use super::open::{Opened, open};
use super::tools::ImageArg;
use super::{OutputArgs, bytes, work};
use crate::backend::file::HostFile;
use crate::backend::file::host_parents;
use crate::image::{Access, Format, OpenErrorKind, chain, rebase, unclosed_parent, vhd, vhdx};
use crate::store::snapshots::{is_backup, refuse_pending};
use crate::volume::change::unserved;
use crate::volume::create::child::{may_have_child, parent_identity, recover_parent};
use crate::volume::error::VolumeError;
use crate::volume::formats;
use crate::volume::rules::dependents::{self, Dependents};

/// Change the parent of a differencing disk. Blocks that differ between the parents are copied into the disk first, so its
/// content is preserved even if the command is interrupted
#[derive(Clone, Debug, Args)]
pub(super) struct RebaseArgs {
    #[command(flatten)]
    image: ImageArg,
    /// The new parent
    #[arg(long, value_name = "IMAGE")]
    parent: PathBuf,
    /// Change the parent reference without copying data. The old parent is not read and may be missing; the
    /// disk's content may change
    #[arg(long = "unsafe")]
    unchecked: bool,
    #[command(flatten)]
    children: ChildrenArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// No option gives the parent's format, but it must be the image's.
fn open_parent(args: &RebaseArgs) -> Result<Opened> {
    let format =
        HostFile::open(&args.parent, Access::ReadOnly).ok().and_then(|it| formats::presume(&it).ok());
    open(&args.parent, format, Access::ReadOnly, &args.image.parents)
}

/// Rejects a parent whose chain contains the image. Call before taking the image's write lock, which would
/// prevent opening that chain.
fn check_no_parent_cycle(args: &RebaseArgs) -> Result {
    let image = args.image.open(Access::ReadOnly)?;
    let parent = open_parent(args)?;
    let (ancestors, _) = chain::ancestors(parent.format, &parent.file, &parent.lineage);
    if parent.key == image.key || ancestors.iter().any(|member| image.host.is_at(Path::new(&member.label))) {
        return Err(args.image.failed(Error::Loop(args.parent.clone())));
    }
    Ok(())
}

pub(super) fn rebase(args: &RebaseArgs, stop: &AtomicBool) -> Result {
    let image = &args.image;
    let name = &args.parent.display();
    // An unsafe rebase may be needed before recovery can run.
    if !args.unchecked {
        refuse_pending(&args.parent)?;
    }
    recover_parent(&args.parent)?;
    check_no_parent_cycle(args)?;
    let opened = image.open(Access::ReadWrite)?;
    let format = opened.format;
    let info = format.inspect(&opened.file).map_err(|e| image.failed(e))?;
    if info.parent.is_none() {
        return Err(VolumeError::NoParent(image.path.clone()).into());
    }
    let parent = open_parent(args)?;
    if parent.format != format {
        return Err(at(name)(Error::ParentFormat { parent: parent.format, child: format }));
    }
    let base = parent.disk(Access::ReadOnly).map_err(at(name))?;
    may_have_child(&args.parent, format, base.chain_depth())?;
    let geometry = base.geometry();
    if geometry.logical_block != info.logical_sector || geometry.size > info.virtual_size {
        let parent = (geometry.size, geometry.logical_block);
        return Err(at(name)(Error::ParentGeometry {
            parent,
            child: (info.virtual_size, info.logical_sector),
        }));
    }
    let id = parent_identity(&args.parent, format, &parent.file)?;
    let backing =
        chain::Backing::new(format, &*parent.file, args.parent.display(), base.clone()).map_err(at(name))?;
    let is_cancelled = || stop.load(Ordering::Relaxed);
    let linkage = unclosed_parent::linkage(format, &parent.file, &*base, &is_cancelled).map_err(at(name))?;
    let fingerprint = || vhd::fingerprint(&backing, vhd::Checksum::Now, &is_cancelled);
    let fingerprint = (format == Format::Vhd).then(fingerprint).transpose().map_err(at(name))?;
    let folder = image.path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let record = host_parents::record(&args.parent, folder, id).map_err(at(name))?;
    let accepted = format.link(&opened.file).ok().flatten().map(|link| link.ids).unwrap_or_default();
    let is_same_parent = accepted.contains(&id);
    let (before, _) = chain::ancestors(format, &opened.file, &opened.lineage);
    let backups = before.iter().map(|member| &member.label).take_while(|file| file.split('.').any(is_backup));
    if let Some(snapshot) = backups.last().filter(|_| args.unchecked && !is_same_parent) {
        return Err(image.failed(Error::BackupParent(snapshot.clone())));
    }
    // The identity of a VHD, or of a VHDX that was not closed, does not determine its content.
    let is_same_content = is_same_parent
        && unclosed_parent::recorded(&accepted).is_none_or(|old| Some(old) == linkage)
        && (format != Format::Vhd
            || vhd::accepts_parent(&*opened.file, &backing).map_err(|e| image.failed(e))?);
    if args.unchecked && !is_same_content {
        args.children.allow_change(&opened.host, format)?;
        // Also if no child was found, because some cannot be recorded.
        break_children(&opened)?;
        unserved::replace_content(&image.path)?;
    }
    if !args.unchecked {
        Dependents::default()
            .protect_rewrite(&image.path, opened.format, &opened.file)
            .map_err(|e| image.failed(e))?;
    }
    dependents::record(&args.parent, id, &image.path).map_err(other)?;
    warn_if_unrecorded(&args.parent, format, &image.path);
    let mut taken = 0;
    if !args.unchecked {
        let disk = opened.disk_for_maintenance().map_err(|e| match e.kind() {
            OpenErrorKind::ParentNeeded => image.failed(Error::NoOldParent(e.into())),
            _ => image.failed(e),
        })?;
        let size = disk.geometry().size;
        let done = work::with_progress(size, stop, |progress| rebase::take_over(&*disk, &*base, progress));
        disk.close().map_err(|e| image.failed(e))?;
        taken = done.map_err(|e| image.failed(e))?;
    }
    let relinked = match format {
        Format::Vhd => vhd::relink(&*opened.file, &record, fingerprint),
        Format::Vhdx => vhdx::relink(&opened.file, &record, linkage, &opened.environment),
        _ => format.set_parent(&opened.file, &record, &opened.environment),
    };
    relinked.map_err(|e| image.failed(e))?;
    if let Some(old) = before.first().filter(|_| !is_same_parent)
        && let Ok(old_id) = format.identity(&old.file)
    {
        dependents::unrecord(Path::new(&old.label), old_id, &image.path);
    }
    args.output.say(
        &json!({ "file": image.path, "parent": args.parent, "copied": taken, "checked": !args.unchecked }),
        format_args!(
            "{}: now a child of {}; {}",
            image.path.display(),
            args.parent.display(),
            if args.unchecked {
                "nothing was compared".to_owned()
            } else {
                format!("{} of the old parent were copied", bytes(taken))
            }
        ),
    )
}
