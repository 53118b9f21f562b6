//! Unpacks a container into a sparse file that has no name, so that no failure or kill leaves it behind.

use std::cell::Cell;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use lunkeep_common::config::size;
use lunkeep_common::disk_format::Kind;

use super::{Named, Progress, Report, Request, Space, UnpackError, ova};
use crate::backend::file::HostFile;
use crate::image::content::{self, Container, Detection};
use crate::image::copy::data_runs;
use crate::image::decompress;
use crate::image::{Access, BlockFile, MemoryFile};

/// Bytes that are read and written at a time. A multiple of the block size, so that holes are aligned.
const CHUNK: usize = 1 << 20;

/// Reads a file from `at`, which it advances, up to `end`.
pub(super) struct Section<'a> {
    pub(super) file: &'a dyn BlockFile,
    pub(super) at: &'a Cell<u64>,
    pub(super) end: u64,
}

impl Read for Section<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let at = self.at.get();
        let len = usize::try_from(self.end.saturating_sub(at)).map_or(buf.len(), |left| left.min(buf.len()));
        if len > 0 {
            self.file.read_exact_at(&mut buf[..len], at)?;
        }
        self.at.set(at + len as u64);
        Ok(len)
    }
}

/// Fills `buf`, unless `input` ends. Unlike `read_exact`, it distinguishes the end of the input from a
/// decompressor's error.
fn fill(input: &mut dyn Read, buf: &mut [u8]) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buf.len() {
        match input.read(&mut buf[filled..])? {
            0 => break,
            len => filled += len,
        }
    }
    Ok(filled)
}

/// Passes the decompressed `range` of a container's `file` to `sink`, in chunks.
pub(super) fn stream(
    (container, file, range): (Container, &dyn BlockFile, Range<u64>),
    (activity, report): (&'static str, Report<'_>),
    sink: &mut dyn FnMut(&[u8]) -> Result<(), UnpackError>,
) -> Result<(), UnpackError> {
    let at = Cell::new(range.start);
    let input: Box<dyn Read> = Box::new(Section { file, at: &at, end: range.end });
    let input = BufReader::with_capacity(CHUNK / 8, input);
    let (mut input, mut chunk) = (decompress::reader(container, input), vec![0; CHUNK]);
    loop {
        let len = fill(&mut input, &mut chunk).map_err(|source| UnpackError::Read { container, source })?;
        sink(&chunk[..len])?;
        let (done, total) = (at.get() - range.start, range.end - range.start);
        if report(Progress { activity, done, total }).is_break() {
            return Err(UnpackError::Interrupted);
        }
        if len < CHUNK {
            return Ok(());
        }
    }
}

impl Request<'_> {
    /// Keeps a decompressor's limits from being reported as damage.
    fn explain(&self, error: UnpackError) -> UnpackError {
        match error {
            UnpackError::Read { container, source } if source.kind() == io::ErrorKind::Unsupported => {
                let reason = format!("cannot read its {} data: {source}", container.name());
                UnpackError::Unsupported { reason, command: content::unpack_command(self.path) }
            }
            error => error,
        }
    }

    /// Checks for the errors that can be found without unpacking all of `outer`.
    pub(super) fn preview(&self, container: Container, outer: &Named) -> Result<(), UnpackError> {
        if container == Container::Ova {
            return ova::Appliance::read(&*outer.file, self.path).map(drop);
        }
        let failed = |source| UnpackError::Read { container, source };
        let input = Section { file: &*outer.file, at: &Cell::new(0), end: outer.file.len().map_err(failed)? };
        let mut head = [0; 512];
        fill(&mut decompress::reader(container, BufReader::new(Box::new(input))), &mut head)
            .map_err(|source| self.explain(failed(source)))?;
        // If the file extension implies a raw image, check now that the content agrees: cloud images are
        // often qcow2 files named .img. Skip other extensions, for which the format may depend on a VHD
        // footer that has not been read yet. A tar archive would be refused after unpacking.
        let name = Container::inner(&outer.name);
        if matches!(Kind::named(&name), Some(Kind::Raw | Kind::Tar)) {
            let start = MemoryFile::with_len(1 << 20);
            start.write_all_at(&head, 0).map_err(failed)?;
            Detection::of(&start, &name, self.format, None)
                .and_then(|found| self.identify(&found, true))
                .map_err(|error| UnpackError::Content(error.into()))?;
        }
        Ok(())
    }

    /// Unpacks and returns the file inside `outer`.
    pub(super) fn unpack(
        &self,
        container: Container,
        outer: &Named,
        report: Report<'_>,
    ) -> Result<Named, UnpackError> {
        let (activity, name, range) = if container == Container::Ova {
            let appliance = ova::Appliance::read(&*outer.file, self.path)?;
            appliance.verify(&*outer.file, report)?;
            ("extracting", appliance.disk_name, appliance.disk)
        } else {
            self.preview(container, outer)?;
            let len = outer.file.len().map_err(|source| UnpackError::Read { container, source })?;
            ("decompressing", Container::inner(&outer.name), 0..len)
        };
        let failed = |source| UnpackError::Write { folder: self.scratch.into(), source };
        let file = tempfile::tempfile_in(self.scratch).map_err(failed)?;
        let (mut space, mut len) = (Space::of(self.scratch), 0);
        stream((container, &*outer.file, range), (activity, report), &mut |chunk| {
            if chunk.len() as u64 > self.unpacked_max - len {
                return Err(UnpackError::TooLarge {
                    limit: size::display(self.unpacked_max),
                    option: self.size_option,
                });
            }
            for run in data_runs(chunk) {
                space.allow(run.len() as u64).map_err(failed)?;
                file.write_all_at(&chunk[run.clone()], len + run.start as u64).map_err(failed)?;
            }
            len += chunk.len() as u64;
            Ok(())
        })
        .map_err(|error| self.explain(error))?;
        // Only a sync reports a failed writeback, whose pages would later read as zeros.
        file.set_len(len).and_then(|()| file.sync_data()).map_err(failed)?;
        let file =
            HostFile::locked(file, self.path, Access::ReadOnly).map_err(io::Error::other).map_err(failed)?;
        Ok(Named { file: Arc::new(file), name })
    }
}
