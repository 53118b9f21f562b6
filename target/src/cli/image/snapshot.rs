//! `image snapshot`, `reset` and `merge`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use clap::Args;
use serde_json::json;
use uuid::Uuid;

use super::dependents::ChildrenArgs;
use super::error::{Error, Result, at, other};
use super::open::Opened;
use super::tools::ImageArg;
use super::{OutputArgs, bytes, work};
use crate::backend::file::HostEnvironment;
use crate::backend::file::host_file::mark;
use crate::backend::file::new_file::{can_be_renamed, folder_of, imitate, replace};
use crate::image::Environment as _;
use crate::image::{Access, BlockFile, Lineage, chain, merge, vhd};
use crate::settings::paths::real_name;
use crate::store::snapshots::{Catalog, Entry, OFFLINE, name_of, refuse_pending};
use crate::volume::change::unserved;
use crate::volume::create::child::{self, Current, may_have_child, parent_has_moved, snapshot_path};
use crate::volume::rules::dependents::{self, Dependents};

/// Snapshot an image: its file is renamed to the snapshot's name, and a new differencing disk takes its
/// place. If the command fails, the image keeps its name. With --break-children, also prints the existing
/// children and how to rebase them
#[derive(Clone, Debug, Args)]
pub(super) struct SnapshotArgs {
    #[command(flatten)]
    image: ImageArg,
    /// Snapshot name, as in IMAGE.NAME.EXTENSION [default: the first free number]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    children: ChildrenArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn snapshot(args: &SnapshotArgs, stop: &AtomicBool) -> Result {
    let image = &args.image;
    let opened = image.open(Access::ReadWrite)?;
    let path = image.real()?;
    refuse_pending(&path)?;
    let base = snapshot_path(&path, args.name.as_deref())?;
    args.children.allow_change(&opened.host, opened.format)?;
    // Open and close the disk to replay any log left by a crash. The image cannot be written once it is a
    // parent.
    let format = opened.format;
    let disk = opened.disk(Access::ReadWrite).map_err(|e| image.failed(e))?;
    vhd::complete_fingerprint(&*disk).map_err(|e| image.failed(e))?;
    disk.close().map_err(|e| image.failed(e))?;
    may_have_child(&path, format, disk.chain_depth())?;
    let proceed = || work::unless_stopped(stop, &path);
    let size = current(&path, &opened)
        .snapshot(&base, vhd::Checksum::Now, proceed, |_, size| Ok(size))
        .map_err(|failed| failed.error)?;
    if let (Some(name), Ok(identity)) = (name_of(&path, &base), format.identity(&opened.file)) {
        record(&path, name, identity)?;
    }
    let children = format.identity(&opened.file).ok().map(|id| Dependents::default().find(&base, format, id));
    let mut children = children.and_then(Result::ok).map(|family| family.children).unwrap_or_default();
    children.retain(|child| *child != real_name(&path));
    args.output.say(
        &json!({
            "file": image.path, "format": format, "virtual_size": size, "snapshot": base,
            "children": children,
        }),
        format_args!(
            "{}: {format} differencing, {}\n{}: snapshot of the previous state; do not modify it{}",
            image.path.display(),
            bytes(size),
            base.display(),
            parent_has_moved(&children, &base)
        ),
    )
}

/// Lists the new snapshot `name` in the catalog of `image`, so that a server may delete it.
fn record(image: &Path, name: String, identity: Uuid) -> Result {
    let entry = Entry {
        name,
        set: OFFLINE,
        luns: 1,
        created: HostEnvironment.unix_time(),
        identity: identity.to_string(),
        deleting: false,
    };
    let add = |catalog: &mut Catalog| {
        catalog.snapshots.retain(|earlier| earlier.name != entry.name);
        catalog.snapshots.push(entry);
    };
    Catalog::update(&real_name(image), add).map_err(other)
}

fn current<'a>(path: &'a Path, opened: &'a Opened) -> Current<'a> {
    Current { path, format: opened.format, file: &opened.host, parents: &opened.folders }
}

