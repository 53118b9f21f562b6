//! `bench`: a load generator for a LUN.
//!
//! ```text
//! arguments -> Plan -> one Worker per session, all on one thread -> merged Stats -> Report
//! ```
//!
//! The generator must be cheaper than the target that it measures. Sessions are therefore driven inline
//! ([`Direct`](crate::iscsi::engine::Direct)), all responses from one receive are processed before the next
//! commands go out in one write, and the clock is read once per batch. The report includes the generator's
//! own CPU time, which shows when it was the bottleneck. At queue depth 1 that includes busy polling.
//!
//! The data that is read is not verified.

mod plan;
mod processor;
mod report;
mod stats;
mod worker;

use std::time::{Duration, Instant};

use clap::Args;
use lunkeep_common::name::{IscsiName, Isid};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use self::plan::{Pattern, Plan};
use self::processor::CpuTime;
use self::report::Report;
use self::stats::Stats;
use self::worker::{Window, Worker};
use super::connection::ConnectionArguments;
use super::failure::Failure;
use super::transfer::prepare;
use super::url::Url;
use super::{output, size, url};
use crate::cli::argument::{RedactingParser, seconds};
use crate::iscsi::engine::{Direct, Identity, Initiator};
use crate::limits::{BENCH_SESSIONS_MAX, TASKS_MAX, TRANSFER_LEN_MAX};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// iscsi://[user[%password]@]host[:port]/target/lun
    #[arg(value_parser = RedactingParser(url::parse))]
    url: Url,
    /// I/O pattern. In sequential patterns each session uses its own part of the tested range (--span).
    #[arg(long, value_enum, default_value = "randread")]
    pattern: Pattern,
    /// Percentage of reads in the `mixed` pattern [default: 70].
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(0..=100))]
    read_share: Option<u8>,
    /// Bytes per command, a multiple of the LUN's block size; K, M, G and T are powers of 1024.
    #[arg(long = "request-size", value_name = "BYTES", default_value = "4K", value_parser = size::parse)]
    block_size: u64,
    /// Commands in flight per session, 1 to 256.
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=TASKS_MAX as i64))]
    queue_depth: u16,
    /// Number of sessions, 1 to 1000. Each has one connection, and one thread drives them all.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(BENCH_SESSIONS_MAX)))]
    sessions: u16,
    /// Require CRC32C header and data digests; same as --header-digest crc32c --data-digest crc32c.
    #[arg(long, conflicts_with_all = ["header_digest", "data_digest"])]
    digests: bool,
    /// Measurement time in seconds, 0.1 to 86400.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = time)]
    time: Duration,
    /// Warm-up time in seconds, 0 to 86400.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = warmup)]
    warmup: Duration,
    /// Use only this many bytes from the start of the LUN [default: all].
    #[arg(long, value_name = "BYTES", value_parser = size::parse)]
    span: Option<u64>,
    /// Allow patterns that write. This DESTROYS the data in the tested range (--span).
    #[arg(long)]
    destructive: bool,
    /// Also measure the CPU time of the process PID, for example a local target.
    #[arg(long, value_name = "PID")]
    pid: Option<u32>,
    /// Random seed, to repeat the same addresses [default: random].
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

fn time(text: &str) -> Result<Duration, &'static str> {
    let time = warmup(text).ok().filter(|time| *time >= Duration::from_millis(100));
    time.ok_or("not between 0.1 and 86400 seconds")
}

fn warmup(text: &str) -> Result<Duration, &'static str> {
    seconds(text).filter(|time| *time <= Duration::from_secs(86400)).ok_or("not between 0 and 86400 seconds")
}

impl Arguments {
    /// Validates the arguments that do not depend on the LUN.
    fn check(&self) -> Result<(), Failure> {
        if self.pattern.writes() && !self.destructive {
            return Err(Failure::usage(format!(
                "--pattern {} destroys the data on the LUN; add --destructive to allow that",
                self.pattern
            )));
        }
        if self.read_share.is_some() && self.pattern != Pattern::Mixed {
            return Err(Failure::usage("--read-share requires --pattern mixed"));
        }
        if self.block_size > u64::from(TRANSFER_LEN_MAX) {
            return Err(Failure::usage(format!(
                "--request-size is above {}",
                size::show(TRANSFER_LEN_MAX.into())
            )));
        }
        Ok(())
    }

