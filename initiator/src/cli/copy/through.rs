//! Copies through this host: data extents are read and written, and holes are zeroed.

use std::fs::File;
use std::sync::Arc;

use bytes::Bytes;
use lunkeep_common::compare::is_zero;
use rustix::fs::{Advice, fadvise};
use tokio::task::{JoinSet, spawn_blocking};

use crate::block::{BlockDevice, Extent, ExtentKind, Io, IoError};
use crate::limits::{CHUNK_LEN, PIPELINE_DEPTH};

/// The source and destination devices.
#[derive(Clone)]
pub(super) struct Ends {
    pub(super) source: Arc<dyn BlockDevice>,
    pub(super) destination: Arc<dyn BlockDevice>,
    /// Unwritten parts of the destination are known to read as zero.
    pub(super) zeroed: bool,
    /// The destination, if it is a file.
    pub(super) file: Option<Arc<File>>,
}

/// Why a copy or its verification failed.
#[derive(Debug)]
pub(super) enum CopyError {
    Source(IoError),
    Destination(IoError),
    /// Verification found a difference at this source offset.
    Differs(u64),
    /// A worker task panicked or was cancelled.
    Task(String),
}

/// Byte counts of a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ByteCounts {
    /// Bytes written as data.
    pub(super) data: u64,
    /// Bytes zeroed, or skipped because they were already zero.
    pub(super) zeroes: u64,
}

/// A byte range of the source and its offset in the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) len: u64,
}

/// Copies `part`, which the caller must then flush. Calls `done` with the length of each completed piece.
pub(super) async fn copy(
    ends: &Ends,
    part: Part,
    mut done: impl FnMut(u64),
) -> Result<ByteCounts, CopyError> {
    let mut counts = ByteCounts::default();
    let mut count = |moved: ByteCounts| {
        done(moved.data + moved.zeroes);
        counts.add(moved);
    };
    let mut pipeline = Pipeline::new();
    let (mut at, mut unflushed) = (0, 0);
    while at < part.len {
        for extent in extents(ends, part.from + at, part.len - at).await? {
            let mut left = extent.len.min(part.len - at);
            while left > 0 {
                if unflushed >= FLUSH_INTERVAL {
                    pipeline.push(flush(ends.clone()), &mut count).await?;
                    unflushed = 0;
                }
                // Zeroing transfers no data, so it can use larger requests.
                let is_data = extent.kind == ExtentKind::Data;
                let len = left.min(if is_data { CHUNK_LEN.into() } else { ZEROES_LEN });
                let piece = Part { from: part.from + at, to: part.to + at, len };
                pipeline.push(copy_piece(ends.clone(), piece, extent.kind), &mut count).await?;
                (at, left) = (at + len, left - len);
                unflushed += if is_data { len } else { 0 };
            }
        }
    }
    pipeline.finish(&mut count).await?;
    Ok(counts)
}

async fn flush(ends: Ends) -> Result<ByteCounts, CopyError> {
    ends.destination.submit(Io::Flush).await.map_err(CopyError::Destination)?;
    if let Some(file) = ends.file {
        // The next writes can then reuse these pages, instead of taking others from the cache.
        drop(spawn_blocking(move || fadvise(file, 0, None, Advice::DontNeed)).await);
    }
    Ok(ByteCounts::default())
}

/// Reads `part` back from both devices and compares it.
pub(super) async fn verify(ends: &Ends, part: Part, mut done: impl FnMut(u64)) -> Result<(), CopyError> {
    let mut pipeline = Pipeline::new();
    let mut at = 0;
    while at < part.len {
        let len = u64::from(CHUNK_LEN).min(part.len - at);
        let piece = Part { from: part.from + at, to: part.to + at, len };
        pipeline.push(verify_piece(ends.clone(), piece), &mut |read: ByteCounts| done(read.data)).await?;
        at += len;
    }
    pipeline.finish(&mut |read| done(read.data)).await
}

/// Bytes of data after which a flush runs beside the next writes, so that the destination's storage works
/// during the transfer.
const FLUSH_INTERVAL: u64 = 16 << 20;

/// Bytes per zeroing request.
const ZEROES_LEN: u64 = 64 << 20;

/// The source's extents starting at byte `from`, aligned to the block sizes of source and destination.
async fn extents(ends: &Ends, from: u64, len: u64) -> Result<Vec<Extent>, CopyError> {
    let all_data = || vec![Extent { len, kind: ExtentKind::Data }];
    let Some(answer) = ends.source.extents(from..from + len) else { return Ok(all_data()) };
    let reported = answer.await.map_err(CopyError::Source)?;
    let block = u64::from(ends.destination.geometry().block_len.max(ends.source.geometry().block_len));
    Ok(align(&reported, len, block))
}

