//! `lock`: runs a command while holding a named lock on a shared LUN, like flock(1).

mod list;

use std::ffi::OsString;
use std::num::NonZeroU16;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use lunkeep_common::text::TargetAddress;
use tokio::time::timeout;

use super::claim;
use super::connection::ConnectionArguments;
use super::failure::{Exit, Failure};
use super::job::{Job, JobArguments, Limits, Outcome, SUPERVISION_HELP, interrupted, unconfirmed};
use super::output;
use super::place::{Place, exit_code};
use super::signals::Signals;
use super::url::{self, Url};
use crate::api::login;
use crate::block::{BlockDevice, Io};
use crate::cli::argument::RedactingParser;
use crate::cluster::claim::driver::{ClaimError, ClaimOptions, Claimed, DiskLayout};
use crate::cluster::claim::{Failure as ClaimFailure, Holder, Mode as ClaimMode};
use crate::cluster::keys::{EvictionProof, Evidence, NodeId};
use crate::cluster::lock::driver::{AcquireError, Lock, LockLun, LockSpace, Locks, LocksConfig};
use crate::cluster::lock::{Mode, Pace, Resource, Span};
use crate::iscsi::session::Timing;
use crate::limits::SHARED_CLAIM_TRIES;
use crate::nbd::{Export, Server};
use crate::tasks;

const NOTES: &str = "\
COMMAND accesses the LUN through NBD_SOCKET or NBD_URI, read-only with --shared. Initiators that do not use
`lock` can no longer write to the LUN.";

const EXIT_CODES: &str = "\
Exit codes:
  that of COMMAND  COMMAND exited
  10               this node was fenced or --path-timeout expired, and COMMAND was stopped
  11               the lock is held by another node; COMMAND was not run
  130              a signal ended the wait; COMMAND was not run
  others           see `lunkeep-initiator --help`";

#[derive(Debug, Args)]
#[command(after_help = format!("{NOTES}\n\n{EXIT_CODES}"))]
#[command(after_long_help = format!("{NOTES}\n\n{SUPERVISION_HELP}\n\n{EXIT_CODES}"))]
pub(super) struct Arguments {
    /// iscsi://[user[%password]@]host[:port]/target/lun
    #[arg(value_parser = RedactingParser(url::parse))]
    url: Url,
    /// Lock name: any name that all users of the LUN agree on, such as a file name.
    #[arg(value_name = "NAME", value_parser = |text: &str| Resource::new(text), required_unless_present = "list")]
    name: Option<Resource>,
    /// Take a shared lock instead of an exclusive one.
    #[arg(long)]
    shared: bool,
    /// Wait at most this many seconds for the lock [default: indefinitely].
    #[arg(long, value_name = "SECONDS", conflicts_with = "no_wait")]
    wait: Option<u64>,
    /// Do not wait for the lock.
    #[arg(long)]
    no_wait: bool,
    /// Lock only the range from A up to but not including B, in any unit that all users agree on.
    #[arg(long, value_name = "A-B", value_parser = span)]
    range: Option<Span>,
    /// Fence a holder that has not responded for this many seconds, and take its locks 2 seconds later, when
    /// its COMMAND is suspended; 0: never.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    holder_timeout: u64,
    /// Stop COMMAND if the target is unreachable, or this process is suspended, for this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = login::PATH_TIMEOUT, value_parser = clap::value_parser!(u64).range(1..=86400))]
    path_timeout: u64,
    #[command(flatten)]
    job: JobArguments,
    /// List lock holders and waiters.
    #[arg(long, conflicts_with_all = ["name", "shared", "wait", "no_wait", "range", "command"])]
    pub(super) list: bool,
    /// Tag that identifies the cluster in reservation keys, 1 to ffff.
    #[arg(long, value_name = "HEX", env = "LUNKEEP_CLUSTER_TAG", default_value = claim::CLUSTER, value_parser = claim::cluster)]
    cluster: NonZeroU16,
    /// This node's number in the cluster. If the node fails, its locks are released [default: derived from
    /// the initiator name].
    #[arg(long, value_name = "N", env = "LUNKEEP_NODE_ID", value_parser = claim::node)]
    node: Option<NodeId>,
    /// Name of this node in the target's log and status [default: the host name].
    #[arg(long, value_name = "NAME", env = "LUNKEEP_NODE")]
    node_name: Option<String>,
    /// Another portal of the target; may be repeated.
    #[arg(long = "portal", value_name = "HOST[:PORT]", value_parser = url::portal)]
    portals: Vec<TargetAddress>,
    /// Keep the locks on this separate LUN of at least 2 MiB. For targets other than Lunkeep; all nodes must name the same LUN.
    #[arg(long, value_name = "URL", value_parser = RedactingParser(url::parse))]
    lock_lun: Option<Url>,
    #[command(flatten)]
    connection: ConnectionArguments,
    /// Command to run while the lock is held.
    #[arg(last = true, value_name = "COMMAND", required_unless_present = "list")]
    command: Vec<OsString>,
}