    fn initiator(&self, identity: Identity) -> Result<Initiator, Failure> {
        self.connection.initiator(identity, &self.url, self.digests)
    }
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    arguments.check()?;
    // Check `--pid` now rather than after the run.
    let mut processes = vec![None];
    processes.extend(arguments.pid.map(Some));
    processes.iter().try_for_each(|&process| CpuTime::of(process).map(drop))?;

    let seed = match arguments.seed {
        Some(seed) => seed,
        None => getrandom::u64()?,
    };
    let node = arguments.connection.node(&arguments.url)?;
    let ports =
        Ports { name: node.name.clone(), seed: u32::try_from(getrandom::u64()? >> 40).unwrap_or_default() };
    let plan = {
        let initiator = arguments.initiator(ports.identity(0))?;
        let lun = initiator.login(&arguments.url.portal, &arguments.url.target).await?.lun(arguments.url.lun);
        let unit = prepare(&lun).await?;
        lun.session().clone().logout().await?;
        Plan::new(arguments, unit, seed)?
    };

    let mut workers = Vec::new();
    for session in 0..arguments.sessions {
        let direct = log_in(arguments, &ports, session).await?;
        workers.push(Worker::start(direct, arguments.url.lun, plan.share(session)).await?);
    }
    let start = Instant::now() + arguments.warmup;
    let window = Window { start, end: start + arguments.time };
    let mut running = JoinSet::new();
    for worker in workers {
        running.spawn(worker.run(window));
    }
    let measure = || processes.iter().map(|&process| CpuTime::of(process)).collect::<Result<Vec<_>, _>>();
    let mut all_stats: Vec<Stats> = Vec::new();
    collect_results(&mut running, &mut all_stats, sleep_until(window.start.into())).await?;
    let before = measure()?;
    collect_results(&mut running, &mut all_stats, sleep_until(window.end.into())).await?;
    let after = measure()?;
    collect_results(&mut running, &mut all_stats, std::future::pending()).await?;
    let used = before.iter().zip(&after).map(|(before, after)| after.since(before)).collect();
    let report = Report::new(arguments, &plan, &all_stats, used);
    if arguments.connection.json {
        output::json(&report)
    } else {
        output::lines(&report)
    }
    Ok(())
}

/// Collects the sessions' results until `end` resolves or all have finished. The first failure aborts the
/// run.
async fn collect_results(
    running: &mut JoinSet<Result<Stats, Failure>>,
    all_stats: &mut Vec<Stats>,
    end: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut end = std::pin::pin!(end);
    loop {
        tokio::select! {
            () = &mut end => return Ok(()),
            ended = running.join_next() => match ended {
                Some(Ok(stats)) => all_stats.push(stats?),
                Some(Err(error)) => return Err(Failure::local(format!("internal task failed: {error}"))),
                None => return Ok(()),
            }
        }
    }
}

/// Generates the sessions' initiator ports. Uses random ISIDs instead of this node's persistent ISIDs,
/// because a benchmark holds no reservation and must not reinstate one of this node's sessions.
struct Ports {
    name: IscsiName,
    /// The 24 random bits of the ISID.
    seed: u32,
}

impl Ports {
    /// An ISID of type 10b (random), with the session number as its qualifier (RFC 7143 §11.12.5).
    fn identity(&self, session: u16) -> Identity {
        let ([_, a, b, c], [high, low]) = (self.seed.to_be_bytes(), session.to_be_bytes());
        Identity { name: self.name.clone(), isid: Isid([0x80, a, b, c, high, low]) }
    }
}

async fn log_in(arguments: &Arguments, ports: &Ports, session: u16) -> Result<Direct, Failure> {
    let initiator = arguments.initiator(ports.identity(session))?;
    let login = initiator.login_direct(&arguments.url.portal, &arguments.url.target).await;
    login.map_err(|error| Failure::from(error).while_doing(format_args!("session {}", session + 1)))
}

#[cfg(test)]
mod tests;
