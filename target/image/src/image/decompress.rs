//! Readers for compressed files. Each reads all members of a file, verifies the checksums that it has, and fails
//! if it ends early. An error of the kind `Unsupported` means that the file may well be intact.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use liblzma::stream::{self as xz, Action, MtStreamBuilder, Status};
use zstd_safe::zstd_sys::ZSTD_ErrorCode as ZstdError;
use zstd_safe::{DCtx, DParameter, ErrorCode, InBuffer, OutBuffer};

use crate::image::content::Container;
use crate::image::copy;
use crate::limits::{DECOMPRESSION_WINDOW_MAX, TRAILER_LEN_MAX};

/// Returns a reader that decompresses `input`. An OVA is an uncompressed archive, so its data passes through
/// unchanged. Not generic, so that the decoders are compiled in this crate, which is optimised for speed.
pub fn reader<'a>(container: Container, input: BufReader<Box<dyn Read + 'a>>) -> Box<dyn Read + 'a> {
    match container {
        Container::Gzip | Container::Bzip2 => {
            Box::new(Members { container, current: Some(Member::new(container, Vec::new(), input)) })
        }
        Container::Xz => Box::new(XzStreams { input, decoder: None }),
        Container::Zstd => Box::new(ZstdFrames { input, decoder: DCtx::create(), is_in_frame: false }),
        Container::Ova => Box::new(input),
    }
}

fn unsupported(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, reason)
}

fn window_too_large() -> io::Error {
    unsupported(format!("its window needs more than {} MiB of memory", DECOMPRESSION_WINDOW_MAX >> 20))
}

/// A reader for xz files, which decodes blocks in parallel as far as they fit into the memory for a window.
/// The bindings offer that for only one stream.
struct XzStreams<R> {
    input: R,
    /// `None` between streams.
    decoder: Option<xz::Stream>,
}

impl<R: BufRead> XzStreams<R> {
    /// Skips stream padding (.xz file format §2.2), and returns a decoder if anything follows.
    fn next(&mut self) -> io::Result<Option<xz::Stream>> {
        let mut padding = 0_u64;
        while let zeros @ 1.. = self.input.fill_buf()?.iter().take_while(|byte| **byte == 0).count() {
            self.input.consume(zeros);
            padding += zeros as u64;
        }
        if !padding.is_multiple_of(4) {
            return Err(io::Error::other("its padding is not a multiple of four bytes"));
        }
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let memory = DECOMPRESSION_WINDOW_MAX.into();
        let mut builder = MtStreamBuilder::new();
        builder.threads(copy::threads().into()).memlimit_threading(memory).memlimit_stop(memory);
        Ok(Some(builder.decoder()?))
    }
}

impl<R: BufRead> Read for XzStreams<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            if self.decoder.is_none() {
                self.decoder = self.next()?;
            }
            let Some(decoder) = self.decoder.as_mut().filter(|_| !buf.is_empty()) else { return Ok(0) };
            let input = self.input.fill_buf()?;
            let (read, written) = (decoder.total_in(), decoder.total_out());
            let action = if input.is_empty() { Action::Finish } else { Action::Run };
            let status = decoder.process(input, buf, action).map_err(|error| match error {
                xz::Error::MemLimit => window_too_large(),
                error => error.into(),
            })?;
            let distance = |from, to| usize::try_from(to - from).unwrap_or(usize::MAX);
            // The library skips a check that it does not know. Byte 7 of a stream has its type (§2.1.1.2).
            if read <= 7 && input.get(distance(read, 7)).is_some_and(|check| ![0, 1, 4, 10].contains(check)) {
                return Err(io::Error::other("a stream has an unknown type of checksum"));
            }
            self.input.consume(distance(read, decoder.total_in()));
            let len = distance(written, decoder.total_out());
            match status {
                Status::StreamEnd => self.decoder = None,
                // This is `LZMA_BUF_ERROR`: the decoder cannot go on without more input.
                Status::MemNeeded => return Err(io::ErrorKind::UnexpectedEof.into()),
                _ => {}
            }
            if len > 0 {
                return Ok(len);
            }
        }
    }
}

/// A reader for gzip and bzip2 files. Like those programs, it ignores a trailer after the last member, such as
/// padding or a signature; the libraries' own readers for several members fail there.
struct Members<R> {
    container: Container,
    /// `None` after the last member.
    current: Option<Member<R>>,
}

