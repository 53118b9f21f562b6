//! Access to the coordinator LUNs. Sessions stay logged in, so that a tie-break does not wait for a login.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::{TargetAddress, url};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{sleep, timeout};

use crate::cluster::claim::driver::wire::{self, RecordPlace};
use crate::cluster::claim::{Answer, Command};
use crate::cluster::membership::{CoordinatorRequest, Proposal, Race, Reply, Verdict};
use crate::iscsi::commands::ModeSenseCaching;
use crate::iscsi::engine::Error;
use crate::iscsi::engine::Initiator;
use crate::iscsi::engine::Session;
use crate::limits::UNIT_ATTENTIONS_MAX;

/// The address of a coordinator LUN.
#[derive(Clone, Debug)]
pub struct CoordinatorUnit {
    /// The initiator port. Its ISID must not be used for anything else.
    pub initiator: Initiator,
    /// The portal.
    pub portal: TargetAddress,
    /// The target.
    pub target: IscsiName,
    /// The LUN. Only its first block is used.
    pub lun: Lun,
}

#[derive(Clone, Debug)]
struct Link {
    session: Session,
    record: RecordPlace,
}

#[derive(Debug)]
struct Coordinator {
    unit: CoordinatorUnit,
    link: Mutex<Option<Link>>,
}

/// The cluster's coordinators, in configuration order.
#[derive(Clone, Debug)]
pub(super) struct Coordinators {
    cluster: NonZeroU16,
    /// The timeout of one command.
    limit: Duration,
    units: Arc<[Coordinator]>,
}

impl Coordinators {
    pub(super) fn new(cluster: NonZeroU16, limit: Duration, units: Vec<CoordinatorUnit>) -> Self {
        let units = units.into_iter().map(|unit| Coordinator { unit, link: Mutex::new(None) }).collect();
        Self { cluster, limit, units }
    }

    /// Keeps a session to each coordinator. Never returns.
    pub(super) async fn keep_sessions(self) {
        loop {
            for coordinator in self.units.iter() {
                let look = coordinator.run(&Command::TestUnitReady);
                if !matches!(timeout(self.limit, look).await, Ok(Ok(_))) {
                    tracing::debug!(target = %coordinator.unit.target, "a coordinator is unreachable");
                    *coordinator.link.lock().await = None;
                }
            }
            sleep(self.limit).await;
        }
    }

    /// Runs the tie-break protocol ([`Race`]) for `proposal` on the coordinator LUNs, after `pause`, until
    /// it ends or the sender of `superseded` is dropped.
    pub(super) async fn ask(
        self,
        proposal: Proposal,
        pause: Duration,
        superseded: oneshot::Receiver<()>,
    ) -> Verdict {
        let count = u8::try_from(self.units.len()).unwrap_or(u8::MAX);
        let mut race = Race::new(self.cluster, proposal, count);
        tokio::select! {
            biased;
            // The next proposal comes before a race has finished yielding. Without the epochs that this one
            // has read, a node whose state is older than the record would never overtake it.
            _ = superseded => race.abandon(),
            verdict = self.race(&mut race, pause) => verdict,
        }
    }

    async fn race(&self, race: &mut Race, pause: Duration) -> Verdict {
        if !pause.is_zero() {
            sleep(pause).await;
        }
        loop {
            let reply = match race.poll() {
                CoordinatorRequest::Done(verdict) => return verdict,
                CoordinatorRequest::Yield => {
                    sleep(self.limit).await;
                    Reply::Good
                }
                CoordinatorRequest::Read { coordinator } => self.run(coordinator, Command::ReadRecord).await,
                CoordinatorRequest::Swap { coordinator, expected, new } => {
                    self.run(coordinator, Command::WriteRecord { expected, new }).await
                }
            };
            race.answer(&reply);
        }
    }