fn span(text: &str) -> Result<Span, &'static str> {
    let parts = text.split_once('-').and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
    parts
        .and_then(|(start, end)| Span::new(start, end))
        .ok_or("expected two ascending numbers, such as 0-4096")
}

pub(super) async fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let Some(name) = &arguments.name else {
        list::run(arguments).await?;
        return Ok(Exit::Success.into());
    };
    let mut signals = Signals::listen_as_supervisor()?;
    let Some(joined) = signals.unless_stopped(join(arguments)).await else { return Ok(interrupted()) };
    let (claimed, lock_lun, space) = joined?;
    let luns = [Some(&claimed), lock_lun.as_ref()];
    let locks = match Locks::start(space, config(arguments.holder_timeout)) {
        Ok(locks) => locks,
        Err(error) => {
            signals.tidy(timeout(arguments.connection.limit(), leave(None, luns))).await;
            return Err(error.into());
        }
    };
    let result = match wait(arguments, &locks, name, &mut signals).await {
        Ok(Some(lock)) => {
            match hold(arguments, name, (&claimed, lock_lun.as_ref()), lock, &mut signals).await {
                Ok(Held::Released(code)) => Ok(code),
                Ok(Held::Kept(failure)) => return Err(failure),
                Err(failure) => Err(failure),
            }
        }
        Ok(None) => Ok(interrupted()),
        Err(failure) => Err(failure),
    };
    // A failure to release the lock is no error, because other nodes break the lock when they need it.
    let leaving = timeout(arguments.connection.limit(), leave(Some(&locks), luns));
    if signals.tidy(leaving).await.is_none() {
        output::note(format_args!(
            "note: the target has not answered, so other nodes may have to wait for their --holder-timeout to get {name}"
        ));
    }
    result
}

fn second_signal_error() -> Failure {
    let message = "stopped by a second signal; unflushed writes may be lost, and other nodes must fence this node to get the lock";
    Failure { exit: Exit::Lost, message: message.into() }
}

async fn leave(locks: Option<&Locks>, luns: [Option<&Claimed>; 2]) {
    if let Some(locks) = locks {
        locks.leave().await;
    }
    for lun in luns.into_iter().flatten() {
        drop(lun.park().await);
        lun.close().await;
    }
}

impl Arguments {
    /// Logs in to the LUN without claiming it. This process gets its own initiator port and reservation key.
    async fn open(
        &self,
        url: &Url,
        slot: u16,
        incarnation: u32,
        layout: DiskLayout,
    ) -> Result<Claimed, Failure> {
        let mode = ClaimMode::Shared { incarnation };
        let claimant = login::Claimant { cluster: self.cluster, node: self.node, mode };
        let login = login::Login { node_name: self.node_name.clone(), ..self.connection.login() };
        let mut config = login.claim_session(url, slot, claimant).await?;
        let lun = &mut config.lun;
        // Send a NOP-Out ping after only one second without traffic. A healthy session is rarely idle that
        // long, because a lock holder polls the target several times a second.
        lun.engine.timing.silence = Duration::from_secs(1);
        if !self.portals.is_empty() {
            // Use short timeouts, so that path failover completes before other nodes' --holder-timeout
            // expires.
            lun.engine.timing = Timing { command: lun.engine.timing.command, ..Timing::tight() };
        }
        lun.limits.path = Duration::from_secs(self.path_timeout);
        lun.limits.request = lun.limits.request.max(lun.limits.path * 2);
        if url.target == self.url.target {
            lun.portals.extend(self.portals.iter().cloned());
        }
        let mut options = ClaimOptions::default();
        options.layout = layout;
        // Unlike --holder-timeout, this is the same on all nodes.
        options.lease_timeout = self.job.lease_timeout(Claimed::STANDBY_TIMEOUT);
        Ok(Claimed::open_with(config, options).await?)
    }
}

