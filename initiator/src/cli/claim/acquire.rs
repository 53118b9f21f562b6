//! Claims the LUNs for the `claim` subcommand: immediately, after waiting, as a standby or by force. Also
//! builds the error messages for a LUN that is in use.

use std::time::Duration;

use lunkeep_common::claim_format::KeyFlags;
use lunkeep_common::scsi::persistent::Key;
use tokio::time::{Instant, sleep, timeout_at};

use super::super::failure::{Exit, Failure};
use super::Arguments;
use super::handover::{self, Start};
use super::report::{Registrant, Reporter};
use crate::api::open_set::OpenSet;
use crate::cluster::claim::driver::{ClaimError, Claimed, Turn};
use crate::cluster::claim::{self, ClaimKey, EvictionProof, Evidence, Holder, KeyKind};

/// The pause between attempts to claim a LUN that is in use.
const PAUSE: Duration = Duration::from_millis(250);
/// The minimum time allowed for one claim attempt, however short `--wait` is.
const ATTEMPT: Duration = Duration::from_secs(1);
/// The maximum number of successive owners that `--force` fences.
const FORCED_MAX: u32 = 8;
/// The maximum number of consecutive claim attempts that may fail with a command error under `--wait`.
const FAILURES_MAX: u32 = 8;
/// The maximum number of nodes listed in a message.
const NAMED_MAX: usize = 8;

/// Claims the LUNs or, with `--early`, announces this node as their owner's successor.
pub(super) async fn start(
    arguments: &Arguments,
    set: &OpenSet,
    reporter: &Reporter,
) -> Result<Start, Failure> {
    if arguments.early
        && !arguments.force
        && let Some(start) = handover::begin(set, reporter).await?
    {
        return Ok(start);
    }
    Ok(Start::Owner(acquire(arguments, set, reporter).await?))
}

/// Claims the LUNs, honouring `--standby`, `--wait`, `--force` and `--migrate`. Returns the claim's epoch.
pub(super) async fn acquire(
    arguments: &Arguments,
    set: &OpenSet,
    reporter: &Reporter,
) -> Result<u32, Failure> {
    let about = |index| match set.disks() {
        [_] => reporter.clone(),
        _ => reporter.about(arguments.label(index)),
    };
    if arguments.standby {
        return Ok(set
            .stand_by(arguments.standby_timeout(), |index, event| {
                about(index).standby(&set.disks()[index], event)
            })
            .await?);
    }
    let until = arguments.wait.map(|seconds| Instant::now() + Duration::from_secs(seconds.into()));
    let epochs = set
        .take(|turn| {
            let reporter = about(turn.index());
            async move {
                acquire_one(arguments, &turn, until, &reporter)
                    .await
                    .map_err(|failure| reporter.label(failure))
            }
        })
        .await?;
    Ok(epochs.highest())
}

