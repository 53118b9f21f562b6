//! One node of the demo, in its own process. It stands by until the LUN is free or its owner has failed, and
//! then writes until it loses the claim. On SIGTERM it hands the LUN over cleanly.
//!
//! It prints one line per event: the monotonic clock in microseconds, the event's name, and its arguments.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use tokio::time::sleep;

use super::super::failure::{Exit, Failure};
use super::super::output;
use super::super::signals::Signals;
use crate::api::{Error, ErrorKind, Options};

/// The time without a heartbeat before a takeover.
const STANDBY_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay between writes.
const PAUSE: Duration = Duration::from_millis(1);
/// Number of blocks that are written in rotation.
pub(super) const BLOCKS: u64 = 16;

#[derive(Debug, Args)]
pub(in super::super) struct Arguments {
    url: String,
    /// Node number.
    #[arg(long)]
    number: u8,
    /// Directory for the state directories of all nodes.
    #[arg(long)]
    folder: PathBuf,
}

/// The system-wide monotonic clock, in microseconds.
pub(super) fn now() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let (seconds, nanoseconds) = (time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs());
    seconds * 1_000_000 + nanoseconds / 1000
}

fn print_event(what: std::fmt::Arguments<'_>) {
    output::line(format_args!("{} {what}", now()));
}

pub(in super::super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    match own(arguments, Signals::listen()?).await {
        Ok(()) => Ok(Exit::Success.into()),
        Err(error) if error.kind() == ErrorKind::ClaimLost => Ok(Exit::ClaimLost.into()),
        Err(error) => Err(Failure::local(error.to_string())),
    }
}

async fn own(Arguments { url, number, folder }: &Arguments, mut signals: Signals) -> Result<(), Error> {
    let options = Options::new(url).state_dir(folder.join(format!("node-{number}"))).node((*number).into());
    let standby = options.standby_timeout(STANDBY_TIMEOUT).standby().await?;
    print_event(format_args!("stands_by"));
    let claim = standby.wait().await?;
    let epoch = claim.epoch();
    let steps: Vec<String> = claim
        .claimed()
        .steps()
        .iter()
        .map(|step| format!("{}={}", step.what, step.took.as_micros()))
        .collect();
    print_event(format_args!("owns {epoch} {}", steps.join(" ")));

    let block_len = claim.block_size();
    for number in 1_u32.. {
        let block = u64::from(number) % BLOCKS;
        claim.write(block * u64::from(block_len), tagged(epoch, number, block_len)).await?;
        print_event(format_args!("wrote {block} {epoch} {number}"));
        tokio::select! {
            () = sleep(PAUSE) => {}
            () = signals.next() => break,
        }
    }
    claim.park().await
}

/// Builds a block that is filled with the claim's epoch and the write's sequence number.
fn tagged(epoch: u32, number: u32, block_len: u32) -> Bytes {
    [epoch, number].map(u32::to_be_bytes).concat().into_iter().cycle().take(block_len as usize).collect()
}