    async fn run(&self, coordinator: u8, command: Command) -> Reply {
        let Some(coordinator) = self.units.get(usize::from(coordinator)) else { return Reply::Unreachable };
        match timeout(self.limit, coordinator.run(&command)).await {
            Ok(Ok(Answer::Block(block))) => Reply::Block(block),
            Ok(Ok(Answer::Good)) => Reply::Good,
            Ok(Ok(Answer::Miscompare)) => Reply::Miscompare,
            Ok(Ok(answer)) => {
                let CoordinatorUnit { portal, target, lun, .. } = &coordinator.unit;
                let url = url::format(portal, target.as_given(), *lun);
                tracing::warn!("the coordinator {url} breaks no tie: {}", explain(answer));
                Reply::Unreachable
            }
            Ok(Err(_)) | Err(_) => {
                *coordinator.link.lock().await = None;
                Reply::Unreachable
            }
        }
    }
}

/// Why a coordinator gave `answer`, and what to do.
fn explain(answer: Answer) -> String {
    const RELEASE: &str = "if the URL is right, run `lunkeep-initiator claim URL --release";
    match answer {
        Answer::Conflict => format!("it is reserved; {RELEASE}`"),
        Answer::InformationLost => format!("its reservations are lost; {RELEASE} --force`"),
        Answer::NotSupported => "it rejects a command; use a LUN that supports COMPARE AND WRITE".into(),
        Answer::Failed(reason) => reason,
        other => format!("it answers {other:?}"),
    }
}

impl Coordinator {
    /// Reads or writes the coordinator LUN's first block, and returns only once its contents are durable.
    /// Data that was only read must be durable too, because it can decide a tie-break.
    async fn run(&self, command: &Command) -> Result<Answer, Error> {
        let link = self.link().await?;
        let answer = self.run_one(&link, command).await?;
        if link.record.force_unit_access {
            return Ok(answer);
        }
        match (command, answer) {
            (Command::ReadRecord, Answer::Block(block)) => self.flush_until_stable(&link, block).await,
            (Command::WriteRecord { new, .. }, Answer::Good) => {
                Ok(match self.flush_until_stable(&link, new.clone()).await? {
                    Answer::Block(block) if block == *new => Answer::Good,
                    Answer::Block(_) => Answer::Miscompare,
                    refusal => refusal,
                })
            }
            (_, answer) => Ok(answer),
        }
    }

    /// Emulates FUA: flushes and rereads the block until a flush leaves it unchanged. A successful flush
    /// alone is not enough, because a restart just before it silently empties the disk's cache.
    async fn flush_until_stable(&self, link: &Link, mut seen: Vec<u8>) -> Result<Answer, Error> {
        loop {
            let flushed = self.run_one(link, &Command::Flush).await?;
            if flushed != Answer::Good {
                return Ok(flushed);
            }
            match self.run_one(link, &Command::ReadRecord).await? {
                Answer::Block(block) if block != seen => seen = block,
                answer => return Ok(answer),
            }
        }
    }

    async fn run_one(&self, Link { session, record }: &Link, command: &Command) -> Result<Answer, Error> {
        let mut answer = Answer::NotSupported;
        for _ in 0..UNIT_ATTENTIONS_MAX {
            let Ok(Some(request)) = wire::request(command, *record) else { break };
            let completion = session.execute("a coordinator request", self.unit.lun, request).await?;
            answer = wire::answer(command, completion);
            if !matches!(answer, Answer::Attention(_)) {
                break;
            }
        }
        Ok(answer)
    }

    async fn link(&self) -> Result<Link, Error> {
        let mut link = self.link.lock().await;
        if let Some(link) = &*link {
            return Ok(link.clone());
        }
        let CoordinatorUnit { initiator, portal, target, lun } = &self.unit;
        let session = initiator.login(portal, target).await?;
        let unit = session.lun(*lun);
        unit.ready().await?;
        let block_len = unit.read_capacity().await?.block_len;
        let force_unit_access = match unit.run(&ModeSenseCaching).await {
            Ok(header) => header.dpo_fua,
            // Assume no FUA support if the caching mode page cannot be read.
            Err(Error::Command { .. }) => false,
            Err(error) => return Err(error),
        };
        let record = RecordPlace { lba: 0, block_len, force_unit_access };
        Ok(link.insert(Link { session, record }).clone())
    }
}
