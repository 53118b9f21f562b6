//! One node of the demonstration, in a process of its own: it waits until the LUN is free or its owner is gone, takes it, and writes until it
//! is told that it has lost it.
//!
//! On SIGTERM it leaves the LUN in order.
//!
//! What happens it prints, a line each: microseconds of the machine's monotonic clock, a word, and what belongs to it.
//!
//! Nodes know of each other by a Unix socket each in one folder. Who is connected gets a byte now and then; an end, or silence, counts as the
//! node's death. That is enough here because a wrong guess is harmless: the owner that was thought dead is fenced, and learns of it.

use std::io::ErrorKind;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::persistent::Key;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::watch;
use tokio::time::{interval, sleep, timeout};

use super::super::failure::{Exit, Failure};
use super::super::running::Signals;
use super::super::{output, url};
use crate::block::{BlockDevice as _, Cause, Io, LunConfig};
use crate::cli::argument::Secretive;
use crate::cluster::claim::driver::{ClaimError, Claimed, ClaimedConfig};
use crate::cluster::claim::{ClaimKey, Departure, Event, Evidence, Failure as ClaimFailure, Mode, NodeId};
use crate::iscsi::engine::{Config, Identity};
use crate::iscsi::session::Timing;

/// The tag of the demonstration's cluster.
const CLUSTER: NonZeroU16 = NonZeroU16::MAX;
/// Between two signs of life.
const BEAT: Duration = Duration::from_millis(50);
/// Silence after which a node counts as dead.
const SILENCE: Duration = Duration::from_millis(200);
/// What is said to those who listen: that one lives, and that one has left the LUN.
const ALIVE: u8 = 1;
const LEFT: u8 = 2;
/// Between two writes.
const PAUSE: Duration = Duration::from_millis(1);
/// Blocks that are written, in turn.
pub(super) const BLOCKS: u64 = 16;

#[derive(Debug, Args)]
pub(in super::super) struct Arguments {
    #[arg(value_parser = Secretive(url::parse))]
    url: url::Url,
    /// Node number, 1 to 99.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=99))]
    number: u8,
    /// Directory through which the nodes find each other.
    #[arg(long)]
    folder: PathBuf,
}

/// Microseconds of the clock that all processes of the machine share.
pub(super) fn now() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let (seconds, nanoseconds) = (time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs());
    seconds * 1_000_000 + nanoseconds / 1000
}

fn say(what: std::fmt::Arguments<'_>) {
    output::line(format_args!("{} {what}", now()));
}

pub(in super::super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let Arguments { url, number, folder } = arguments;
    let own = socket(folder, (*number).into());
    let listener = listen(&own).map_err(|error| Failure::local(format!("{}: {error}", own.display())))?;
    let (leaves, left) = watch::channel(false);
    tokio::spawn(live(listener, left));
    let mut signals = Signals::listen()?;

    let lun = Claimed::open(config(url, *number)?).await?;
    let mut events = lun.claim_events();
    let epoch = claim(&lun, folder).await?;
    let steps: Vec<String> =
        lun.steps().iter().map(|step| format!("{}={}", step.what, step.took.as_micros())).collect();
    say(format_args!("owns {epoch} {}", steps.join(" ")));

    for number in 1_u32.. {
        let block = u64::from(number) % BLOCKS;
        let block_len = lun.geometry().block_len;
        let write = Io::Write {
            offset: block * u64::from(block_len),
            data: tagged(epoch, number, block_len),
            force_unit_access: false,
        };
        match lun.submit(write).await {
            Ok(_) => say(format_args!("wrote {block} {epoch} {number}")),
            Err(error) if matches!(error.cause, Cause::ClaimLost(_) | Cause::ReservationConflict) => {
                lost(&mut events).await;
                return Ok(Exit::ClaimLost.into());
            }
            Err(error) => return Err(error.into()),
        }
        while let Ok(event) = events.try_recv().or_else(|error| match error {
            TryRecvError::Lagged(_) => Ok(Event::StillOurs),
            error => Err(error),
        }) {
            if matches!(event, Event::Lost(_)) {
                say(format_args!("lost"));
                return Ok(Exit::ClaimLost.into());
            }
        }
        tokio::select! {
            () = sleep(PAUSE) => {}
            () = signals.next() => {
                lun.park().await?;
                leaves.send_replace(true);
                say(format_args!("left"));
                // For those who stand by, to hear of it.
                sleep(SILENCE).await;
                break;
            }
        }
    }
    Ok(Exit::Success.into())
}

