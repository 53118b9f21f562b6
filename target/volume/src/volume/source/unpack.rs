//! Unpacks a container into a file without a name. A thread decodes while the caller's thread writes.

use std::cell::Cell;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::sync::mpsc;
use std::thread;

use lunkeep_common::config::size;
use lunkeep_common::disk_format::Kind;

use super::unnamed::{PROVISIONAL_SIZE, Unnamed};
use super::{Named, Progress, Report, Request, UnpackError, ova};
use crate::image::content::{self, Container, Detection};
use crate::image::{BlockFile, Format, MemoryFile, decompress};

/// Bytes that are read and written at a time. A multiple of the block size, so that holes are aligned.
const CHUNK: usize = 1 << 20;
/// Chunks that are being decoded, waiting or being written.
const CHUNKS: usize = 4;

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
    let failed = |source| UnpackError::Read { container, source };
    thread::scope(|scope| {
        let (recycler, spent) = mpsc::channel();
        let (sender, decoded) = mpsc::channel();
        let Range { start, end } = range;
        let decode = move || {
            let at = Cell::new(start);
            let input: Box<dyn Read> = Box::new(Section { file, at: &at, end });
            let mut input = decompress::reader(container, BufReader::with_capacity(CHUNK / 8, input));
            for mut chunk in std::iter::repeat_with(|| vec![0; CHUNK]).take(CHUNKS).chain(spent) {
                let filled = fill(&mut input, &mut chunk);
                let is_full = matches!(filled, Ok(CHUNK));
                if sender.send(filled.map(|len| (chunk, len, at.get() - start))).is_err() || !is_full {
                    break;
                }
            }
        };
        thread::Builder::new().name("unpack".into()).spawn_scoped(scope, decode).map_err(failed)?;
        for next in decoded {
            let (chunk, len, done) = next.map_err(failed)?;
            sink(&chunk[..len])?;
            if report(Progress { activity, done, total: end - start }).is_break() {
                return Err(UnpackError::Interrupted);
            }
            drop(recycler.send(chunk));
        }
        Ok(())
    })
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

    /// Checks for the errors that can be found without unpacking all of `outer`. Returns whether it holds a raw
    /// disk, unless its last sector contradicts that.
    pub(super) fn preview(&self, container: Container, outer: &Named) -> Result<bool, UnpackError> {
        if container == Container::Ova {
            return ova::Appliance::read(&*outer.file, self.path).map(|_| false);
        }
        let failed = |source| UnpackError::Read { container, source };
        let input = Section { file: &*outer.file, at: &Cell::new(0), end: outer.file.len().map_err(failed)? };
        let mut head = [0; 512];
        let len = fill(&mut decompress::reader(container, BufReader::new(Box::new(input))), &mut head)
            .map_err(|source| self.explain(failed(source)))?;
        // If the file extension implies a raw image, check now that the content agrees: cloud images are
        // often qcow2 files named .img. Skip other extensions, for which the format may depend on a VHD
        // footer that has not been read yet. A tar archive would be refused after unpacking.
        let name = Container::inner(&outer.name);
        let start = MemoryFile::with_len(1 << 20);
        start.write_all_at(&head, 0).map_err(failed)?;
        let found =
            Detection::of(&start, &name, self.format, None).and_then(|found| self.identify(&found, true));
        match found {
            Err(error) if matches!(Kind::named(&name), Some(Kind::Raw | Kind::Tar)) => {
                Err(UnpackError::Content(error.into()))
            }
            found => Ok(len == head.len() && found.is_ok_and(|format| format == Format::Raw)),
        }
    }

    /// Unpacks and returns the file inside `outer`. See [`Self::open_for`] for `copy`.
    pub(super) fn unpack(
        &self,
        container: Container,
        outer: &Named,
        copy: Option<Format>,
        report: Report<'_>,
    ) -> Result<Named, UnpackError> {
        let (activity, name, range, is_raw) = if container == Container::Ova {
            let appliance = ova::Appliance::read(&*outer.file, self.path)?;
            appliance.verify(&*outer.file, report)?;
            ("extracting", appliance.disk_name, appliance.disk, false)
        } else {
            let is_raw = self.preview(container, outer)?;
            let len = outer.file.len().map_err(|source| UnpackError::Read { container, source })?;
            ("decompressing", Container::inner(&outer.name), 0..len, is_raw)
        };
        // The size of a VHD's table depends on that of the disk, which is known only at the end.
        let fits = |format: &Format| {
            *format == Format::Raw || *format == Format::Vhdx && self.unpacked_max <= PROVISIONAL_SIZE
        };
        let failed =
            |source| UnpackError::Write { folder: self.scratch.into(), source: io::Error::other(source) };
        let mut file =
            Unnamed::create(self.scratch, self.path, copy.filter(|it| is_raw && fits(it))).map_err(failed)?;
        stream((container, &*outer.file, range), (activity, report), &mut |chunk| {
            if chunk.len() as u64 > self.unpacked_max - file.len {
                return Err(UnpackError::TooLarge {
                    limit: size::display(self.unpacked_max),
                    option: self.size_option,
                });
            }
            file.append(chunk).map_err(failed)
        })
        .map_err(|error| self.explain(error))?;
        file.finish(&name).map_err(failed)
    }
}
