//! `write`: copies a file to a LUN.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use super::connection::ConnectionArguments;
use super::device::{self, PathArguments};
use super::failure::Failure;
use super::url::Url;
use super::{file, output, size, url};
use crate::block::{Answer, Geometry, Io};
use crate::cli::argument::RedactingParser;
use crate::limits::{CHUNK_LEN, PIPELINE_DEPTH};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// iscsi://[user[%password]@]host[:port]/target/lun
    #[arg(value_parser = RedactingParser(url::parse))]
    url: Url,
    /// First byte to write, a multiple of the LUN's block size; K, M, G and T are powers of 1024.
    #[arg(long, default_value = "0", value_name = "BYTES", value_parser = size::parse)]
    offset: u64,
    /// File to read from, - for standard input. Its length must be a multiple of the LUN's block size.
    #[arg(long, short, value_name = "FILE")]
    input: PathBuf,
    #[command(flatten)]
    paths: PathArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    let from_stdin = arguments.input == Path::new("-");
    let name = if from_stdin { "standard input".into() } else { arguments.input.display().to_string() };
    let local = |error: io::Error| Failure::local(format!("{name}: {error}"));
    let (mut source, len): (Box<dyn Read>, Option<u64>) = if from_stdin {
        (Box::new(io::stdin().lock()), None)
    } else {
        let file = File::open(&arguments.input).map_err(local)?;
        file::refuse_image(&arguments.input, &file)?;
        let metadata = file.metadata().map_err(local)?;
        (Box::new(file), metadata.is_file().then_some(metadata.len()))
    };
    let Arguments { url, connection, paths, .. } = arguments;
    let opened = device::open(url, &paths.paths, connection, paths).await?;
    let device = &opened.device;
    let mut content = device::ContentWatch::of(&**device);
    let geometry = device.geometry();
    // If the length is known, validate it before writing anything.
    check(&name, &geometry, arguments.offset, len.unwrap_or(0))?;

    let bar = output::progress(len);
    let mut next = arguments.offset;
    let mut writes: VecDeque<(u64, Answer)> = VecDeque::new();
    loop {
        let mut chunk = Vec::with_capacity(CHUNK_LEN as usize);
        let filled = source.by_ref().take(CHUNK_LEN.into()).read_to_end(&mut chunk).map_err(local)?;
        if filled > 0 {
            let written = |failure: Failure| {
                failure.while_doing(format_args!("bytes from offset {} were not written", next))
            };
            check(&name, &geometry, next, filled as u64).map_err(written)?;
            if writes.len() >= PIPELINE_DEPTH {
                finish_one(&mut writes, &bar).await?;
            }
            let write =
                device.submit(Io::Write { offset: next, data: chunk.into(), force_unit_access: false });
            writes.push_back((filled as u64, write));
            next += filled as u64;
        }
        if filled < CHUNK_LEN as usize {
            break;
        }
    }
    while finish_one(&mut writes, &bar).await? {}
    bar.finish_and_clear();
    device.submit(Io::Flush).await.map_err(|error| Failure::from(error).or_repeat())?;
    content.check()?;
    opened.close().await;
    if connection.json {
        output::json(
            &json!({ "offset": arguments.offset, "length": next - arguments.offset, "input": name }),
        );
    }
    Ok(())
}

/// Waits for the oldest write. Returns `false` if there is none.
async fn finish_one(
    writes: &mut VecDeque<(u64, Answer)>,
    bar: &indicatif::ProgressBar,
) -> Result<bool, Failure> {
    let Some((len, write)) = writes.pop_front() else { return Ok(false) };
    write.await.map_err(|error| Failure::from(error).or_repeat())?;
    bar.inc(len);
    Ok(true)
}

/// Checks that a range is block-aligned and within the LUN.
fn check(name: &str, geometry: &Geometry, at: u64, len: u64) -> Result<(), Failure> {
    let (block_len, size) = (u64::from(geometry.block_len), geometry.size);
    if !at.is_multiple_of(block_len) {
        return Err(Failure::usage(format!(
            "--offset {at} is not a multiple of the LUN's {block_len} byte blocks"
        )));
    }
    if !len.is_multiple_of(block_len) {
        return Err(Failure::usage(format!(
            "{name} does not end at a multiple of the LUN's {block_len} byte blocks; pad it first"
        )));
    }
    match at.checked_add(len) {
        Some(end) if end <= size => Ok(()),
        _ => Err(Failure::usage(format!("{name} goes beyond the end of the LUN, which has {size} bytes"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::BlockDevice as _;
    use crate::block::testing::MemoryDevice;

    #[test]
    fn unaligned_or_oversized_input_rejected() {
        let geometry = MemoryDevice::new(512, 8).geometry();
        let refused = |at, len| check("in", &geometry, at, len).err().map(|failure| failure.message);
        assert_eq!(refused(0, 4096), None);
        assert_eq!(refused(4096, 0), None);
        assert!(refused(100, 512).is_some_and(|text| text.contains("--offset 100")));
        assert!(refused(0, 100).is_some_and(|text| text.contains("pad")));
        assert!(refused(512, 4096).is_some_and(|text| text.contains("beyond the end")));
        assert!(refused(u64::MAX - 511, 512).is_some());
    }
}
