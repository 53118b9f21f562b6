//! `copy`: copies between LUNs and files.
//!
//! Between LUNs of one target, the copy is offloaded with EXTENDED COPY if possible. Otherwise the data
//! passes through this host.

mod checkpoint;
mod destination;
mod offload;
mod source;
mod through;

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, ValueEnum};
use lunkeep_common::scsi::Lun;
use serde_json::json;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::TryRecvError;

use super::connection::ConnectionArguments;
use super::device::ContentWatch;
use super::device::{self, Opened, PathArguments};
use super::failure::{Exit, Failure};
use super::url::{self, Url};
use super::{argument, output, size};
use crate::block::io::is_restart;
use crate::block::{BlockDevice, Cause, Event, Io, IoError};
use crate::cli::argument::RedactingParser;
use crate::limits::{CHUNK_LEN, PIPELINE_DEPTH};
use checkpoint::Checkpoint;
use destination::DestinationFile;
use offload::{Offload, OffloadError};
use source::SourceFile;
use through::{ByteCounts, CopyError, Ends, Part};

/// Bytes copied between two checkpoints. The destination is flushed before each.
const CHECKPOINT_INTERVAL: u64 = 64 << 20;

/// Bytes after which a copy through this host waits for a flush, if it has no checkpoints.
const BATCH_LEN: u64 = 1 << 30;

/// Number of device restarts that a copy tolerates.
const RESTARTS_MAX: u32 = 16;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Source: iscsi://[user[%password]@]host[:port]/target/lun, or a file.
    #[arg(value_name = "SOURCE", value_parser = RedactingParser(location))]
    source: Location,
    /// Destination: a URL, or a file. An existing file is replaced once the copy is complete.
    #[arg(value_name = "DESTINATION", value_parser = RedactingParser(location), required_unless_present = "to", conflicts_with = "to")]
    destination: Option<Location>,
    /// Copy to this LUN of the source's target instead of DESTINATION.
    #[arg(long, value_name = "LUN", value_parser = argument::lun)]
    to: Option<Lun>,
    /// First byte to copy, a multiple of both block sizes; K, M, G and T are powers of 1024.
    #[arg(long, default_value = "0", value_name = "BYTES", value_parser = size::parse)]
    offset: u64,
    /// Bytes to copy [default: up to the end of the source].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    length: Option<u64>,
    /// Offset in the destination [default: same as --offset; 0 for a file]. If given, a destination file
    /// is changed in place, and keeps its data outside the copied range.
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    to_offset: Option<u64>,
    /// Let the target copy the data itself (EXTENDED COPY). Both LUNs must be on the same target.
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    offload: When,
    /// Record progress in this file, and resume from it if it exists. It is deleted when the copy is
    /// complete. Until then, a destination file is named DESTINATION.lunkeep-partial.
    #[arg(long, value_name = "FILE")]
    resume: Option<PathBuf>,
    /// With --resume, do not compare the part that was already copied to or from a LUN. Safe only if
    /// nothing has written to that LUN in between.
    #[arg(long, requires = "resume")]
    assume_unchanged: bool,
    /// Read back source and destination after the copy and compare them.
    #[arg(long)]
    verify: bool,
    /// Additional path to the destination LUN, like --path for the source; may be repeated.
    #[arg(long, value_name = "URL", value_parser = RedactingParser(url::parse))]
    to_path: Vec<Url>,
    #[command(flatten)]
    paths: PathArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

impl Arguments {
    async fn open(&self, url: &Url, more: &[Url]) -> Result<Opened, Failure> {
        device::open(url, more, &self.connection, &self.paths).await
    }

