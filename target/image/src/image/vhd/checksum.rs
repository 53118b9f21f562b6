//! The [checksum](crate::image::checksum) of a VHD, which detects writes by programs that ignore the write ID.
//!
//! Checksums are cached under a [`Stamp`], so a file is read again only after it was modified or copied.

use std::hash::Hasher as _;
use std::io;

use twox_hash::XxHash64;
use uuid::Uuid;

use super::fingerprint::Stamp;
use super::layer::Layer;
use super::layout::find_footer;
use crate::image::checksum::{ReadParent, difference};
use crate::image::{Disk, Format, OpenError};

fn hash(bytes: &[u8], values: &[u64]) -> u64 {
    let mut hasher = XxHash64::with_seed(0);
    hasher.write(bytes);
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
    // Include the creation time, because the file system reuses inode numbers.
    let mut local = version.created.unwrap_or_default().as_nanos().to_be_bytes().to_vec();
    // The write ID changes even if two writers leave the same modification time.
    local.extend(layer.file.write_id().into_iter().flat_map(Uuid::into_bytes));
    Ok(Some(Stamp { portable, local: hash(&local, &[portable, version.inode, parent.local]) }))
}

/// The checksum of the layer's parent, as verified when the layer was opened.
fn recorded(layer: &Layer) -> Option<u64> {
    layer.link.as_ref()?.fingerprint()?.content?.checksum
}

/// Returns the checksum of `disk`. The caller must prevent concurrent writes. Fails once `is_cancelled`
/// returns true.
pub fn checksum(disk: &dyn Disk, is_cancelled: &dyn Fn() -> bool) -> Result<u64, OpenError> {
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
    let read_parent = parent.map(|parent| |bytes: &mut [u8], offset| parent.read(bytes, offset));
    let read_parent = read_parent.as_ref().map(|read| read as ReadParent<'_>);
    let sum = inherited.wrapping_add(difference(disk, read_parent, is_cancelled).map_err(failed)?);
    if let Some((layer, stamp)) = cache {
        if !layer.is_unmodified() {
            return Err(failed("another process has modified the file"));
        }
        layer.file.cache_checksum(stamp.local, sum);
    }
    Ok(sum)
}

/// Caches `sum`, which the caller knows to be the checksum of `disk`.
pub fn keep_checksum(disk: &dyn Disk, sum: u64) {
    if let (Some(layer), Ok(Some(stamp))) = (disk.vhd_layer(), stamp(disk))
        && layer.file.cached_checksum(stamp.local) != Some(sum)
    {
        layer.file.cache_checksum(stamp.local, sum);
    }
}
