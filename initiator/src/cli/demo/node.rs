//! One node of the demo, in its own process. It waits until the LUN is free or its owner has failed, claims
//! it, and writes until it loses the claim. On SIGTERM it hands the LUN over cleanly.
//!
//! It prints one line per event: the monotonic clock in microseconds, the event's name, and its arguments.
//!
//! Each node listens on a Unix socket in a shared directory and sends heartbeats to its clients. A closed or
//! silent connection counts as the node's death. This is sufficient because a false suspicion is safe: the
//! suspected owner is fenced and finds that out.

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
use super::super::signals::Signals;
use super::super::{output, url};
use crate::block::{BlockDevice as _, Cause, Io, LunConfig};
use crate::cli::argument::RedactingParser;
use crate::cluster::claim::driver::{ClaimError, Claimed, ClaimedConfig};
use crate::cluster::claim::{
    ClaimKey, Event, EvictionProof, Evidence, Failure as ClaimFailure, Mode, NodeId,
};
use crate::iscsi::engine::{Config, Identity};
use crate::iscsi::session::Timing;
use crate::tasks;

/// The demo's cluster tag.
const CLUSTER: NonZeroU16 = NonZeroU16::MAX;
/// The heartbeat interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(50);
/// The heartbeat timeout.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(200);
/// A heartbeat is one byte: `ALIVE`, or `LEFT` once the node has released the LUN.
const ALIVE: u8 = 1;
const LEFT: u8 = 2;
/// The delay between writes.
const PAUSE: Duration = Duration::from_millis(1);
/// Number of blocks that are written in rotation.
pub(super) const BLOCKS: u64 = 16;

#[derive(Debug, Args)]
pub(in super::super) struct Arguments {
    #[arg(value_parser = RedactingParser(url::parse))]
    url: url::Url,
    /// Node number, 1 to 99.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=99))]
    number: u8,
    /// Directory through which the nodes find each other.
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
    let Arguments { url, number, folder } = arguments;
    let own = socket(folder, (*number).into());
    let listener = listen(&own).map_err(|error| Failure::local(format!("{}: {error}", own.display())))?;
    let (leaves, left) = watch::channel(false);
    tasks::spawn(serve_heartbeats(listener, left));
    let mut signals = Signals::listen()?;

    let lun = Claimed::open(config(url, *number)?).await?;
    let mut events = lun.claim_events();
    let epoch = claim(&lun, folder).await?;
    let steps: Vec<String> =
        lun.steps().iter().map(|step| format!("{}={}", step.what, step.took.as_micros())).collect();
    print_event(format_args!("owns {epoch} {}", steps.join(" ")));

    for number in 1_u32.. {
        let block = u64::from(number) % BLOCKS;
        let block_len = lun.geometry().block_len;
        let write = Io::Write {
            offset: block * u64::from(block_len),
            data: tagged(epoch, number, block_len),
            force_unit_access: false,
        };
        match lun.submit(write).await {
            Ok(_) => print_event(format_args!("wrote {block} {epoch} {number}")),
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
                print_event(format_args!("lost"));
                return Ok(Exit::ClaimLost.into());
            }
        }
        tokio::select! {
            () = sleep(PAUSE) => {}
            () = signals.next() => {
                lun.park().await?;
                leaves.send_replace(true);
                print_event(format_args!("left"));
                // Before exiting, give the standby nodes time to receive the `LEFT` heartbeat.
                sleep(HEARTBEAT_TIMEOUT).await;
                break;
            }
        }
    }
    Ok(Exit::Success.into())
}

/// Waits for the claim's `Lost` event and prints it.
async fn lost(events: &mut tokio::sync::broadcast::Receiver<Event>) {
    loop {
        match events.recv().await {
            Ok(Event::Lost(_)) | Err(RecvError::Closed) => return print_event(format_args!("lost")),
            Ok(_) | Err(RecvError::Lagged(_)) => {}
        }
    }
}

/// Builds a block that is filled with the claim's epoch and the write's sequence number.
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

/// Waits as a standby until this node has claimed the LUN, and returns the claim's epoch.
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
                print_event(format_args!("stands_by"));
                departure = watch_holder(folder, holder).await;
                print_event(format_args!("notices"));
            }
            // Other nodes are claiming the LUN at the same time, so retry after a pause.
            Err(ClaimError::Failed(ClaimFailure::Busy { .. } | ClaimFailure::LostRace { .. })) => {
                sleep(PAUSE).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Waits until the holder releases the LUN (`None`) or is considered dead.
async fn watch_holder(folder: &Path, holder: Key) -> Option<EvictionProof> {
    let node = ClaimKey::of(holder).map_or(0, |key| key.node.number());
    let why = match UnixStream::connect(socket(folder, node)).await {
        Err(error) => format!("it cannot be reached: {error}"),
        Ok(mut stream) => loop {
            match timeout(HEARTBEAT_TIMEOUT, stream.read_u8()).await {
                Ok(Ok(LEFT)) => return None,
                Ok(Ok(_)) => {}
                Ok(Err(error)) => break format!("its connection ended: {error}"),
                Err(_) => break format!("it was silent for {} ms", HEARTBEAT_TIMEOUT.as_millis()),
            }
        },
    };
    Some(EvictionProof::new(holder, Evidence::Operator { reason: why }))
}

fn socket(folder: &Path, node: u16) -> PathBuf {
    folder.join(format!("node-{node}.sock"))
}

/// Binds the socket, replacing one left by an earlier incarnation.
fn listen(path: &Path) -> std::io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(path)
}

/// Sends heartbeats to every client.
async fn serve_heartbeats(listener: UnixListener, left: watch::Receiver<bool>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut left = left.clone();
        tasks::spawn(async move {
            let mut beat = interval(HEARTBEAT_INTERVAL);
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
