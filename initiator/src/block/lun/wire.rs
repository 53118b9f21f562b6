//! A session that is there, and how one comes about: connection, login, and a look at what is behind it.

use std::num::NonZeroU128;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::PortalGroupTag;
use lunkeep_common::pdu::task_management::TaskManagementResult;
use lunkeep_common::scsi::{Lun as LunNumber, Sense};
use rustc_hash::FxHashMap;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::UnitId;
use super::config::{LunConfig, OpenError};
use super::identity::PortInUse;
use super::roaming;
use crate::block::delivery::{CommandId, Ended, Loss, Probe, ProbeStep, Shape};
use crate::iscsi::commands::Completion;
use crate::iscsi::engine::{Dialed, Direct, Error, Initiator, LostCause, SessionInfo};
use crate::iscsi::session::{Event, SessionError, TaskFailure, Ticket};
use crate::limits::{ACTIVE_PORT_POLL, ACTIVE_PORT_WAIT, RELOGIN_LIMIT_MIN};

/// Who waits for a ticket.
pub(super) enum Owner {
    Request(CommandId),
    Probe {
        /// As for [`Owner::Raw`]; none of a unit that is not there yet.
        after: Option<CommandId>,
    },
    Raw {
        id: u64,
        /// The last command of a request that was sent before it.
        after: CommandId,
        operation: &'static str,
        reply: oneshot::Sender<Result<Completion, Error>>,
    },
    Manage {
        reply: oneshot::Sender<Result<TaskManagementResult, Error>>,
    },
    /// The flush before a logout, and what it covers.
    LastFlush {
        covers: u64,
    },
}

/// A session, and who waits for what.
pub(super) struct Wire {
    pub(super) direct: Direct,
    pub(super) info: SessionInfo,
    /// Of its portal in the configuration.
    pub(super) portal: usize,
    pub(super) owners: FxHashMap<Ticket, (UnitId, Owner)>,
    /// How often all was flushed because the target wants a logout.
    pub(super) last_flushes: u32,
    /// The relative target port, for a LUN that may change it.
    pub(super) target_port: Option<u16>,
    /// The portal for which this session is being left.
    pub(super) successor: Option<usize>,
}

/// What a login brought.
pub(super) struct Opened {
    pub(super) wire: Wire,
    /// A unit that has said what it is.
    pub(super) first: Found,
    /// Others that have.
    pub(super) more: Vec<Found>,
    /// Those that have yet to.
    pub(super) questions: Vec<Question>,
    /// Those that cannot be used.
    pub(super) failed: Vec<(UnitId, OpenError)>,
}

/// What a unit is.
pub(super) struct Found {
    pub(super) unit: UnitId,
    pub(super) lun: LunNumber,
    pub(super) shape: Shape,
    pub(super) cache_id: Option<NonZeroU128>,
    /// What the session was told by it first.
    pub(super) news: Vec<Sense>,
}

/// A unit that is looked for.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    pub(super) unit: UnitId,
    pub(super) lun: LunNumber,
    pub(super) identity: Option<String>,
    /// See [`Probe::assuming`].
    pub(super) assumed: Option<Shape>,
}

/// A unit attention or deferred error, and of which unit.
pub(super) type Told = (UnitId, Sense);

/// What must be found behind a login after the first.
#[derive(Clone, Debug)]
pub(super) struct Expected {
    pub(super) group: Option<PortalGroupTag>,
    /// The relative target port of `group`, if other groups may be used.
    pub(super) roams_from: Option<u16>,
    pub(super) units: Vec<Wanted>,
    /// Takes what they tell of. A device tells each once, and a login that fails afterwards must not take it along.
    pub(super) told: UnboundedSender<Told>,
}

impl Expected {
    /// Another group is usable only if both the nexus and the logical unit can be identified.
    fn may_roam_to(&self, port: Option<u16>) -> bool {
        let named = |unit: &Wanted| unit.identity.as_ref().is_some_and(|identity| !identity.is_empty());
        self.roams_from.zip(port).is_some_and(|(from, to)| from != to) && self.units.iter().all(named)
    }
}

/// A unit that is asked what it is.
pub(super) struct Question {
    wanted: Wanted,
    probe: Probe,
    /// Its command under way.
    command: Option<Ticket>,
}

impl Question {
    pub(super) fn new(mut wanted: Wanted) -> Self {
        Self { probe: Probe::assuming(wanted.assumed.take()), wanted, command: None }
    }

    pub(super) const fn unit(&self) -> UnitId {
        self.wanted.unit
    }

