//! Access to the coordinator LUNs. Sessions stay logged in, so that a tie-break does not wait for a login.

use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::{Lun, vpd};
use lunkeep_common::text::{TargetAddress, url};
use tokio::sync::{Mutex, oneshot};
use tokio::time::{sleep, timeout};

use super::identities::Identities;
use super::winners::Winners;
use crate::block::delivery::designators;
use crate::cluster::claim::driver::wire::{self, RecordPlace};
use crate::cluster::claim::{Answer, Command};
use crate::cluster::membership::{Config, CoordinatorRequest, Proposal, Race, Reply, Verdict};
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
    index: usize,
    identities: Identities,
    link: Mutex<Option<Link>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Survey,
    Record,
    TieBreak,
}

/// The cluster's coordinators, in configuration order.
#[derive(Clone, Debug)]
pub(super) struct Coordinators {
    cluster: NonZeroU16,
    /// The timeout of one command.
    limit: Duration,
    identities: Identities,
    units: Arc<[Coordinator]>,
    pub(super) winners: Arc<parking_lot::Mutex<Winners>>,
}

impl Coordinators {
    pub(super) fn new(config: &Config, units: Vec<CoordinatorUnit>, identities: &Identities) -> Self {
        let coordinator = |(index, unit)| Coordinator {
            unit,
            index,
            identities: identities.clone(),
            link: Mutex::new(None),
        };
        let units = units.into_iter().enumerate().map(coordinator).collect();
        Self {
            cluster: config.cluster,
            limit: config.timing.limit(),
            identities: identities.clone(),
            units,
            winners: Arc::new(parking_lot::Mutex::new(Winners::new(config.cluster, config.node))),
        }
    }

    /// Keeps a session to each coordinator. Never returns.
    pub(super) async fn keep_sessions(self) {
        loop {
            for coordinator in self.units.iter() {
                let look = async {
                    coordinator.run(&Command::TestUnitReady).await?;
                    // The target may serve another disk under the same number.
                    coordinator.identify(&coordinator.link().await?.session).await
                };
                if !matches!(timeout(self.limit, look).await, Ok(Ok(()))) {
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
        let purpose = match proposal {
            Proposal { epoch: 0, .. } => Purpose::Survey,
            Proposal { agreed: true, .. } => Purpose::Record,
            Proposal { agreed: false, .. } => Purpose::TieBreak,
        };
        let mut race = Race::new(self.cluster, proposal, count);
        tokio::select! {
            biased;
            // The next proposal comes before a race has finished yielding. Without the epochs that this one
            // has read, a node whose state is older than the record would never overtake it.
            _ = superseded => race.abandon(),
            verdict = self.race(&mut race, purpose, pause) => verdict,
        }
    }

    async fn race(&self, race: &mut Race, purpose: Purpose, pause: Duration) -> Verdict {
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
                CoordinatorRequest::Read { coordinator }
                    if purpose == Purpose::TieBreak && !self.identities.is_shared(coordinator.into()) =>
                {
                    Reply::Unreachable
                }
                CoordinatorRequest::Read { coordinator } => {
                    match self.run(coordinator, Command::ReadRecord).await {
                        Reply::Block(block) if self.identities.is_foreign(coordinator.into(), &block) => {
                            race.skip(&block);
                            continue;
                        }
                        Reply::Block(block) => {
                            self.winners.lock().note_block(coordinator, &block);
                            Reply::Block(block)
                        }
                        reply => reply,
                    }
                }
                CoordinatorRequest::Swap { coordinator, expected, mut new } => {
                    // New nodes survey before they know each other's marks.
                    if purpose != Purpose::Survey {
                        self.identities.mark(coordinator.into(), &mut new);
                    }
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
        other => format!("a command ended with {other}"),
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

    /// Reads the disk's identity, if it has one.
    async fn identify(&self, session: &Session) -> Result<(), Error> {
        match session.lun(self.unit.lun).vital_product_data(vpd::DEVICE_IDENTIFICATION).await {
            Ok(page) => {
                if let Some(identity) = designators(&page).first() {
                    self.identities.set_disk(self.index, identity);
                }
                Ok(())
            }
            Err(Error::Command { .. }) => Ok(()),
            Err(error) => Err(error),
        }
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
        self.identify(&session).await?;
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
