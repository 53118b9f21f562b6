//! The checksum of a disk's whole content, which detects writes by programs that ignore the write ID.
//!
//! It is the wrapping sum of the XXH64 hashes of the non-zero sectors, each seeded with its offset. So it does
//! not depend on how the chain stores the data, and that of a differencing disk follows from its parent's and
//! its own sectors. A CRC would not do: it is the same for all sectors that end with their own CRC.
//!
//! Checksums are cached under a [`Stamp`], so a file is read again only after it was modified or copied.

use std::hash::Hasher as _;
use std::io;
use std::time::{Duration, Instant};

use lunkeep_common::compare::is_zero;
use twox_hash::XxHash64;

use super::fingerprint::Stamp;
use super::layer::Layer;
use super::layout::find_footer;
use crate::image::chain::Backing;
use crate::image::{BlockStatus, Disk, DiskError, Format, OpenError};

/// Bytes read at a time.
const STEP: usize = 1 << 20;
const LOG_INTERVAL: Duration = Duration::from_secs(5);

fn hash(footer: &[u8], values: &[u64]) -> u64 {
    let mut hasher = XxHash64::with_seed(0);
    hasher.write(footer);
    values.iter().for_each(|value| hasher.write(&value.to_be_bytes()));
    hasher.finish()
}

fn failed(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> OpenError {
    OpenError::io(Format::Vhd, "checksum", io::Error::other(error))
}

/// Returns `None` if the storage keeps no modification times.
pub(super) fn stamp(disk: &dyn Disk) -> Result<Option<Stamp>, OpenError> {
    let Some(layer) = disk.vhd_layer() else { return Ok(None) };
    let parent = match (&layer.link, recorded(&layer)) {
        (None, _) => Some(Stamp::default()),
        (_, Some(sum)) => Some(Stamp { portable: sum, local: sum }),
        (Some(link), None) => stamp(&**link.parent.disk())?,
    };
    let Some((parent, version)) = parent.zip(layer.version) else { return Ok(None) };
    let (found, time) = (find_footer(&*layer.file)?, version.modified);
    let values = [found.len, time.as_secs(), time.subsec_nanos().into(), parent.portable];
    let portable = hash(found.footer.bytes(), &values);
    Ok(Some(Stamp { portable, local: hash(&[], &[portable, version.inode, parent.local]) }))
}

/// The checksum of the layer's parent, as verified when the layer was opened.
fn recorded(layer: &Layer) -> Option<u64> {
    layer.link.as_ref()?.fingerprint()?.content?.checksum
}

/// Returns the checksum of `disk`. The caller must prevent concurrent writes. Fails once `is_cancelled`
/// returns true.
pub(crate) fn checksum(disk: &dyn Disk, is_cancelled: &dyn Fn() -> bool) -> Result<u64, OpenError> {
    let (layer, stamp) = (disk.vhd_layer(), stamp(disk)?);
    let cache = layer.as_ref().zip(stamp);
    if let Some(sum) = cache.and_then(|(layer, stamp)| layer.file.cached_checksum(stamp.local)) {
        return Ok(sum);
    }
    let parent = layer.as_ref().and_then(|layer| layer.link.as_ref()).map(|link| &link.parent);
    let inherited = match (layer.as_deref().and_then(recorded), parent) {
        (Some(sum), _) => sum,
        (None, Some(parent)) => checksum(&**parent.disk(), is_cancelled)?,
        (None, None) => 0,
    };
    let sum = inherited.wrapping_add(difference(disk, parent, is_cancelled).map_err(failed)?);
    if let Some((layer, stamp)) = cache {
        if !layer.is_unmodified() {
            return Err(failed("another process has modified the file"));
        }
        layer.file.cache_checksum(stamp.local, sum);
    }
    Ok(sum)
}

/// The checksum of the ancestor at `index` in the chain of `disk`, where 0 is its parent.
pub(crate) fn ancestor_checksum(disk: &dyn Disk, index: usize) -> Result<Option<u64>, OpenError> {
    let layer = disk.vhd_layer();
    let Some(link) = layer.as_ref().and_then(|layer| layer.link.as_ref()) else { return Ok(None) };
    match (index, layer.as_deref().and_then(recorded)) {
        (0, None) => checksum(&**link.parent.disk(), &|| false).map(Some),
        (0, sum) => Ok(sum),
        _ => ancestor_checksum(&**link.parent.disk(), index - 1),
    }
}

/// Caches `sum`, which the caller knows to be the checksum of `disk`.
pub(crate) fn keep_checksum(disk: &dyn Disk, sum: u64) {
    if let (Some(layer), Ok(Some(stamp))) = (disk.vhd_layer(), stamp(disk))
        && layer.file.cached_checksum(stamp.local) != Some(sum)
    {
        layer.file.cache_checksum(stamp.local, sum);
    }
}

/// The checksum of `disk` minus that of `parent`.
fn difference(
    disk: &dyn Disk,
    parent: Option<&Backing>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<u64, DiskError> {
    let (size, mut buffer) = (disk.geometry().size, vec![0; STEP]);
    let (mut at, mut sum, mut logged) = (0, 0u64, Instant::now());
    while at < size {
        let (differs, len) = match parent {
            Some(_) => disk.holds(at, size - at)?,
            None => {
                disk.block_status(at, size - at).map(|(status, len)| (status == BlockStatus::Mapped, len))?
            }
        };
        let end = at + len;
        for offset in (at..end).step_by(STEP).take_while(|_| differs) {
            if is_cancelled() {
                return Err(DiskError::Read(io::ErrorKind::Interrupted.into()));
            }
            if logged.elapsed() >= LOG_INTERVAL {
                tracing::info!(percent = offset * 100 / size, "computing the checksum of a parent VHD");
                logged = Instant::now();
            }
            let bytes = &mut buffer[..usize::try_from(end - offset).unwrap_or(STEP).min(STEP)];
            disk.read_at(bytes, offset)?;
            sum = sum.wrapping_add(sum_sectors(bytes, offset));
            if let Some(parent) = parent {
                parent.read(bytes, offset)?;
                sum = sum.wrapping_sub(sum_sectors(bytes, offset));
            }
        }
        at = end;
    }
    Ok(sum)
}

fn sum_sectors(bytes: &[u8], offset: u64) -> u64 {
    if is_zero(bytes) {
        return 0;
    }
    let sectors = bytes.chunks(512).zip((offset..).step_by(512)).filter(|(sector, _)| !is_zero(sector));
    sectors.map(|(sector, at)| XxHash64::oneshot(at, sector)).fold(0, u64::wrapping_add)
}