    /// Sends the next command, `after` the last one of a request. `None` while there is no answer yet.
    pub(super) fn go_on(
        &mut self,
        wire: &mut Wire,
        after: Option<CommandId>,
    ) -> Option<Result<Found, OpenError>> {
        if self.command.is_some() {
            return None;
        }
        let Wanted { unit, lun, identity, .. } = &self.wanted;
        let (unit, lun) = (*unit, *lun);
        match self.probe.poll(now()) {
            ProbeStep::Send(_, request) => {
                // A session that takes no more commands has some under way, and this goes on when one of them ends.
                if let Ok(ticket) = wire.direct.submit(lun, request) {
                    wire.owners.insert(ticket, (unit, Owner::Probe { after }));
                    self.command = Some(ticket);
                }
                None
            }
            ProbeStep::Wait(_) => None,
            ProbeStep::Done(shape) => {
                let (found, wanted) = (&shape.geometry.identity, identity.as_ref());
                Some(match wanted.filter(|&wanted| wanted != found) {
                    None => {
                        let (cache_id, news) = (self.probe.cache_id(), self.probe.take_news());
                        Ok(Found { unit, lun, shape: *shape, cache_id, news })
                    }
                    Some(wanted) => {
                        let (found, wanted) = (found.clone(), wanted.clone());
                        Err(OpenError::Identity { lun, portal: wire.info.portal.clone(), found, wanted })
                    }
                })
            }
            ProbeStep::Failed(error) => {
                let (portal, error) = (wire.info.portal.clone(), Arc::new(error));
                Some(Err(OpenError::Probe { lun, portal, error }))
            }
        }
    }

    /// Whether this command is the one that is under way.
    pub(super) fn waits_for(&self, ticket: Ticket) -> bool {
        self.command == Some(ticket)
    }

    /// Its command has ended.
    pub(super) fn handle(&mut self, result: Result<Completion, TaskFailure>) {
        self.command = None;
        self.probe.handle(ended(result), now());
    }

    /// Whether it is the unit that is wanted, whatever else could not be found out.
    pub(super) fn is_wanted_one(&self) -> bool {
        self.wanted.identity.as_deref() == Some(self.probe.identity())
    }

    /// Unit attentions and deferred errors since this was asked last.
    pub(super) fn take_news(&mut self) -> Vec<Sense> {
        self.probe.take_news()
    }

    /// When it goes on although nothing happens.
    pub(super) fn wait(&self) -> Option<std::time::Instant> {
        self.probe.wait().filter(|_| self.command.is_none())
    }
}

/// Names the LUN that a session is opened for.
const FIRST: UnitId = 0;

/// Tries each portal once. A LUN that `roams` over several tries again while a port reports that it is not active, as in a takeover.
pub(super) async fn open(config: &LunConfig, roams: bool) -> Result<(Opened, PortInUse), OpenError> {
    let initiator = Initiator::new(config.engine.clone());
    let mut last = OpenError::NoPortal(config.target.clone());
    let mut deadline = None;
    loop {
        let mut inactive = false;
        for (index, portal) in config.portals.iter().enumerate() {
            let tried = async {
                let dialed = initiator.dial(portal).await?;
                log_in(&initiator, config, index, dialed, None, roams).await
            };
            match tried.await {
                Ok((opened, Some(port))) => return Ok((opened, port)),
                // A login without an expectation takes the port.
                Ok((_, None)) => {}
                Err(error @ OpenError::PortInUse { .. }) => return Err(error),
                Err(error) => last = error,
            }
            inactive |= roaming::is_inactive_port(&last);
        }
        let deadline = *deadline.get_or_insert_with(|| Instant::now() + ACTIVE_PORT_WAIT);
        if !(roams && inactive && config.portals.len() > 1) || Instant::now() >= deadline {
            return Err(last);
        }
        tokio::time::sleep(ACTIVE_PORT_POLL).await;
    }
}

/// Logs in over a connection and looks what is there.
pub(super) async fn log_in(
    initiator: &Initiator,
    config: &LunConfig,
    portal: usize,
    dialed: Dialed,
    expected: Option<Expected>,
    roams: bool,
) -> Result<(Opened, Option<PortInUse>), OpenError> {
    let (mut direct, info) = initiator.login_over(dialed, &config.target).await?;
    direct.leave_last_word();
    if roams {
        // A claim's heartbeats and pings must not wait behind its data.
        direct.start_pacing();
    }
    let at = info.portal.clone();
    let group = info.portal_group;
    let port = match expected {
        // The task has it.
        Some(_) => None,
        // Before anything else: whoever uses it has just been thrown out, and is about to come back.
        None => {
            let port = PortInUse::take(&config.engine.identity, &config.target, group);
            Some(port.ok_or(OpenError::PortInUse { group })?)
        }
    };
    let short = |error| match error {
        OpenError::Engine(error @ Error::Lost { .. }) => OpenError::Short(error),
        other => other,
    };
    let target_port = if roams { roaming::target_port(&mut direct, config.lun).await } else { Ok(None) };
    let target_port = target_port.map_err(|error| short(error.into()))?;
    if let Some(expected) = &expected
        && expected.group != group
        && !expected.may_roam_to(target_port)
    {
        return Err(OpenError::PortalGroup { portal: at, found: group, wanted: expected.group });
    }
    let first = || Wanted {
        unit: FIRST,
        lun: config.lun,
        identity: config.identity.clone(),
        assumed: config.policy.is_some().then(Probe::unknown_shape),
    };
    let (units, told) = match expected {
        Some(expected) => (expected.units, Some(expected.told)),
        None => (vec![first()], None),
    };
    let owners = FxHashMap::default();
    let wire = Wire { direct, info, portal, owners, last_flushes: 0, target_port, successor: None };
    Ok((look(wire, units, told).await.map_err(short)?, port))
}

