//! `read`: copies a LUN to a file.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};

use clap::Args;
use lunkeep_host::output_file::OutputFile;
use serde_json::json;

use super::connection::ConnectionArguments;
use super::device::{self, PathArguments};
use super::failure::Failure;
use super::url::Url;
use super::{file, output, size, url};
use crate::block::{Answer, BlockDevice, Io};
use crate::cli::argument::RedactingParser;
use crate::limits::{CHUNK_LEN, PIPELINE_DEPTH};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// iscsi://[user[%password]@]host[:port]/target/lun
    #[arg(value_parser = RedactingParser(url::parse))]
    url: Url,
    /// First byte to read; K, M, G and T are powers of 1024.
    #[arg(long, default_value = "0", value_name = "BYTES", value_parser = size::parse)]
    offset: u64,
    /// Bytes to read [default: up to the end of the LUN].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    length: Option<u64>,
    /// File to write to, - for standard output. An existing file is replaced once all data has been read.
    #[arg(long, short, value_name = "FILE")]
    output: PathBuf,
    #[command(flatten)]
    paths: PathArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let Arguments { url, connection, paths, .. } = arguments;
    let to_stdout = arguments.output == Path::new("-");
    if to_stdout && connection.json {
        return Err(Failure::usage("--json and --output - would both write to standard output"));
    }
    file::refuse_image_name(&arguments.output)?;
    let opened = device::open(url, &paths.paths, connection, paths).await?;
    let range = range(arguments, opened.device.geometry().size)?;
    let name = if to_stdout { "standard output".into() } else { arguments.output.display().to_string() };
    let local = |error: io::Error| Failure::local(format!("{name}: {error}"));
    let sink =
        if to_stdout { output::bytes().map(OutputFile::from) } else { OutputFile::create(&arguments.output) };
    let mut sink = sink.map_err(local)?;

    let mut content = device::ContentWatch::of(&*opened.device);
    copy(&*opened.device, range.clone(), |data| match sink.file().write_all(data) {
        Ok(()) => Ok(ControlFlow::Continue(())),
        Err(error) if to_stdout && output::reader_left(&error) => Ok(ControlFlow::Break(())),
        Err(error) => Err(local(error)),
    })
    .await?;
    content.check()?;
    sink.commit().map_err(local)?;
    opened.close().await;
    if connection.json {
        let (offset, length) = (range.start, range.end - range.start);
        output::json(&json!({ "offset": offset, "length": length, "output": name }));
    }
    Ok(())
}

/// The requested byte range, which must lie within the LUN.
fn range(arguments: &Arguments, size: u64) -> Result<Range<u64>, Failure> {
    let from = arguments.offset;
    let to = match arguments.length {
        Some(length) => from.checked_add(length),
        None => Some(size),
    };
    match to {
        Some(to) if from <= to && to <= size => Ok(from..to),
        _ => {
            Err(Failure::usage(format!("the LUN has {size} bytes; --offset and --length go beyond its end")))
        }
    }
}

/// Reads whole blocks and passes the requested bytes to `sink` in order, until it returns `Break`.
async fn copy(
    device: &dyn BlockDevice,
    range: Range<u64>,
    mut sink: impl FnMut(&[u8]) -> Result<ControlFlow<()>, Failure>,
) -> Result<(), Failure> {
    if range.is_empty() {
        return Ok(());
    }
    let block_len = u64::from(device.geometry().block_len);
    let (mut next, end) = (range.start - range.start % block_len, range.end.next_multiple_of(block_len));
    let bar = output::progress(Some(range.end - range.start));
    let mut reads: VecDeque<(u64, Answer)> = VecDeque::new();
    loop {
        while next < end && reads.len() < PIPELINE_DEPTH {
            let len = u64::from(CHUNK_LEN).min(end - next);
            reads.push_back((next, device.submit(Io::Read { offset: next, len })));
            next += len;
        }
        let Some((start, read)) = reads.pop_front() else { break };
        let data = read.await?;
        let data = within(&data, start, &range);
        if sink(data)?.is_break() {
            break;
        }
        bar.inc(data.len() as u64);
    }
    bar.finish_and_clear();
    Ok(())
}

/// The part of `data` that lies in `range`. `data` begins at byte `start` of the LUN.
fn within<'data>(data: &'data [u8], start: u64, range: &Range<u64>) -> &'data [u8] {
    let clamp =
        |at: u64| usize::try_from(at.saturating_sub(start)).map_or(data.len(), |at| at.min(data.len()));
    data.get(clamp(range.start)..clamp(range.end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_trimmed_to_range() {
        let data = [0, 1, 2, 3, 4, 5, 6, 7];
        assert_eq!(within(&data, 8, &(0..100)), data);
        assert_eq!(within(&data, 8, &(10..100)), [2, 3, 4, 5, 6, 7]);
        assert_eq!(within(&data, 8, &(10..13)), [2, 3, 4]);
        assert_eq!(within(&data, 8, &(8..16)), data);
        assert!(within(&data, 8, &(16..20)).is_empty());
        assert!(within(&data, 8, &(0..8)).is_empty());
    }
}