/// Claims the data LUN, and the `--lock-lun` if given, in shared mode. Checks first that the LUNs can be used
/// for locking, because a claim blocks the writes of other initiators.
async fn join(arguments: &Arguments) -> Result<(Claimed, Option<Claimed>, Arc<dyn LockSpace>), Failure> {
    let incarnation = getrandom::u32()?;
    let Some(url) = &arguments.lock_lun else {
        let data = arguments.open(&arguments.url, 0, incarnation, DiskLayout::Auto).await?;
        share_for_locks(&data).await?;
        return Ok((data.clone(), None, Arc::new(data)));
    };
    let data = arguments.open(&arguments.url, 0, incarnation, DiskLayout::WholeDisk).await?;
    let locks = arguments.open(url, 1, incarnation, DiskLayout::Auto).await?;
    if locks.geometry().identity == data.geometry().identity {
        return Err(Failure::usage("--lock-lun names the data LUN itself"));
    }
    let space = LockLun::new(data.clone(), locks.clone())
        .ok_or_else(|| Failure::usage("this target stores the LUN's locks itself; leave out --lock-lun"))?;
    share_for_locks(&locks).await?;
    if let Err(failure) = share(&data).await {
        leave(None, [None, Some(&locks)]).await;
        return Err(failure);
    }
    Ok((data, Some(locks), Arc::new(space)))
}

async fn share_for_locks(lun: &Claimed) -> Result<(), Failure> {
    // Fail before claiming if the LUN has no space set aside for locks. Skip the check under a single-holder
    // reservation, which may block the reads that look for that space in the LUN's last MiB.
    if lun.locks().blocks() == 0 && !matches!(lun.look().await?.holder, Holder::One { .. }) {
        return Err(AcquireError::NoRoom.into());
    }
    share(lun).await
}

async fn share(lun: &Claimed) -> Result<(), Failure> {
    let mut tries = 0;
    loop {
        match lun.acquire().await {
            // Retry: this node only lost a race with another joining node, and was not fenced.
            Err(ClaimError::Failed(ClaimFailure::LostRace { .. })) if tries < SHARED_CLAIM_TRIES => {
                tries += 1
            }
            result => return Ok(result.map(drop)?),
        }
    }
}

fn config(holder_timeout: u64) -> LocksConfig {
    let silence = Duration::from_secs(holder_timeout);
    let reason = format!("no response for {holder_timeout} seconds");
    let judge = move |owner| {
        output::note(format_args!("note: fenced the holder with key {owner}: {reason}"));
        Some(EvictionProof::new(owner, Evidence::Operator { reason: reason.clone() }))
    };
    LocksConfig {
        pace: Pace { silence, ..Pace::default() },
        judge: if holder_timeout == 0 { None } else { Some(Box::new(judge)) },
        ..LocksConfig::default()
    }
}

/// Acquires the lock. Returns `None` if a signal arrives first.
async fn wait(
    arguments: &Arguments,
    locks: &Locks,
    name: &Resource,
    signals: &mut Signals,
) -> Result<Option<Lock>, Failure> {
    let mode = if arguments.shared { Mode::Shared } else { Mode::Exclusive };
    let span = arguments.range.unwrap_or(Span::ALL);
    let held = |seconds| {
        let message = format!("{name} was held by others for {seconds} seconds");
        Failure { exit: Exit::Locked, message }
    };
    let acquire = async {
        match arguments.wait {
            _ if arguments.no_wait => Ok(locks.try_acquire(name, span, mode).await?),
            None => Ok(locks.acquire(name, span, mode).await?),
            Some(seconds) => {
                let acquired = timeout(Duration::from_secs(seconds), locks.acquire(name, span, mode)).await;
                Ok(acquired.map_err(|_| held(seconds))??)
            }
        }
    };
    signals.unless_stopped(acquire).await.transpose()
}