async fn acquire_one(
    arguments: &Arguments,
    turn: &Turn<'_>,
    until: Option<Instant>,
    reporter: &Reporter,
) -> Result<u32, Failure> {
    let lun = turn.disk();
    let (mut victim, mut forced, mut failures, mut waits) = (None, 0, 0, false);
    loop {
        let attempt = async {
            match victim.take() {
                Some(key) => {
                    let evidence = Evidence::Operator { reason: "claim --force".into() };
                    turn.take_over(EvictionProof::new(key, evidence)).await
                }
                None if arguments.migrate => lun.migrate().await,
                None => turn.acquire().await,
            }
        };
        let result = match until {
            Some(until) => {
                let limit = until.max(Instant::now() + ATTEMPT);
                timeout_at(limit, attempt)
                    .await
                    .map_err(|_| unanswered("the target did not respond in time"))?
            }
            None => attempt.await,
        };
        let (holder, from) = match result {
            // If the LUN has no single holder, use key zero as the key to preempt. It selects all
            // registrants.
            Err(ClaimError::Failed(claim::Failure::Busy { holder })) => (holder, holder.or(Some(Key(0)))),
            Err(ClaimError::Failed(claim::Failure::LostRace { now })) => (now, now),
            Err(ClaimError::Failed(claim::Failure::InformationLost)) if arguments.force && forced == 0 => {
                (None, Some(Key(0)))
            }
            // Retry, since the LUN may be briefly not ready, for example during a snapshot revert.
            Err(ClaimError::Failed(claim::Failure::Command { .. }))
                if until.is_some() && failures < FAILURES_MAX =>
            {
                failures += 1;
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            result => return Ok(result?),
        };
        failures = 0;
        if arguments.force && forced < FORCED_MAX && from.is_some() {
            (victim, forced) = (from, forced + 1);
            continue;
        }
        if until.is_none_or(|until| Instant::now() >= until) {
            return Err(held(lun, holder, arguments.release).await);
        }
        if !std::mem::replace(&mut waits, true) {
            let view = lun.look().await.ok();
            let holder = holder.map(|key| Registrant::of(key, lun, view.as_ref()));
            reporter.waiting(holder.as_ref());
        }
        sleep(PAUSE).await;
    }
}

/// Builds the error for a claim attempt that got no response from the target and may still succeed.
pub(super) fn unanswered(why: &str) -> Failure {
    let message =
        format!("{why}; the LUN may now be reserved for this node, whose next claim resumes from there");
    Failure { exit: Exit::Lost, message }
}

/// Builds the error for a LUN that is in use. The message names the holder and suggests what to do.
async fn held(lun: &Claimed, holder: Option<Key>, releases: bool) -> Failure {
    let view = lun.look().await.ok();
    let registrant = |key| Registrant::of(key, lun, view.as_ref());
    let claim = |key| registrant(key).claim;
    let keys = view.iter().flat_map(|view| &view.keys).copied();
    let users: Vec<Key> = keys.filter(|&key| !is_parked(claim(key))).collect();
    let message = match holder {
        Some(key) => {
            let state = match &view {
                _ if is_parked(claim(key)) => "the LUN is not in use, but it is reserved:",
                Some(view) if view.holder == Holder::None => {
                    "the LUN is not reserved, but others are registered:"
                }
                _ => "the LUN is held by",
            };
            let advice = if releases && claim(key).is_some() && !is_parked(claim(key)) {
                "Stop that node and its standbys first; if they are certainly dead, --force fences it".into()
            } else {
                advice(key, claim(key))
            };
            format!("{state} {}. {advice}", registrant(key))
        }
        None if users.is_empty() => "another node claimed the LUN first; try again, or use --wait".into(),
        None => {
            let mut nodes: Vec<String> = users.into_iter().map(|key| registrant(key).to_string()).collect();
            if let Some(more) = nodes.len().checked_sub(NAMED_MAX).filter(|more| *more > 0) {
                nodes.truncate(NAMED_MAX);
                nodes.push(format!("{more} more (--status lists them)"));
            }
            format!(
                "the LUN is shared by {}. Wait until they have left it; if they are certainly dead, --force fences them",
                nodes.join(", ")
            )
        }
    };
    Failure { exit: Exit::Conflict, message }
}

pub(super) fn is_parked(claim: Option<ClaimKey>) -> bool {
    claim.is_some_and(|known| known.kind == KeyKind::Parked)
}

/// Returns advice for the user on how to get the LUN from the holder of `key`.
pub(super) fn advice(key: Key, holder: Option<ClaimKey>) -> String {
    match holder {
        Some(ClaimKey { cluster, .. }) if is_parked(holder) => format!(
            "--cluster {cluster:x} claims it as a node of that cluster, and --force for another one. `claim URL --release --cluster {cluster:x}` \
             frees it for ordinary use"
        ),
        Some(ClaimKey { kind: KeyKind::Handed, .. }) => {
            "That node is about to claim it; if it is dead, --standby or --force takes the LUN".into()
        }
        Some(ClaimKey { cluster, .. }) if KeyFlags::of(key).heartbeat => format!(
            "--wait waits for it, --standby with --cluster {cluster:x} also takes over if it dies, and --force fences it now"
        ),
        Some(_) => "--wait waits for it; if that node is certainly dead, --force fences it".into(),
        None => {
            "The key belongs to other software: `pr status` shows its initiator, and --force fences it".into()
        }
    }
}