/// Discard all changes in a differencing disk, reverting it to its parent
#[derive(Clone, Debug, Args)]
pub(super) struct ResetArgs {
    #[command(flatten)]
    image: ImageArg,
    /// Reset the disk even if an initiator has it reserved
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    children: ChildrenArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn reset(args: &ResetArgs, stop: &AtomicBool) -> Result {
    let image = &args.image;
    let opened = image.open(Access::ReadWrite)?;
    let path = image.real()?;
    refuse_pending(&path)?;
    let current = current(&path, &opened);
    let parent = current.base()?;
    args.children.allow_change(&opened.host, opened.format)?;
    if !args.force {
        unserved::refuse_reserved(&image.path)?;
    }
    let proceed = || work::unless_stopped(stop, &path).and_then(|()| unserved::replace_content(&image.path));
    current.reset(proceed, |_, _| Ok(())).map_err(|failed| failed.error)?;
    drop(opened);
    args.output.say(
        &json!({ "file": image.path, "parent": parent }),
        format_args!("{}: as {} again", image.path.display(), parent.display()),
    )
}

/// Merge a differencing disk into its parent, growing the parent if necessary. An interrupted merge preserves the disk's content
/// and can be repeated. It is refused if the parent has other children
#[derive(Clone, Debug, Args)]
pub(super) struct MergeArgs {
    #[command(flatten)]
    image: ImageArg,
    /// After merging, rename the parent over the image. The image's own children stay valid. Without this
    /// flag, both files are kept
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    children: ChildrenArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn merge(args: &MergeArgs, stop: &AtomicBool) -> Result {
    let image = &args.image;
    let opened = image.open(Access::ReadWrite)?;
    let path = image.real()?;
    refuse_pending(&path)?;
    let parent = current(&path, &opened).parent()?;
    let info = opened.format.inspect(&opened.file).map_err(|e| image.failed(e))?;
    Dependents::default()
        .protect_rewrite(&image.path, opened.format, &opened.file)
        .map_err(|e| image.failed(e))?;
    let file = opened.folders.writable(&parent).map_err(other)?;
    let id = opened.format.identity(&file.file).map_err(at(parent.display()))?;
    args.children.allow(
        &parent,
        Dependents::default().protect_merge(&parent, opened.format, id, &path, args.replace),
    )?;
    // Keep the image locked until the parent has its new name.
    let lock = Arc::clone(&file.file);
    let lineage = Lineage::new(Arc::clone(&file.parents));
    if args.replace && !can_be_renamed(&parent, &path) {
        return Err(image.failed(Error::OtherMount(parent)));
    }
    dependents::record_directory(&real_name(&parent), folder_of(&real_name(&path)))
        .map_err(|e| image.failed(e))?;
    // With `--replace`, the merged file takes the child's name, under which the content stays the same.
    if !args.replace {
        unserved::replace_content(&parent)?;
    }
    let merged = work::with_progress(info.virtual_size, stop, |progress| {
        merge::merge(
            opened.format,
            (&opened.file, opened.key),
            file,
            args.replace,
            &opened.environment,
            progress,
        )
    });
    if let Err(error) = merged {
        // Register the image as a child of `parent` again, because the failed merge may have changed the
        // parent's identifier.
        drop(opened.format.identity(&lock).map(|now| dependents::record(&parent, now, &path)));
        return Err(image.failed(error));
    }
    dependents::unrecord(&parent, id, &path);
    if args.replace {
        let grandparent =
            prepare_rename((&parent, &path), &opened, &lock, &lineage).map_err(at(parent.display()))?;
        if let Some(file) = lock.host_file().map_err(at(parent.display()))? {
            imitate(&file, &path);
            mark::inherit(&file, &path);
        }
        replace(&path, opened.key, None, |swap| swap.install(&parent)).map_err(|e| image.failed(e))?;
        if let Some((grandparent, id)) = grandparent {
            dependents::unrecord(&grandparent, id, &parent);
        }
        drop(lock);
        args.output.say(
            &json!({ "file": image.path, "merged": image.path, "parent": parent }),
            format_args!("{}: merged, replacing {}", image.path.display(), parent.display()),
        )
    } else {
        args.output.say(
            &json!({ "file": image.path, "merged": parent, "parent": parent }),
            format_args!("{}: now contains all of {}", parent.display(), image.path.display()),
        )
    }
}

/// Updates the parent locator and the child record of `file` for its rename from `old` to `new`. Returns the
/// path and identity of its parent, if it has one.
fn prepare_rename(
    (old, new): (&Path, &Path),
    opened: &Opened,
    file: &Arc<dyn BlockFile>,
    lineage: &Lineage,
) -> Result<Option<(PathBuf, Uuid)>> {
    let (ancestors, _) = chain::ancestors(opened.format, file, lineage);
    let Some(parent) = ancestors.first() else { return Ok(None) };
    let id = opened.format.identity(&parent.file).map_err(other)?;
    let parent = Path::new(&parent.label);
    let changes_directory = real_name(folder_of(old)) != real_name(folder_of(new));
    if changes_directory || dependents::record_file(parent, id, old).exists() {
        dependents::record(parent, id, new).map_err(other)?;
    }
    if changes_directory {
        child::set_parent_path(file, opened.format, (parent, id), folder_of(new)).map_err(other)?;
    }
    Ok(Some((parent.into(), id)))
}