/// Aligns extents to `block` and clips them to `len`. A block that contains any data counts as data.
fn align(reported: &[Extent], len: u64, block: u64) -> Vec<Extent> {
    let mut found: Vec<Extent> = Vec::new();
    let (mut at, mut reported_end) = (0, 0);
    for extent in reported {
        reported_end = (reported_end + extent.len).min(len);
        let end = if extent.kind == ExtentKind::Data {
            reported_end.next_multiple_of(block).min(len)
        } else {
            reported_end - reported_end % block
        };
        if end > at {
            match found.last_mut() {
                Some(last) if last.kind == extent.kind => last.len += end - at,
                _ => found.push(Extent { len: end - at, kind: extent.kind }),
            }
            at = end;
        }
        // A hole that ends mid-block leaves a partial block, which is treated as data.
        if reported_end > at {
            let end = reported_end.next_multiple_of(block).min(len);
            found.push(Extent { len: end - at, kind: ExtentKind::Data });
            at = end;
        }
    }
    if found.is_empty() {
        found.push(Extent { len: block.min(len), kind: ExtentKind::Data });
    }
    found
}

/// Copies or zeroes one piece.
async fn copy_piece(ends: Ends, piece: Part, kind: ExtentKind) -> Result<ByteCounts, CopyError> {
    let Part { from: offset, len, to } = piece;
    let data = match kind {
        ExtentKind::Data => ends.source.submit(Io::Read { offset, len }).await.map_err(CopyError::Source)?,
        ExtentKind::Hole | ExtentKind::Zero => Bytes::new(),
    };
    if is_zero(&data) {
        if !ends.zeroed {
            let may_unmap = kind != ExtentKind::Zero;
            let zeroes = Io::WriteZeroes { offset: to, len, may_unmap, force_unit_access: false };
            ends.destination.submit(zeroes).await.map_err(CopyError::Destination)?;
        }
        return Ok(ByteCounts { data: 0, zeroes: len });
    }
    let write = Io::Write { offset: to, data, force_unit_access: false };
    ends.destination.submit(write).await.map_err(CopyError::Destination)?;
    Ok(ByteCounts { data: len, zeroes: 0 })
}

async fn verify_piece(ends: Ends, piece: Part) -> Result<ByteCounts, CopyError> {
    let Part { from, to, len } = piece;
    let (source, destination) = tokio::join!(
        ends.source.submit(Io::Read { offset: from, len }),
        ends.destination.submit(Io::Read { offset: to, len }),
    );
    let (source, destination) =
        (source.map_err(CopyError::Source)?, destination.map_err(CopyError::Destination)?);
    if source == destination {
        return Ok(ByteCounts { data: len, zeroes: 0 });
    }
    let first = source.iter().zip(&destination).position(|(a, b)| a != b).unwrap_or(0);
    Err(CopyError::Differs(from + first as u64))
}

impl ByteCounts {
    pub(super) fn add(&mut self, more: Self) {
        self.data += more.data;
        self.zeroes += more.zeroes;
    }
}

/// The requests in flight, at most [`PIPELINE_DEPTH`].
struct Pipeline(JoinSet<Result<ByteCounts, CopyError>>);

impl Pipeline {
    fn new() -> Self {
        Self(JoinSet::new())
    }

    async fn push(
        &mut self,
        piece: impl Future<Output = Result<ByteCounts, CopyError>> + Send + 'static,
        done: &mut impl FnMut(ByteCounts),
    ) -> Result<(), CopyError> {
        if self.0.len() >= PIPELINE_DEPTH {
            self.next(done).await?;
        }
        self.0.spawn(piece);
        Ok(())
    }

    /// Waits for one request. Returns `false` if there is none.
    async fn next(&mut self, done: &mut impl FnMut(ByteCounts)) -> Result<bool, CopyError> {
        let Some(joined) = self.0.join_next().await else { return Ok(false) };
        done(joined.map_err(|error| CopyError::Task(error.to_string()))??);
        Ok(true)
    }

