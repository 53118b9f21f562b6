//! Detects that the parent of a differencing disk has been written.
//!
//! Writes do not change a VHD's unique ID, and copying changes its modification time. So a child records a
//! [`Fingerprint`], in which the parent's [`checksum`] decides. Until it has that, the parent's stamp, its length
//! and samples of its content must match. A child without a fingerprint can only be checked by times.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::checksum::{checksum, keep_checksum, stamp};
use super::fingerprint::{Content, Fingerprint};
use super::footer::{Footer, MERGING, seconds_since_2000};
use super::layer::{Layer, ParentLink};
use super::layout::{Layout, find_footer};
use super::metadata::set_fingerprint;
use super::write_id::{ids, opened_at};
use crate::image::chain::Backing;
use crate::image::{BlockFile, Disk, Format, OpenError, OpenErrorKind};

/// Bytes sampled at the start of the disk: enough for the partition table and the superblock of a partition
/// at 1 MiB.
const HEAD: u64 = (1 << 20) + (128 << 10);
const SAMPLES: u64 = 64;
const SAMPLE_LEN: u64 = 4096;
/// Tolerated growth of the parent file in bytes, because restoring its footer may lengthen it slightly.
const SLACK: u64 = 64 << 10;

/// When a new child gets its parent's checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checksum {
    Now,
    /// With [`complete_fingerprint`], because I/O is paused. Until then, the parent must keep its stamp.
    Later,
}

fn failed(error: io::Error) -> OpenError {
    OpenError::io(Format::Vhd, "parent", error)
}

/// Whether `child` would refuse `parent` after a change to its file that keeps the content.
pub fn relies_on_time(child: &dyn BlockFile, parent: &dyn BlockFile) -> Result<bool, OpenError> {
    let Layout { header, fingerprint, .. } = Layout::load(child, &find_footer(child)?)?;
    Ok(match fingerprint {
        Some(fingerprint) => fingerprint.content.is_some_and(|content| content.checksum.is_none()),
        None => header.parent_ids().len() == 1 && opened_at(ids(parent)?.1).is_some(),
    })
}

/// The fingerprint of `parent` without its checksum. Those of releases up to 0.1.3 include the `write_id`.
fn sample(parent: &Backing, write_id: Uuid) -> Result<Fingerprint, OpenError> {
    let disk = parent.disk();
    let mut samples = if write_id.is_nil() { 0 } else { crc32c::crc32c(write_id.as_bytes()) };
    let size = disk.geometry().size;
    let spread = (1..SAMPLES).map(|n| (size / SAMPLES * n / SAMPLE_LEN * SAMPLE_LEN, SAMPLE_LEN));
    for (offset, len) in [(0, HEAD)].into_iter().chain(spread) {
        let mut bytes = vec![0; usize::try_from(len.min(size - offset)).unwrap_or(0)];
        disk.read_at(&mut bytes, offset).map_err(|error| failed(io::Error::other(error)))?;
        samples = crc32c::crc32c_append(samples, &bytes);
    }
    // Do not record the length of a parent that is itself a differencing disk, because a rebase or a merge
    // can grow its file without changing its content.
    let file_len = if disk.chain_depth() == 1 { parent.file_len } else { u64::MAX };
    Ok(Fingerprint { parent: parent.id, samples, file_len, content: None })
}

