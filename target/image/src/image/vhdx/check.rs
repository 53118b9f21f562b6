//! Checks an image: first the structures that an open validates, then all BAT entries against each other.
//!
//! Overlaps are found with a bitmap of one bit per MiB, so memory use depends on the file's length (2 MiB for
//! 16 TiB), not on the number of entries.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use super::MIB;
use super::bat::{Entry, State};
use super::bat_scan::scan;
use super::container::Container;
use super::mib_map::MibMap;
use super::recover::recover;
use super::replay::Replay;
use super::trim::ContentLayout;
use super::trim::stored_len;
use crate::image::{BlockFile, CheckReport, Environment, Format, OpenError, Severity};
use crate::limits::MAX_VHDX_FILE_LEN;

/// Checks a VHDX file. With `repair`, replays its log and truncates unreferenced space at the end. Other
/// damage is only reported, because the correct content is unknown.
///
/// # Errors
/// Fails if the headers, log, region table or metadata are invalid, or on an I/O error.
pub fn check(
    file: &Arc<dyn BlockFile>,
    repair: bool,
    env: &Arc<dyn Environment>,
) -> Result<CheckReport, OpenError> {
    let mut report = CheckReport::default();
    let mut container = Container::read(file)?;
    if let Some(entries) = container.replay.as_ref().map(Replay::len) {
        let text = format!("the file was not closed: {entries} log entries have not been replayed");
        if repair {
            recover(file, &mut container, env)?;
            file.sync_data().map_err(|e| OpenError::io(Format::Vhdx, "file", e))?;
            report.repaired(Severity::Error, text);
            container = Container::read(file)?;
        } else {
            report.found(Severity::Note, text + "; a writable open or a repair replays them");
        }
    }
    if repair && let Some(cut) = cut(file.as_ref(), &container)? {
        report.repaired(Severity::Leak, format!("truncated {cut} unused bytes at the end"));
        container = Container::read(file)?;
    }
    inspect(&container, &mut report)?;
    Ok(report)
}

/// Truncates the unreferenced tail of a file that has no errors. Returns the number of bytes removed.
fn cut(file: &dyn BlockFile, container: &Container) -> Result<Option<u64>, OpenError> {
    let mut found = CheckReport::default();
    inspect(container, &mut found)?;
    let failed = |e| OpenError::io(Format::Vhdx, "file", e);
    let end = ContentLayout::of(container, container.len).end_of_content(file).map_err(failed)?;
    let excess = container.len.saturating_sub(end);
    if excess == 0 || !found.is_sound() {
        return Ok(None);
    }
    match file.set_len(end) {
        // Keep the tail on a block device, which cannot be truncated.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(None),
        cut => cut.and_then(|()| file.sync_data()).map(|()| Some(excess)).map_err(failed),
    }
}

fn inspect(container: &Container, report: &mut CheckReport) -> Result<(), OpenError> {
    for (severity, text) in &container.anomalies {
        report.found(*severity, text.clone());
    }
    if !container.len.is_multiple_of(MIB) {
        report
            .found(Severity::Note, format!("the file's {} bytes are not a multiple of 1 MiB", container.len));
    }
    if container.len > MAX_VHDX_FILE_LEN {
        return Err(OpenError::unsupported(
            Format::Vhdx,
            "length",
            format!("the file has {} bytes, at most {MAX_VHDX_FILE_LEN} can be checked", container.len),
        ));
    }
    let mut map = MibMap::new(container.len);
    for range in container.reserved.iter() {
        map.take(range);
    }
    let mut blocks = Blocks { container, map, report, without_bitmap: None };
    let bat = container.regions.bat.start;
    let differencing = container.shape.is_differencing();
    scan(container.view.as_ref(), bat..bat + container.shape.entries() * 8, |index, entry| {
        blocks.look(index, entry, differencing);
        ControlFlow::Continue(())
    })
    .map_err(|e| OpenError::io(Format::Vhdx, "block allocation table", e))?;
    blocks.end_chunk(u64::MAX);
    // Do not count a gap smaller than a block as leaked space, unless it is at the end of the file. The VHD
    // check does the same.
    let (end, least) = (blocks.map.end(), container.shape.block_size());
    let lost = blocks.map.free_runs().filter(|run| run.end - run.start >= least || run.end == end);
    let leaked = lost.map(|run| run.end - run.start).sum::<u64>() / MIB;
    if leaked > 0 {
        report.found(Severity::Leak, format!("{leaked} MiB of the file are unreferenced"));
    }
    Ok(())
}