    async fn finish(mut self, done: &mut impl FnMut(ByteCounts)) -> Result<(), CopyError> {
        while self.next(done).await? {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::testing::MemoryDevice;

    fn ends(source: &MemoryDevice, destination: &MemoryDevice) -> Ends {
        Ends {
            source: Arc::new(source.clone()),
            destination: Arc::new(destination.clone()),
            zeroed: false,
            file: None,
        }
    }

    async fn write(device: &MemoryDevice, offset: u64, data: Vec<u8>) {
        device.submit(Io::Write { offset, data: data.into(), force_unit_access: false }).await.unwrap();
    }

    #[tokio::test]
    async fn data_is_copied_and_holes_are_zeroed_at_destination() {
        let (source, destination) = (MemoryDevice::new(512, 8192), MemoryDevice::new(4096, 2048));
        write(&source, 4096 + 512, vec![1; 1024]).await;
        write(&source, 1 << 20, (0..2 << 20).map(|at: u32| u8::try_from(at % 250).unwrap()).collect()).await;
        write(&destination, 0, vec![0xee; 8 << 20]).await;
        let mut copied = 0;
        let part = Part { from: 4096, to: 1 << 20, len: 4 << 20 >> 1 };
        let counts = copy(&ends(&source, &destination), part, |bytes| copied += bytes).await.unwrap();
        assert_eq!((copied, counts.data + counts.zeroes), (part.len, part.len));
        assert!(counts.zeroes >= 1_000_000, "{counts:?}");
        let (from, to) = (source.content(), destination.content());
        let len = usize::try_from(part.len).unwrap();
        assert!(from[4096..4096 + len] == to[1 << 20..(1 << 20) + len]);
        assert!(to[..1 << 20].iter().chain(&to[(1 << 20) + len..]).all(|byte| *byte == 0xee));
        verify(&ends(&source, &destination), part, |_| ()).await.unwrap();
        write(&destination, 2 << 20, vec![0xee; 4096]).await;
        let differs = verify(&ends(&source, &destination), part, |_| ()).await;
        assert!(matches!(differs, Err(CopyError::Differs(at)) if at == (1 << 20) + 4096), "{differs:?}");
    }

    #[tokio::test]
    async fn zeroes_are_not_written_to_an_already_zeroed_destination() {
        let (source, destination) =
            (MemoryDevice::new(512, 8192).without_extents(), MemoryDevice::new(512, 8192));
        write(&source, 1 << 20, vec![5; 512]).await;
        let zeroed = Ends { zeroed: true, ..ends(&source, &destination) };
        let part = Part { from: 0, to: 0, len: 4 << 20 };
        let counts = copy(&zeroed, part, |_| ()).await.unwrap();
        assert_eq!(counts, ByteCounts { data: 1 << 20, zeroes: 3 << 20 });
        assert_eq!(destination.log().len(), 1, "{:?}", destination.log());
        assert!(source.content() == destination.content());
    }

    #[tokio::test]
    async fn error_shows_whether_source_or_destination_failed() {
        use crate::block::{Cause, Outcome};
        let (source, destination) = (MemoryDevice::new(512, 64), MemoryDevice::new(512, 64));
        let part = Part { from: 0, to: 0, len: 512 };
        write(&source, 0, vec![1; 512]).await;
        source.fail(Outcome::NotDone, Cause::Closed);
        assert!(matches!(copy(&ends(&source, &destination), part, |_| ()).await, Err(CopyError::Source(_))));
        destination.fail(Outcome::Unknown, Cause::Closed);
        assert!(matches!(
            copy(&ends(&source, &destination), part, |_| ()).await,
            Err(CopyError::Destination(_))
        ));
    }

    #[test]
    fn block_with_data_and_hole_counts_as_data() {
        use ExtentKind::{Data, Hole};
        let of = |reported: &[(u64, ExtentKind)], len| {
            let reported: Vec<_> = reported.iter().map(|&(len, kind)| Extent { len, kind }).collect();
            align(&reported, len, 8).iter().map(|extent| (extent.len, extent.kind)).collect::<Vec<_>>()
        };
        assert_eq!(of(&[(16, Hole), (8, Data)], 64), [(16, Hole), (8, Data)]);
        assert_eq!(of(&[(12, Hole), (8, Data), (20, Hole)], 40), [(8, Hole), (16, Data), (16, Hole)]);
        assert_eq!(of(&[(3, Data), (2, Hole), (3, Data)], 8), [(8, Data)]);
        assert_eq!(of(&[(2, Hole), (2, Data), (100, Hole)], 32), [(8, Data), (24, Hole)]);
        assert_eq!(of(&[], 32), [(8, Data)]);
        // For any input, the result is non-empty, aligned and within the requested length.
        let mut state = 1_u64;
        for _ in 0..1000 {
            let mut reported = Vec::new();
            for _ in 0..5 {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                reported.push((state >> 60, if state >> 59 & 1 == 0 { Data } else { Hole }));
            }
            let found = of(&reported, 40);
            let total: u64 = found.iter().map(|(len, _)| len).sum();
            assert!(
                total > 0 && total <= 40 && found.iter().all(|(len, _)| len % 8 == 0 && *len > 0),
                "{reported:?}"
            );
        }
    }
}