/// Takes the fingerprint of `parent`. Fails once `is_cancelled` returns true.
pub fn fingerprint(
    parent: &Backing,
    when: Checksum,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Fingerprint, OpenError> {
    let disk = &**parent.disk();
    let stamp = stamp(disk)?;
    let is_due = when == Checksum::Now || stamp.is_none();
    let checksum = is_due.then(|| checksum(disk, is_cancelled)).transpose()?;
    Ok(Fingerprint {
        content: Some(Content { stamp: stamp.unwrap_or_default(), checksum }),
        ..sample(parent, Uuid::nil())?
    })
}

/// Stores `fingerprint` in the closed child in `file`.
pub fn record_parent(file: &dyn BlockFile, fingerprint: Fingerprint) -> Result<(), OpenError> {
    set_fingerprint(file, Some(fingerprint))
}

/// Stores `fingerprint` in an open child. Does not sync, which could hide a writeback error from a flush.
fn store(layer: &Layer, link: &ParentLink, fingerprint: Fingerprint) -> Result<(), OpenError> {
    let mut stored = link.lock();
    if let Some(at) = link.fingerprint_at.filter(|_| !layer.is_closed()) {
        layer.file.write_all_at(&fingerprint.encode(), at).map_err(failed)?;
        *stored = Some(fingerprint);
    }
    Ok(())
}

/// Records the parent's checksum and current stamp in `disk`, if that is a writable VHD child. I/O may
/// continue meanwhile. Closing the disk cancels this.
pub fn complete_fingerprint(disk: &dyn Disk) -> Result<(), OpenError> {
    let Some(layer) = disk.vhd_layer().filter(|_| !disk.geometry().read_only) else { return Ok(()) };
    let Some(link) = layer.link.as_ref().filter(|link| link.fingerprint_at.is_some()) else {
        return Ok(());
    };
    let (old, parent) = (link.fingerprint(), &link.parent);
    let content = old.and_then(|old| old.content);
    let (stamp, is_cancelled) = (stamp(&**parent.disk())?.unwrap_or_default(), || layer.is_closed());
    match content {
        _ if parent.write_id == MERGING => Ok(()),
        Some(Content { stamp: known, checksum: Some(_) }) if known == stamp => Ok(()),
        Some(content) if !has_content(&**parent.disk(), content)? => Err(modified(parent)),
        Some(Content { checksum: Some(_), .. }) => {
            // The new stamp only saves reading the parent again.
            drop(store(&layer, link, fingerprint(parent, Checksum::Now, &is_cancelled)?));
            Ok(())
        }
        _ => store(&layer, link, fingerprint(parent, Checksum::Now, &is_cancelled)?),
    }
}

fn has_content(parent: &dyn Disk, content: Content) -> Result<bool, OpenError> {
    let stamp = stamp(parent)?;
    match content.checksum {
        Some(sum) if stamp == Some(content.stamp) => {
            keep_checksum(parent, sum);
            Ok(true)
        }
        Some(sum) => Ok(checksum(parent, &|| false)? == sum),
        // A library user's own storage has no times, which leaves the samples.
        None if stamp.is_none() => Ok(parent.storage().id.is_none()),
        None => Ok(stamp.is_some_and(|stamp| stamp.portable == content.stamp.portable)),
    }
}

/// Whether the times show that `parent` was last written before the child was created or rebased.
fn predates_link(
    (file, footer, Layout { header, .. }): Child<'_>,
    parent: &Backing,
) -> Result<bool, OpenError> {
    // Releases without write IDs did not keep a parent's modification time, and their chains must open.
    let Some(opened) = opened_at(parent.write_id) else { return Ok(true) };
    // A merge has checked the parent before it changed the file, and has passed on the child's own IDs.
    if (parent.id, parent.write_id) == ids(file)? {
        return Ok(true);
    }
    let linked = footer.created().max(header.parent_modified());
    let times =
        parent.modified.zip(file.version().map_err(failed)?).filter(|_| header.parent_ids().len() == 1);
    let Some((modified, child)) = times.filter(|_| opened <= linked) else { return Ok(opened <= linked) };
    let second = |time: Duration| seconds_since_2000(time.as_secs());
    // VHD times are whole seconds, so the files' times decide the order within the second of the link. That of
    // the child may be later only if the parent was already locked when that second began.
    let is_after = |time| modified <= time && (opened < linked || second(time) <= linked);
    let is_ordered = is_after(child.modified) || child.created.is_some_and(is_after);
    Ok(second(modified) < linked || second(modified) == linked && is_ordered)
}

/// A child's file, footer and layout.
type Child<'a> = (&'a dyn BlockFile, &'a Footer, &'a Layout);

fn refusal(detail: String) -> OpenError {
    OpenError::new(OpenErrorKind::ParentNeeded, Some(Format::Vhd), "parent", detail)
        .advise("restore it, or accept its present content with `image rebase --unsafe`")
}

fn modified(parent: &Backing) -> OpenError {
    let link = |layer: Arc<Layer>| layer.link.as_ref().map(ParentLink::fingerprint);
    // The checksum also covers ancestors that their own children cannot verify.
    let or_ancestor =
        if parent.disk().vhd_layer().and_then(link) == Some(None) { " or one of its parents" } else { "" };
    refusal(format!("{}{or_ancestor} has been modified since this child was created", parent.label))
}

/// Fails if `parent` has changed since `child` was linked to it.
pub(super) fn check(child: Child<'_>, parent: &Backing) -> Result<(), OpenError> {
    let by_time = |is_unchanged: bool| {
        is_unchanged.then_some(()).ok_or_else(|| {
            refusal(format!(
                "{} has been modified or copied, and this child has no checksum to verify it",
                parent.label
            ))
        })
    };
    let recorded = child.2.fingerprint.filter(|recorded| recorded.parent == parent.id);
    let Some(recorded) = recorded else {
        return by_time(predates_link(child, parent)?);
    };
    // Under the recorded stamp, the samples can still reveal a write whose time was reset.
    let stamp = stamp(&**parent.disk())?;
    let is_sampled =
        recorded.content.is_none_or(|content| content.checksum.is_none() || Some(content.stamp) == stamp);
    let matches = |write_id| sample(parent, write_id).map(|now| now.samples == recorded.samples);
    let has_samples = || {
        Ok::<_, OpenError>(recorded.content.is_some() && matches(Uuid::nil())? || matches(parent.write_id)?)
    };
    if is_sampled && (parent.file_len > recorded.file_len.saturating_add(SLACK) || !has_samples()?) {
        return Err(modified(parent));
    }
    let Some(content) = recorded.content else { return Ok(()) };
    match (has_content(&**parent.disk(), content)?, content.checksum) {
        (false, Some(_)) => Err(modified(parent)),
        (is_unchanged, _) => by_time(is_unchanged),
    }
}

/// Whether `parent` would pass [`check`] for the child in `file`.
pub fn accepts_parent(file: &dyn BlockFile, parent: &Backing) -> Result<bool, OpenError> {
    let found = find_footer(file)?;
    match check((file, &found.footer, &Layout::load(file, &found)?), parent) {
        Err(error) if error.kind() == OpenErrorKind::ParentNeeded => Ok(false),
        checked => checked.map(|()| true),
    }
}