/// The decoder of one member, whose first bytes have been taken from the input already.
enum Member<R> {
    Gzip(Box<GzDecoder<Chain<Cursor<Vec<u8>>, R>>>),
    Bzip2(BzDecoder<Chain<Cursor<Vec<u8>>, R>>),
}

impl<R: BufRead> Member<R> {
    fn new(container: Container, start: Vec<u8>, rest: R) -> Self {
        let input = Cursor::new(start).chain(rest);
        match container {
            Container::Gzip => Self::Gzip(Box::new(GzDecoder::new(input))),
            _ => Self::Bzip2(BzDecoder::new(input)),
        }
    }

    fn into_rest(self) -> R {
        match self {
            Self::Gzip(decoder) => decoder.into_inner().into_inner().1,
            Self::Bzip2(decoder) => decoder.into_inner().into_inner().1,
        }
    }
}

impl<R: BufRead> Members<R> {
    /// Begins the member at the start of `input`, or checks the trailer that is there instead.
    fn next(&self, mut input: R) -> io::Result<Option<Member<R>>> {
        let (signature, mut bytes) = (self.container.kind().signatures()[0], Vec::new());
        (&mut input).take(signature.len() as u64).read_to_end(&mut bytes)?;
        // A signature that is cut off, or wrong in one byte, is a damaged member and no trailer. Its decoder
        // reports that.
        let matching = bytes.iter().zip(signature).filter(|(found, wanted)| found == wanted).count();
        if matching > 0 && matching + 1 >= bytes.len() {
            return Ok(Some(Member::new(self.container, bytes, input)));
        }
        (&mut input).take(TRAILER_LEN_MAX).read_to_end(&mut bytes)?;
        if bytes.windows(signature.len()).any(|window| window == signature) {
            return Err(io::Error::other("there are other bytes between two of its members"));
        }
        loop {
            let padding = input.fill_buf()?;
            if padding.is_empty() {
                return Ok(None);
            }
            if padding.iter().any(|byte| *byte != 0) {
                return Err(unsupported(format!(
                    "more than {} KiB of other data follow it, which are an attachment or a damaged part of the image",
                    TRAILER_LEN_MAX >> 10
                )));
            }
            let len = padding.len();
            input.consume(len);
        }
    }
}

impl<R: BufRead> Read for Members<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            let len = match &mut self.current {
                None => return Ok(0),
                Some(Member::Gzip(decoder)) => decoder.read(buf)?,
                Some(Member::Bzip2(decoder)) => decoder.read(buf)?,
            };
            if len > 0 || buf.is_empty() {
                return Ok(len);
            }
            if let Some(ended) = self.current.take() {
                self.current = self.next(ended.into_rest())?;
            }
        }
    }
}

/// A reader for zstd files with any number of frames, including skippable ones.
struct ZstdFrames<R> {
    input: R,
    decoder: DCtx<'static>,
    is_in_frame: bool,
}

fn zstd_error(code: ErrorCode) -> io::Error {
    let is = |kind| zstd_safe::is_error_kind(code, kind);
    if is(ZstdError::ZSTD_error_frameParameter_windowTooLarge) {
        window_too_large()
    } else if is(ZstdError::ZSTD_error_dictionary_wrong) {
        unsupported("it needs a dictionary, which zstd takes with -D".into())
    } else {
        io::Error::other(zstd_safe::get_error_name(code))
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let mut output = OutBuffer::around(buf);
        while output.pos() == 0 && output.capacity() > 0 {
            let mut input = InBuffer::around(self.input.fill_buf()?);
            let has_ended = input.src.is_empty();
            if !self.is_in_frame {
                if has_ended {
                    break;
                }
                let limit = DParameter::WindowLogMax(DECOMPRESSION_WINDOW_MAX.ilog2());
                self.decoder.set_parameter(limit).map_err(zstd_error)?;
            }
            self.is_in_frame =
                self.decoder.decompress_stream(&mut output, &mut input).map_err(zstd_error)? > 0;
            let len = input.pos();
            self.input.consume(len);
            if has_ended && self.is_in_frame && output.pos() == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(output.pos())
    }
}