struct Blocks<'a> {
    container: &'a Container,
    map: MibMap,
    report: &'a mut CheckReport,
    /// The chunk in which the scan has found a partially present block, but no bitmap entry yet.
    without_bitmap: Option<u64>,
}

impl Blocks<'_> {
    /// Reports an error if a chunk before `chunk` has partially present blocks but no sector bitmap.
    fn end_chunk(&mut self, chunk: u64) {
        if let Some(without) = self.without_bitmap.take_if(|without| *without < chunk) {
            let text =
                format!("blocks of chunk {without} are partially present, but it has no sector bitmap");
            self.found(Severity::Error, text);
        }
    }

    fn look(&mut self, index: u64, entry: Entry, differencing: bool) {
        let shape = self.container.shape;
        let block = shape.block_of(index);
        self.end_chunk(block.map_or(index / (shape.bitmap_index(0) + 1), |block| shape.chunk_of(block)));
        if block.is_some_and(|block| block >= self.container.shape.blocks()) {
            return;
        }
        let name = match block {
            Some(block) => format!("block {block}"),
            None => format!("the bitmap at entry {index}"),
        };
        if entry.reserved() != 0 {
            self.found(Severity::Error, format!("{name}: reserved bits {:#x} are set", entry.reserved()));
        }
        if block.is_none() {
            match (entry.state(), differencing) {
                (State::NotPresent, _) => {}
                (State::FullyPresent, true) => {
                    self.without_bitmap = None;
                    self.claim(&name, entry.offset(), MIB, MIB);
                }
                (state, _) => self.found(Severity::Error, format!("{name} has the state {state:?}")),
            }
            return;
        }
        if differencing && entry.state() == State::PartiallyPresent {
            self.without_bitmap = block.map(|block| shape.chunk_of(block));
        }
        match entry.state() {
            State::Invalid(state) => {
                self.found(Severity::Error, format!("{name} has the unknown state {state}"));
            }
            State::PartiallyPresent if !differencing => {
                let text = format!("{name} is marked partially present, but the disk has no parent");
                self.found(Severity::Error, text);
            }
            State::NotPresent | State::Zero => {
                if entry.offset() != 0 {
                    // Report a note rather than an error: the offset field of an unallocated block is
                    // reserved, and every reader except Hyper-V ignores it.
                    self.found(
                        Severity::Note,
                        format!("{name} is unallocated, but has offset {}", entry.offset()),
                    );
                }
            }
            State::Undefined | State::Unmapped if entry.offset() == 0 => {}
            State::Undefined | State::Unmapped | State::FullyPresent | State::PartiallyPresent => {
                let stored = stored_len(shape, self.container.metadata.size, index, entry);
                self.claim(&name, entry.offset(), shape.block_size(), stored);
            }
        }
    }

    fn claim(&mut self, name: &str, offset: u64, length: u64, stored: u64) {
        let range = offset..offset.saturating_add(length);
        if offset < MIB || offset >= self.container.len {
            self.found(Severity::Error, format!("{name} is at {offset}, outside the file"));
            return;
        }
        if let Some(part) = self.container.reserved.hit(&range) {
            self.found(Severity::Error, format!("{name} is at {offset}, overlapping the {part}"));
        } else if !self.map.take(&range) {
            self.found(Severity::Error, format!("{name} is at {offset}, overlapping another block"));
        }
        if range.end > self.container.len {
            let is_cut = offset.saturating_add(stored) > self.container.len;
            let severity = if is_cut { Severity::Error } else { Severity::Note };
            self.found(severity, format!("{name} is at {offset} and extends past the end of the file"));
        }
    }

    fn found(&mut self, severity: Severity, text: String) {
        self.report.found(severity, text);
    }
}
