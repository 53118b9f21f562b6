//! Readers for compressed files. Each reads all members of a file, verifies the checksums that it has, and fails
//! if it ends early.

use std::io::{self, BufRead, BufReader, Read};

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::image::content::Container;
use crate::limits::DECOMPRESSION_WINDOW_MAX;

/// Returns a reader that decompresses `input`. An OVA is an uncompressed archive, so its data passes through
/// unchanged. Not generic, so that the decoders are compiled in this crate, which is optimised for speed.
pub fn reader<'a>(container: Container, input: BufReader<Box<dyn Read + 'a>>) -> Box<dyn Read + 'a> {
    match container {
        Container::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
        Container::Xz => {
            Box::new(lzma_rust2::XzReader::new_mem_limit(input, true, DECOMPRESSION_WINDOW_MAX >> 10))
        }
        Container::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(input)),
        Container::Zstd => {
            let mut decoder = FrameDecoder::new();
            decoder.set_max_window_size(DECOMPRESSION_WINDOW_MAX.into());
            Box::new(ZstdFrames { input, decoder, decoded: None })
        }
        Container::Ova => Box::new(input),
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
