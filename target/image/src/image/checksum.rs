//! The checksum of a disk's whole content.
//!
//! It is the wrapping sum of the XXH64 hashes of the non-zero sectors, each seeded with its offset. So it does
//! not depend on how the chain stores the data, and that of a differencing disk follows from its parent's and
//! its own sectors. A CRC would not do: it is the same for all sectors that end with their own CRC.

use std::io;
use std::time::{Duration, Instant};

use lunkeep_common::compare::is_zero;
use twox_hash::XxHash64;

use super::{BlockStatus, Disk, DiskError};

/// Bytes read at a time.
const STEP: usize = 1 << 20;
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Fills a buffer from an offset in a disk's parent.
pub(super) type ReadParent<'a> = &'a dyn Fn(&mut [u8], u64) -> Result<(), DiskError>;

/// The checksum of `disk` minus that of `parent`.
pub(super) fn difference(
    disk: &dyn Disk,
    parent: Option<ReadParent<'_>>,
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
                tracing::info!(percent = offset * 100 / size, "computing the checksum of a parent image");
                logged = Instant::now();
            }
            let bytes = &mut buffer[..usize::try_from(end - offset).unwrap_or(STEP).min(STEP)];
            disk.read_at(bytes, offset)?;
            sum = sum.wrapping_add(sum_sectors(bytes, offset));
            if let Some(parent) = parent {
                parent(bytes, offset)?;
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