/// Waits until the claim says so too.
async fn lost(events: &mut tokio::sync::broadcast::Receiver<Event>) {
    loop {
        match events.recv().await {
            Ok(Event::Lost(_)) | Err(RecvError::Closed) => return say(format_args!("lost")),
            Ok(_) | Err(RecvError::Lagged(_)) => {}
        }
    }
}

/// A block that says who wrote it.
fn tagged(epoch: u32, number: u32, block_len: u32) -> Bytes {
    [epoch, number].map(u32::to_be_bytes).concat().into_iter().cycle().take(block_len as usize).collect()
}

fn config(url: &url::Url, number: u8) -> Result<ClaimedConfig, Failure> {
    let name = format!("iqn.2026-11.org.lunkeep:demo-node{number}").parse();
    let name = name.map_err(|error| Failure::local(format!("the node's name: {error}")))?;
    let engine = Config::new(Identity { name, isid: Isid([0x80, 0, 0, 0, 0, number]) });
    let mut engine = engine.map_err(|error| Failure::local(error.to_string()))?;
    engine.timing = Timing { command: Duration::from_secs(5), ..Timing::tight() };
    let lun = LunConfig::new(engine, url.portal.clone(), url.target.clone(), url.lun);
    let node = NodeId::new(number.into()).ok_or_else(|| Failure::usage("no such number"))?;
    let config = ClaimedConfig::new(lun, CLUSTER, node, Mode::Exclusive { fence_reads: true });
    Ok(ClaimedConfig { watch: Duration::from_millis(100), ..config })
}

/// Stands by until the LUN is ours.
async fn claim(lun: &Claimed, folder: &Path) -> Result<u32, Failure> {
    let mut departure = None;
    loop {
        let result = match departure.take() {
            Some(departure) => lun.take_over(departure).await,
            None => lun.acquire().await,
        };
        match result {
            Ok(epoch) => return Ok(epoch),
            Err(ClaimError::Failed(
                ClaimFailure::Busy { holder: Some(holder) } | ClaimFailure::LostRace { now: Some(holder) },
            )) => {
                say(format_args!("stands_by"));
                departure = death(folder, holder).await;
                say(format_args!("notices"));
            }
            // Others are at it.
            Err(ClaimError::Failed(ClaimFailure::Busy { .. } | ClaimFailure::LostRace { .. })) => {
                sleep(PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits until the node that holds the LUN leaves it, or counts as dead.
async fn death(folder: &Path, holder: Key) -> Option<Departure> {
    let node = ClaimKey::of(holder).map_or(0, |key| key.node.number());
    let why = match UnixStream::connect(socket(folder, node)).await {
        Err(error) => format!("it cannot be reached: {error}"),
        Ok(mut stream) => loop {
            match timeout(SILENCE, stream.read_u8()).await {
                Ok(Ok(LEFT)) => return None,
                Ok(Ok(_)) => {}
                Ok(Err(error)) => break format!("its connection ended: {error}"),
                Err(_) => break format!("it was silent for {} ms", SILENCE.as_millis()),
            }
        },
    };
    Some(Departure::new(holder, Evidence::Operator { reason: why }))
}

fn socket(folder: &Path, node: u16) -> PathBuf {
    folder.join(format!("node-{node}.sock"))
}

/// In the place of what an earlier life of the node has left.
fn listen(path: &Path) -> std::io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(path)
}

/// Gives signs of life to all who ask for them.
async fn live(listener: UnixListener, left: watch::Receiver<bool>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut left = left.clone();
        tokio::spawn(async move {
            let mut beat = interval(BEAT);
            loop {
                let sign = tokio::select! {
                    _ = beat.tick() => ALIVE,
                    () = leaving(&mut left) => LEFT,
                };
                if stream.write_u8(sign).await.is_err() || sign == LEFT {
                    return;
                }
            }
        });
    }
}

async fn leaving(left: &mut watch::Receiver<bool>) {
    if left.wait_for(|left| *left).await.is_err() {
        std::future::pending::<()>().await;
    }
}
