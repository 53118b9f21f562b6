//! Readers for compressed files. Each reads all members of a file, verifies the checksums that it has, and fails
//! if it ends early. An error of the kind `Unsupported` means that the file may well be intact.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::image::content::Container;
use crate::limits::{DECOMPRESSION_WINDOW_MAX, TRAILER_LEN_MAX};

/// Returns a reader that decompresses `input`. An OVA is an uncompressed archive, so its data passes through
/// unchanged. Not generic, so that the decoders are compiled in this crate, which is optimised for speed.
pub fn reader<'a>(container: Container, input: BufReader<Box<dyn Read + 'a>>) -> Box<dyn Read + 'a> {
    match container {
        Container::Gzip | Container::Bzip2 => {
            Box::new(Members { container, current: Some(Member::new(container, Vec::new(), input)) })
        }
        Container::Xz => Box::new(Xz(XzReader::new_mem_limit(input, true, DECOMPRESSION_WINDOW_MAX >> 10))),
        Container::Zstd => {
            let mut decoder = FrameDecoder::new();
            decoder.set_max_window_size(DECOMPRESSION_WINDOW_MAX.into());
            Box::new(ZstdFrames { input, decoder, decoded: None })
        }
        Container::Ova => Box::new(input),
    }
}

fn unsupported(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, reason)
}

fn window_too_large() -> io::Error {
    unsupported(format!("its window needs more than {} MiB of memory", DECOMPRESSION_WINDOW_MAX >> 20))
}

struct Xz<R: Read>(XzReader<R>);

impl<R: Read> Read for Xz<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let explain = |error: io::Error| match error.kind() {
            io::ErrorKind::OutOfMemory => window_too_large(),
            _ => error,
        };
        self.0.read(buf).map_err(explain)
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

/// A reader for multi-frame zstd files. ruzstd decodes only one frame, and leaves skippable frames and all
/// verification to its caller.
struct ZstdFrames<R> {
    input: R,
    decoder: FrameDecoder,
    /// The bytes that the current frame has yielded; `None` between frames.
    decoded: Option<u64>,
}

impl<R: BufRead> ZstdFrames<R> {
    fn begin_frame(&mut self) -> io::Result<()> {
        match self.decoder.reset(&mut self.input) {
            Ok(()) => self.decoded = Some(0),
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length, ..
            })) => {
                if io::copy(&mut (&mut self.input).take(length.into()), &mut io::sink())? < length.into() {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            Err(FrameDecoderError::WindowSizeTooBig { .. }) => return Err(window_too_large()),
            Err(FrameDecoderError::DictNotProvided { dict_id }) => {
                return Err(unsupported(format!(
                    "it needs the dictionary {dict_id}, which zstd takes with -D"
                )));
            }
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::BadMagicNumber(_))) => {
                return Err(io::Error::other("other data follows a frame"));
            }
            Err(error) => return Err(io::Error::other(error)),
        }
        Ok(())
    }

    fn end_frame(&mut self, decoded: u64) -> io::Result<()> {
        self.decoded = None;
        let (checksum, size) = (self.decoder.get_checksum_from_data(), self.decoder.content_size());
        if checksum.is_some() && checksum != self.decoder.get_calculated_checksum() {
            return Err(io::Error::other("a frame has a wrong checksum"));
        }
        // The size is 0 if the frame does not state it.
        if size != 0 && size != decoded {
            return Err(io::Error::other(format!("a frame has {decoded} bytes instead of {size}")));
        }
        Ok(())
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.decoded {
                None if self.input.fill_buf()?.is_empty() => return Ok(0),
                None => self.begin_frame()?,
                Some(decoded) if self.decoder.can_collect() > 0 => {
                    let len = self.decoder.read(buf)?;
                    self.decoded = Some(decoded + len as u64);
                    return Ok(len);
                }
                Some(decoded) if self.decoder.is_finished() => self.end_frame(decoded)?,
                Some(_) => {
                    let block = BlockDecodingStrategy::UptoBlocks(1);
                    self.decoder.decode_blocks(&mut self.input, block).map_err(io::Error::other)?;
                }
            }
        }
    }
}