/// How [`hold`] ended.
enum Held {
    /// The command has exited with this code, or a signal has kept it from starting.
    Released(ExitCode),
    /// The lock was not released, because a write may still be in flight. Other nodes must fence this node to
    /// get the lock.
    Kept(Failure),
}

/// Runs the command, and releases the lock once its writes are flushed.
async fn hold(
    arguments: &Arguments,
    name: &Resource,
    (claimed, lock_lun): (&Claimed, Option<&Claimed>),
    lock: Lock,
    signals: &mut Signals,
) -> Result<Held, Failure> {
    let (place, socket) = Place::bind(None)?;
    let export = Export {
        name: String::new(),
        description: name.to_string(),
        read_only: arguments.shared || claimed.geometry().read_only,
        device: Arc::new(claimed.clone()),
    };
    let server = Server::new(socket, export)?;
    let (end, writes_lost, serving) = (server.end(), server.writes_lost(), tasks::spawn(server.run()));
    let mut variables = place.variables("");
    variables.push(("LUNKEEP_LOCK", name.to_string().into()));
    let patience = Duration::from_secs(arguments.path_timeout);
    let leases = [Some(claimed), lock_lun].into_iter().flatten().map(Claimed::lease).collect();
    let limits = Limits { stall: Some(patience), leases, ..Limits::default() };
    let job = Job::start(&arguments.command, variables, arguments.job, limits, signals).await?;
    let Some(mut job) = job else { return Ok(Held::Released(interrupted())) };
    let lost = |reason: &str| Failure {
        exit: Exit::ClaimLost,
        message: format!("{reason} while it held {name}, and the command was stopped"),
    };
    let unreachable = async {
        tokio::select! {
            () = unconfirmed(claimed, patience) => {}
            () = unconfirmed(lock_lun.unwrap_or(claimed), patience) => {}
        }
    };
    let (failure, keep) = tokio::select! {
        outcome = job.wait(signals) => match outcome {
            Outcome::Finished => (None, false),
            Outcome::Expired(reason) => (Some(lost(&reason)), false),
            Outcome::Abandoned => (Some(second_signal_error()), true),
        },
        () = lock.ended() => (Some(lost("this node was fenced")), false),
        () = writes_lost.cancelled() => (None, false),
        () = unreachable => {
            let reason = format!("this node could not reach the target for {} s", patience.as_secs());
            (Some(lost(&reason)), true)
        }
    };
    if failure.is_some() {
        job.revoke();
    }
    job.stop(signals).await;
    end.cancel();
    let flushed = async {
        let served = serving.await;
        if arguments.shared { Ok(served) } else { claimed.submit(Io::Flush).await.map(|_| served) }
    };
    let flushed = tokio::select! {
        biased;
        () = std::future::ready(()), if keep || job.is_abandoned() => None,
        flushed = flushed => Some(flushed),
        () = signals.second() => None,
    };
    let Some(flushed) = flushed else {
        std::mem::forget(lock);
        return Ok(Held::Kept(failure.unwrap_or_else(second_signal_error)));
    };
    // Release the lock in the background. `leave` later waits for the release to complete.
    drop(lock);
    if writes_lost.is_cancelled() {
        let message = format!("the target has lost unflushed writes while this node held {name}");
        return Err(Failure { exit: Exit::ClaimLost, message });
    }
    let served = failure.map_or(flushed.map_err(Failure::from), Err)?;
    Ok(Held::Released(exit_code(job.exit_code()?, served)?))
}

impl From<AcquireError> for Failure {
    fn from(error: AcquireError) -> Self {
        let exit = match error {
            AcquireError::Held { .. } => Exit::Locked,
            AcquireError::Failed(_) | AcquireError::NoRoom => Exit::Device,
            AcquireError::Ended => Exit::ClaimLost,
        };
        Self { exit, message: error.to_string() }
    }
}
