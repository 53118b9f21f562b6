//! Verifies a parent VHDX whose last writer did not close it. Copies taken while it was written have the same
//! identity, so the child stores the parent's checksum as its second parent linkage.

use std::io;
use std::sync::Arc;

use twox_hash::XxHash64;
use uuid::Uuid;

use super::checksum::difference;
use super::provisional::provisional;
use super::{BlockFile, Disk, Format, OpenError, OpenErrorKind, vhdx};

/// The last bytes of a linkage whose first eight are a checksum.
const CHECKSUM: &[u8; 5] = b"lksum";

/// The linkage among a child's `ids` that holds a checksum.
pub fn recorded(ids: &[Uuid]) -> Option<Uuid> {
    ids.get(1).copied().filter(|id| id.as_bytes().ends_with(CHECKSUM))
}

/// The second linkage for a child of `disk`, which is stored in `file`; `None` if its identity suffices. Fails
/// once `is_cancelled` returns true.
pub fn linkage(
    format: Format,
    file: &Arc<dyn BlockFile>,
    disk: &dyn Disk,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Option<Uuid>, OpenError> {
    let is_needed = format == Format::Vhdx && vhdx::is_unclosed(file)?;
    is_needed.then(|| encode(file, disk, is_cancelled)).transpose()
}

fn encode(
    file: &Arc<dyn BlockFile>,
    disk: &dyn Disk,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Uuid, OpenError> {
    let sum = checksum(vhdx::identity(file)?, &**file, disk, is_cancelled);
    let sum = sum.map_err(|e| OpenError::io(Format::Vhdx, "checksum", e))?;
    Ok(provisional(Uuid::from_u64_pair(sum, 0), CHECKSUM))
}

fn checksum(
    id: Uuid,
    file: &dyn BlockFile,
    disk: &dyn Disk,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<u64> {
    let (version, len) = (file.version()?, file.len()?);
    let key = version.map(|version| {
        let created = version.created.unwrap_or_default().as_nanos();
        let values = [id.as_u128(), version.modified.as_nanos(), created, version.inode.into()];
        XxHash64::oneshot(len, values.map(u128::to_be_bytes).as_flattened())
    });
    if let Some(sum) = key.and_then(|key| file.cached_checksum(key)) {
        return Ok(sum);
    }
    let sum = difference(disk, None, is_cancelled).map_err(io::Error::other)?;
    if file.version()? != version {
        return Err(io::Error::other("another process has modified the file"));
    }
    key.into_iter().for_each(|key| file.cache_checksum(key, sum));
    Ok(sum)
}

/// Fails if a child's linkages `ids` hold a checksum other than that of `disk`, which is stored in `file`.
pub(super) fn verify(
    ids: &[Uuid],
    file: &Arc<dyn BlockFile>,
    disk: &dyn Disk,
    label: &str,
) -> Result<(), OpenError> {
    match recorded(ids) {
        Some(recorded) if encode(file, disk, &|| false)? != recorded => {
            let detail = format!("{label} has been modified since this child was created");
            Err(OpenError::new(OpenErrorKind::ParentNeeded, Some(Format::Vhdx), "parent", detail)
                .advise("restore it, or accept its present content with `image rebase --unsafe`"))
        }
        _ => Ok(()),
    }
}