    /// Opens the destination LUN. It shares the source's session if the URLs differ only in the LUN and there
    /// are no other paths.
    async fn open_destination(&self, url: &Url, source: &Endpoint) -> Result<Opened, Failure> {
        let one_path = self.paths.paths.is_empty() && self.to_path.is_empty();
        match (&self.source, source) {
            (Location::Lun(from), Endpoint::Lun(opened)) if one_path && from.differs_in_lun(url) => {
                opened.beside(url.lun).await
            }
            _ => self.open(url, &self.to_path).await,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum When {
    Auto,
    Always,
    Never,
}

/// A source or destination, as given on the command line.
#[derive(Clone, Debug)]
enum Location {
    Lun(Url),
    File(PathBuf),
}

/// Parses a URL or a file name. Text that looks like a malformed URL is rejected.
fn location(text: &str) -> Result<Location, Box<dyn std::error::Error>> {
    if text.starts_with("iscsi://") {
        return Ok(Location::Lun(url::parse(text)?));
    }
    if text.is_empty() || ["iscsi:", "iser://"].iter().any(|scheme| text.starts_with(scheme)) {
        return Err("not a file or an iscsi:// URL".into());
    }
    if text == "-" {
        return Err("copy does not support standard input or output; use `read` or `write`".into());
    }
    Ok(Location::File(text.into()))
}

/// An opened source or destination.
enum Endpoint {
    Lun(Opened),
    File(Arc<dyn BlockDevice>),
}

impl Endpoint {
    fn device(&self) -> &Arc<dyn BlockDevice> {
        match self {
            Self::Lun(opened) => &opened.device,
            Self::File(device) => device,
        }
    }

    async fn close(self) {
        match self {
            Self::Lun(opened) => opened.close().await,
            Self::File(_) => {}
        }
    }
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    // glibc would return the buffers of a copy to the kernel and fault them in again. Once it has freed a larger
    // block, it keeps twice that much (mallopt(3), M_MMAP_THRESHOLD).
    drop(std::hint::black_box(Vec::<u8>::with_capacity(2 * PIPELINE_DEPTH * CHUNK_LEN as usize)));
    let destination = destination(arguments)?;
    let (source, source_file) = match &arguments.source {
        Location::Lun(url) => (Endpoint::Lun(arguments.open(url, &arguments.paths.paths).await?), None),
        Location::File(path) => {
            let file = SourceFile::open(path)?;
            (Endpoint::File(file.device()?), Some(file))
        }
    };
    let length = length(arguments, source.device())?;
    let to = match destination {
        Location::Lun(_) => arguments.to_offset.unwrap_or(arguments.offset),
        Location::File(_) => arguments.to_offset.unwrap_or(0),
    };
    let part = Part { from: arguments.offset, to, len: length };
    let (destination, mut file) = match &destination {
        Location::Lun(url) => (Endpoint::Lun(arguments.open_destination(url, &source).await?), None),
        Location::File(path) => {
            let file = destination_file(path, part, arguments)?;
            (Endpoint::File(file.device()?), Some(file))
        }
    };
    let zeroed = file.as_ref().is_some_and(DestinationFile::begins_empty);
    let ends = Ends {
        source: source.device().clone(),
        destination: destination.device().clone(),
        zeroed,
        file: file.as_ref().and_then(DestinationFile::descriptor),
    };
    let (checkpoint, offload) = prepare(arguments, &ends, part, (&source, &destination)).await?;
    file.as_mut().map_or(Ok(()), DestinationFile::begin)?;
    let mut copy = Copy { ends, part, offload, checkpoint, counts: ByteCounts::default() };
    let resumed = copy.checkpoint.as_ref().map_or(0, Checkpoint::flushed);
    // The checkpoint shows whether a source file has changed, but nothing shows that for a LUN.
    let trusted =
        if source_file.is_some() && file.is_some() || arguments.assume_unchanged { resumed } else { 0 };
    if resumed > 0 {
        let compared = if trusted == 0 { ", after comparing the part before it" } else { "" };
        output::note(format_args!("resuming at byte {resumed}{compared}"));
    }
    let mut contents = [&source, &destination].map(|end| ContentWatch::of(&**end.device()));
    let copied = copy.run(arguments.offload, arguments.verify, trusted).await;
    let checked = copy.check(source_file.as_ref());
    let offloaded = copied.map_err(Failure::or_repeat).map_err(|failure| match &file {
        Some(file) => file.explain(failure),
        None => failure,
    })?;
    checked?;
    contents.iter_mut().try_for_each(ContentWatch::check)?;
    file.as_mut().map_or(Ok(()), DestinationFile::commit)?;
    copy.delete_checkpoint()?;
    let counts = copy.counts;
    drop(copy);
    source.close().await;
    destination.close().await;
    if arguments.connection.json {
        output::json(&json!({
            "offset": part.from,
            "length": part.len,
            "to": arguments.to.and_then(Lun::number),
            "to_offset": part.to,
            "offloaded": offloaded,
            "resumed_at": resumed,
            "data_bytes": counts.data,
            "zero_bytes": counts.zeroes,
            "verified": arguments.verify,
        }));
    }
    Ok(())
}

/// Resolves the destination from DESTINATION or `--to`.
fn destination(arguments: &Arguments) -> Result<Location, Failure> {
    if let Some(destination) = &arguments.destination {
        return Ok(destination.clone());
    }
    match (&arguments.source, arguments.to) {
        (Location::Lun(url), Some(lun)) => Ok(Location::Lun(Url { lun, ..url.clone() })),
        _ => Err(Failure::usage("--to names a LUN of the source's target, but the source is a file")),
    }
}

fn length(arguments: &Arguments, source: &Arc<dyn BlockDevice>) -> Result<u64, Failure> {
    let size = source.geometry().size;
    let length = arguments.length.unwrap_or_else(|| size.saturating_sub(arguments.offset));
    match arguments.offset.checked_add(length) {
        Some(end) if end <= size => Ok(length),
        _ => Err(Failure::usage(format!(
            "the range extends beyond the end of the source, which has {size} bytes"
        ))),
    }
}

/// Validates the copy, loads its checkpoint and prepares EXTENDED COPY if applicable. Modifies nothing.
async fn prepare(
    arguments: &Arguments,
    ends: &Ends,
    part: Part,
    (source, destination): (&Endpoint, &Endpoint),
) -> Result<(Option<Checkpoint>, Option<Offload>), Failure> {
    let geometries = (ends.source.geometry(), ends.destination.geometry());
    let checkpoint = arguments.resume.as_deref();
    let checkpoint =
        checkpoint.map(|path| Checkpoint::open(path, &geometries.0, &geometries.1, part)).transpose()?;
    check(ends, part)?;
    Ok((checkpoint, prepare_offload(arguments, source, destination).await?))
}

/// Checks that the range is block-aligned, fits the destination and does not overlap itself.
fn check(ends: &Ends, part: Part) -> Result<(), Failure> {
    let (source, destination) = (ends.source.geometry(), ends.destination.geometry());
    let block = u64::from(source.block_len.max(destination.block_len));
    if [part.from, part.to, part.len].iter().any(|bytes| !bytes.is_multiple_of(block)) {
        return Err(Failure::usage(format!(
            "cannot copy {} bytes from offset {} to offset {}: all must be multiples of {block}, the block size; pad \
             the file, or correct --offset, --length and --to-offset",
            part.len, part.from, part.to
        )));
    }
    if part.to.checked_add(part.len).is_none_or(|end| end > destination.size) {
        return Err(Failure::usage(format!(
            "the range extends beyond the end of the destination, which has {} bytes",
            destination.size
        )));
    }
    let overlaps = part.from < part.to + part.len && part.to < part.from + part.len;
    if source.identity == destination.identity && overlaps {
        return Err(Failure::usage("source and destination are the same, and the ranges overlap"));
    }
    if destination.read_only {
        return Err(Failure { exit: Exit::Device, message: "the destination is write-protected".into() });
    }
    Ok(())
}

/// Identifies a file by device and inode, which do not change when it is written.
fn identity(path: &Path, file: &File) -> Result<(String, std::fs::Metadata), Failure> {
    let metadata = file.metadata().map_err(|error| Failure::at(path, error))?;
    if !metadata.is_file() {
        return Err(Failure::at(path, "not a regular file"));
    }
    Ok((format!("file.{:x}.{:x}", metadata.dev(), metadata.ino()), metadata))
}

/// Opens the destination file without modifying it.
fn destination_file(path: &Path, part: Part, arguments: &Arguments) -> Result<DestinationFile, Failure> {
    let end = part.to.checked_add(part.len).ok_or_else(|| Failure::usage("--to-offset is too large"))?;
    if let Location::File(source) = &arguments.source
        && let (Ok(a), Ok(b)) = (std::fs::metadata(source), std::fs::metadata(path))
        && (a.dev(), a.ino()) == (b.dev(), b.ino())
    {
        return Err(Failure::usage("source and destination are the same file"));
    }
    DestinationFile::open(path, end, arguments.to_offset.is_some(), arguments.resume.as_deref())
}

/// Prepares an offloaded copy, if it is wanted and possible.
async fn prepare_offload(
    arguments: &Arguments,
    source: &Endpoint,
    destination: &Endpoint,
) -> Result<Option<Offload>, Failure> {
    let always = arguments.offload == When::Always;
    let (from, to) = match (source, destination) {
        _ if arguments.offload == When::Never => return Ok(None),
        (Endpoint::Lun(from), Endpoint::Lun(to)) if from.target() == to.target() => (from, to),
        _ if always => return Err(Failure::usage("--offload always needs two LUNs of one target")),
        _ => return Ok(None),
    };
    let block_len = |opened: &Opened| opened.device.geometry().block_len;
    let prepared = Offload::prepare((from.lun()?, block_len(from)), (to.lun()?, block_len(to))).await;
    match prepared {
        Ok(offload) => Ok(Some(offload)),
        Err(OffloadError::Unsupported(_)) if !always => Ok(None),
        Err(OffloadError::Unsupported(failure) | OffloadError::Failed(failure)) => Err(failure),
    }
}

struct Copy {
    ends: Ends,
    part: Part,
    /// The EXTENDED COPY state. `None` if offloading is disabled or not possible.
    offload: Option<Offload>,
    checkpoint: Option<Checkpoint>,
    counts: ByteCounts,
}

impl Copy {
    /// Copies and optionally verifies. Returns whether the copy was offloaded.
    async fn run(&mut self, when: When, verify: bool, trusted: u64) -> Result<bool, Failure> {
        let offloaded = self.transfer(when, trusted).await?;
        if verify {
            self.verify().await?;
        }
        Ok(offloaded)
    }

    /// Copies and flushes everything after the first `trusted` bytes, except for batches before the checkpoint
    /// that still equal the source. Returns whether the copy was offloaded.
    async fn transfer(&mut self, when: When, trusted: u64) -> Result<bool, Failure> {
        let bar = output::progress(Some(self.part.len));
        let flushed = self.checkpoint.as_ref().map_or(0, Checkpoint::flushed);
        let mut at = trusted;
        let (mut events, mut restarts) = (self.ends.destination.events(), 0);
        while at < self.part.len {
            bar.set_position(at);
            let is_repeatable = self.checkpoint.is_some() || self.offload.is_some();
            let len = if is_repeatable { CHECKPOINT_INTERVAL } else { BATCH_LEN }.min(self.part.len - at);
            let batch = Part { from: self.part.from + at, to: self.part.to + at, len };
            if at + len <= flushed {
                match through::verify(&self.ends, batch, |bytes| bar.inc(bytes)).await {
                    Ok(()) => {
                        at += len;
                        continue;
                    }
                    Err(CopyError::Differs(_)) => bar.set_position(at),
                    Err(error) => return Err(failed(error)),
                }
            }
            self.copy_part(batch, when, |bytes| bar.inc(bytes))
                .await
                .map_err(|failure| failure.while_doing(format_args!("copying from offset {}", batch.from)))?;
            self.ends.destination.submit(Io::Flush).await.map_err(CopyError::Destination).map_err(failed)?;
            // After an offloaded copy, check explicitly for a device restart. A flush reports only the loss
            // of writes that this session sent, not of data that EXTENDED COPY wrote.
            if self.offload.is_some() && has_restarted(&mut events) {
                restarts += 1;
                if restarts > RESTARTS_MAX {
                    let message = format!(
                        "the device restarted {restarts} times; bytes from offset {} may not have been copied",
                        batch.from
                    );
                    return Err(Failure { exit: Exit::Lost, message });
                }
                continue;
            }
            at += len;
            if let Some(checkpoint) = &mut self.checkpoint {
                checkpoint.advance(at)?;
            }
        }
        bar.finish_and_clear();
        Ok(self.offload.is_some())
    }

    async fn copy_part(&mut self, batch: Part, when: When, mut done: impl FnMut(u64)) -> Result<(), Failure> {
        if let Some(offload) = &self.offload {
            let mut offloaded = 0;
            match offload.copy(batch, |bytes| offloaded += bytes).await {
                Ok(()) => {
                    done(offloaded);
                    return Ok(());
                }
                Err(OffloadError::Unsupported(failure)) if when == When::Auto => {
                    output::note(format_args!(
                        "the target cannot offload the copy ({failure}); copying through this host"
                    ));
                    self.offload = None;
                }
                // Copy this part through the host instead. Unlike EXTENDED COPY, reads and writes are resent
                // after a disconnect, and give more precise errors.
                Err(OffloadError::Failed(failure)) if when == When::Auto => {
                    output::note(format_args!(
                        "the offloaded copy failed ({failure}); copying this part through this host"
                    ));
                }
                Err(OffloadError::Unsupported(failure) | OffloadError::Failed(failure)) => {
                    return Err(failure);
                }
            }
        }
        let moved = through::copy(&self.ends, batch, done).await.map_err(failed)?;
        self.counts.add(moved);
        Ok(())
    }

    async fn verify(&mut self) -> Result<(), Failure> {
        let bar = output::progress(Some(self.part.len));
        let verified = through::verify(&self.ends, self.part, |bytes| bar.inc(bytes)).await;
        // Chunks are compared out of order, so even the part before the difference is unverified. The next
        // run must start over.
        if matches!(verified, Err(CopyError::Differs(_))) {
            self.delete_checkpoint()?;
        }
        verified.map_err(failed)?;
        bar.finish_and_clear();
        Ok(())
    }

    /// Fails if the source file changed during the copy, and deletes the now invalid checkpoint.
    fn check(&mut self, source: Option<&SourceFile>) -> Result<(), Failure> {
        let checked = source.map_or(Ok(()), SourceFile::check);
        if checked.is_err() {
            self.delete_checkpoint()?;
        }
        checked
    }

    /// Deletes the checkpoint, so that the next run starts over.
    fn delete_checkpoint(&mut self) -> Result<(), Failure> {
        self.checkpoint.take().map_or(Ok(()), Checkpoint::remove)
    }
}

/// Whether the device has reported a restart or a lost write since the last call.
fn has_restarted(events: &mut broadcast::Receiver<Event>) -> bool {
    let mut restarted = false;
    loop {
        match events.try_recv() {
            Ok(Event::UnitAttention { asc }) => restarted |= is_restart(asc),
            Ok(Event::WriteLost { .. } | Event::FlushFailed) => restarted = true,
            Ok(_) => {}
            // Events were dropped, so assume that one of them reported a restart.
            Err(TryRecvError::Lagged(_)) => restarted = true,
            Err(TryRecvError::Empty | TryRecvError::Closed) => return restarted,
        }
    }
}

fn failed(end: CopyError) -> Failure {
    match end {
        CopyError::Source(error) => Failure::from(error).while_doing("source"),
        // What has become of a file is said once, for the whole copy.
        CopyError::Destination(IoError { cause: Cause::Host(error), .. }) => {
            let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
            let next = if is_full { ". Free space, and run the command again" } else { "" };
            Failure::local(format!("destination: {error}{next}"))
        }
        CopyError::Destination(error) => Failure::from(error).while_doing("destination"),
        CopyError::Differs(at) => Failure {
            exit: Exit::Differs,
            message: format!("the copy differs from its source at byte {at} of the source"),
        },
        CopyError::Task(error) => Failure::local(format!("internal task failed: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::testing::MemoryDevice;

    fn ends(source: (u32, usize), destination: (u32, usize)) -> Ends {
        let device = |(block_len, blocks), identity: &str| -> Arc<dyn BlockDevice> {
            Arc::new(
                MemoryDevice::new(block_len, blocks).with(|geometry| geometry.identity = identity.into()),
            )
        };
        Ends {
            source: device(source, "naa.a"),
            destination: device(destination, "naa.b"),
            zeroed: false,
            file: None,
        }
    }

    #[test]
    fn unaligned_or_oversized_range_rejected() {
        let ends = ends((512, 2048), (4096, 256));
        let refused =
            |from, to, len| check(&ends, Part { from, to, len }).err().map(|failure| failure.message);
        assert_eq!(refused(0, 0, 1 << 20), None);
        assert_eq!(refused(4096, 8192, 0), None);
        for (from, to, len) in [(512, 0, 4096), (0, 512, 4096), (0, 0, 512)] {
            assert!(refused(from, to, len).is_some_and(|text| text.contains("multiples of 4096")));
        }
        assert!(refused(0, 4096, 1 << 20).is_some_and(|text| text.contains("end of the destination")));
    }

    #[tokio::test]
    async fn verification_mismatch_deletes_the_checkpoint_file() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let ends = ends((512, 64), (512, 64));
        let part = Part { from: 0, to: 0, len: 64 * 512 };
        let open =
            || Checkpoint::open(&state, &ends.source.geometry(), &ends.destination.geometry(), part).unwrap();
        open().advance(part.len).unwrap();
        let verify = async || {
            let (ends, checkpoint) = (ends.clone(), Some(open()));
            let mut copy = Copy { ends, part, offload: None, checkpoint, counts: ByteCounts::default() };
            copy.verify().await.map_err(|failure| failure.exit)
        };
        assert_eq!((verify().await, open().flushed()), (Ok(()), part.len));
        let data = vec![1; 512].into();
        ends.source.submit(Io::Write { offset: 1024, data, force_unit_access: false }).await.unwrap();
        assert_eq!((verify().await, open().flushed()), (Err(Exit::Differs), 0));
    }

    #[test]
    fn checkpoint_is_deleted_if_source_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let (state, path) = (dir.path().join("state"), dir.path().join("source"));
        std::fs::write(&path, [7; 512]).unwrap();
        let (source, ends) = (SourceFile::open(&path).unwrap(), ends((512, 1), (512, 1)));
        let part = Part { from: 0, to: 0, len: 512 };
        let mut checkpoint =
            Checkpoint::open(&state, &ends.source.geometry(), &ends.destination.geometry(), part).unwrap();
        checkpoint.advance(part.len).unwrap();
        let mut copy =
            Copy { ends, part, offload: None, checkpoint: Some(checkpoint), counts: ByteCounts::default() };
        copy.check(Some(&source)).unwrap();
        assert!(state.exists());
        File::options().write(true).open(&path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        copy.check(Some(&source)).unwrap_err();
        assert!(!state.exists());
    }

    #[test]
    fn overlapping_self_copy_is_rejected() {
        let one = MemoryDevice::new(512, 2048);
        let ends =
            Ends { source: Arc::new(one.clone()), destination: Arc::new(one), zeroed: false, file: None };
        let refused = |from, to, len| check(&ends, Part { from, to, len }).is_err();
        assert!(refused(0, 512, 1024) && refused(512, 0, 1024) && refused(0, 0, 512));
        assert!(!refused(0, 1024, 1024));
    }
}