/// Asks all units at once what they are, until one has said it: the session is worth having then, and the others may take their time.
async fn look(
    mut wire: Wire,
    units: Vec<Wanted>,
    told: Option<UnboundedSender<Told>>,
) -> Result<Opened, OpenError> {
    let mut questions: Vec<_> = units.into_iter().map(Question::new).collect();
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    loop {
        questions.retain_mut(|question| match question.go_on(&mut wire, None) {
            None => true,
            Some(answer) => {
                match answer {
                    Ok(unit) => found.push(unit),
                    Err(error) => failed.push((question.unit(), error)),
                }
                false
            }
        });
        if let Some(first) = found.pop() {
            return Ok(Opened { wire, first, more: found, questions, failed });
        }
        if questions.is_empty()
            && let Some((_, error)) = failed.pop()
        {
            return Err(error);
        }
        wire.direct.turn_until(questions.iter().filter_map(Question::wait).min()).await?;
        while let Some(event) = wire.direct.poll_event() {
            match event {
                Event::Command { ticket, result } => {
                    wire.owners.remove(&ticket);
                    if let Some(question) = questions.iter_mut().find(|question| question.waits_for(ticket)) {
                        question.handle(result);
                        if let Some(told) = &told {
                            for sense in question.take_news() {
                                // Who listened is gone, and with him who would have to know.
                                let _ = told.send((question.unit(), sense));
                            }
                        }
                    }
                }
                Event::LoggedOut => {
                    let cause = LostCause::Session(SessionError::LoggedOut);
                    return Err(Error::Lost { portal: wire.info.portal, cause }.into());
                }
                _ => {}
            }
        }
    }
}

/// The end of a command as the state machine takes it.
pub(super) fn ended(result: Result<Completion, TaskFailure>) -> Ended {
    match result {
        Ok(completion) => Ended::Completed(completion),
        Err(TaskFailure::TimedOut { sent: false }) => Ended::NeverSent,
        Err(TaskFailure::Rejected { .. }) => Ended::Refused,
        Err(
            TaskFailure::TimedOut { sent: true }
            | TaskFailure::Aborted
            | TaskFailure::NotReassigned { .. }
            | TaskFailure::Target { .. }
            | TaskFailure::Response(_),
        ) => Ended::Gone,
    }
}

impl Wire {
    /// Gives up the command of a unit whose owner is the one that is meant.
    pub(super) fn abort(&mut self, unit: UnitId, is_meant: impl Fn(&Owner) -> bool) {
        let meant = self.owners.iter().find(|(_, (of, owner))| *of == unit && is_meant(owner));
        if let Some((&ticket, _)) = meant {
            self.direct.abort(ticket);
        }
    }

    /// Whether the target wants a logout, or a better portal was found.
    pub(super) fn is_leaving(&self) -> bool {
        self.direct.machine().is_logout_wanted() || self.successor.is_some()
    }

    /// What its loss means for the next login.
    pub(super) fn loss(&self, error: &Error) -> Loss {
        let agreed = Duration::from_secs(self.direct.machine().parameters().default_time2wait.into());
        let loss = loss(error, agreed);
        Loss { by_target: loss.by_target && self.successor.is_none(), ..loss }
    }
}

/// What the loss of a session means for the next login, if this Time2Wait was agreed.
pub(super) fn loss(error: &Error, agreed: Duration) -> Loss {
    let Error::Lost { cause, .. } = error else { return Loss { by_target: false, time2wait: agreed } };
    match cause {
        LostCause::Session(SessionError::Dropped { time2wait, .. }) => {
            Loss { by_target: true, time2wait: Duration::from_secs((*time2wait).into()) }
        }
        // Nothing is left to be waited for.
        LostCause::Session(SessionError::LoggedOut) => Loss { by_target: true, time2wait: Duration::ZERO },
        LostCause::Session(SessionError::Closed) => Loss { by_target: true, time2wait: agreed },
        LostCause::Io(error) => {
            use std::io::ErrorKind as K;
            let by_target = matches!(error.kind(), K::ConnectionReset | K::BrokenPipe | K::ConnectionAborted);
            Loss { by_target, time2wait: agreed }
        }
        _ => Loss { by_target: false, time2wait: agreed },
    }
}

/// How long the next login after a cut may take: twice as long as the one that stalled.
pub(super) fn longer(limit: Duration, most: Duration) -> Duration {
    limit.saturating_mul(2).clamp(RELOGIN_LIMIT_MIN.min(most), most)
}

/// The clock of all timers here.
pub(super) fn now() -> std::time::Instant {
    Instant::now().into_std()
}
