//! A live session, and the steps that establish it: connect, log in and probe.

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

/// The issuer of an outstanding command, which receives the command's result.
pub(super) enum Owner {
    Request(CommandId),
    Probe {
        /// The ID of the last I/O command issued before this probe command. `None` if the LUN has not yet
        /// been probed successfully on this session.
        after: Option<CommandId>,
    },
    Raw {
        id: u64,
        /// The ID of the last I/O command issued before this raw command.
        after: CommandId,
        is_flush: bool,
        operation: &'static str,
        reply: oneshot::Sender<Result<Completion, Error>>,
    },
    Manage {
        reply: oneshot::Sender<Result<TaskManagementResult, Error>>,
    },
    /// The SYNCHRONIZE CACHE sent before a logout. `covers` identifies the writes that it makes durable.
    LastFlush {
        covers: u64,
    },
}

/// A logged-in session, with a record of who issued each outstanding command.
pub(super) struct Wire {
    pub(super) direct: Direct,
    pub(super) info: SessionInfo,
    /// Index of the session's portal in the configuration.
    pub(super) portal: usize,
    pub(super) owners: FxHashMap<Ticket, (UnitId, Owner)>,
    /// The number of attempts so far to flush the units before logging out.
    pub(super) last_flushes: u32,
    /// The session's relative target port, if the LUN may move between target ports.
    pub(super) target_port: Option<u16>,
    /// Index of the portal to log in to after leaving this session.
    pub(super) successor: Option<usize>,
}

/// The result of a successful login.
pub(super) struct Opened {
    pub(super) wire: Wire,
    /// The probe result of one LUN. At least one probe must succeed for a login to count as successful.
    pub(super) first: Found,
    /// The units besides `first` whose probes succeeded.
    pub(super) more: Vec<Found>,
    /// Probes still in progress.
    pub(super) probes: Vec<UnitProbe>,
    /// Units whose probes failed.
    pub(super) failed: Vec<(UnitId, OpenError)>,
}

/// The properties of a logical unit, as read by a successful probe.
pub(super) struct Found {
    pub(super) unit: UnitId,
    pub(super) lun: LunNumber,
    pub(super) shape: Shape,
    /// See [`Probe::designator`].
    pub(super) designator: String,
    pub(super) cache_id: Option<NonZeroU128>,
    pub(super) content_id: Option<u64>,
    /// Unit attentions and deferred errors seen during the probe.
    pub(super) news: Vec<Sense>,
}

/// The LUN to probe, and the identity that it is expected to have.
#[derive(Clone, Debug)]
pub(super) struct Wanted {
    pub(super) unit: UnitId,
    pub(super) lun: LunNumber,
    pub(super) identity: Option<String>,
    /// See [`Probe::assuming`].
    pub(super) assumed: Option<Shape>,
}

/// A unit attention or deferred error, with the unit that reported it.
pub(super) type UnitSense = (UnitId, Sense);

/// The properties that must be unchanged after a reconnect.
#[derive(Clone, Debug)]
pub(super) struct Expected {
    pub(super) group: Option<PortalGroupTag>,
    /// The relative target port identifier of the previous session, in portal group `group`. Set only if the
    /// session may move to other portal groups.
    pub(super) roams_from: Option<u16>,
    pub(super) units: Vec<Wanted>,
    /// Forwards sense data from the login's probes to the LUNs as soon as it arrives. A device reports it
    /// only once, so it must be delivered even if the login then fails.
    pub(super) login_sense: UnboundedSender<UnitSense>,
}

impl Expected {
    /// Whether the session may move to the relative target port `port` in another portal group. The old and
    /// new port identifiers must be known and differ, and every logical unit must have a designator.
    fn may_roam_to(&self, port: Option<u16>) -> bool {
        let named = |unit: &Wanted| unit.identity.as_ref().is_some_and(|identity| !identity.is_empty());
        self.roams_from.zip(port).is_some_and(|(from, to)| from != to) && self.units.iter().all(named)
    }
}

/// A running probe, which reads a logical unit's identity and properties.
pub(super) struct UnitProbe {
    wanted: Wanted,
    probe: Probe,
    /// The command in flight.
    command: Option<Ticket>,
}

impl UnitProbe {
    pub(super) fn new(mut wanted: Wanted) -> Self {
        Self { probe: Probe::assuming(wanted.assumed.take()), wanted, command: None }
    }

    pub(super) const fn unit(&self) -> UnitId {
        self.wanted.unit
    }

    /// Sends the probe's next command, or returns the result if the probe has finished. `after` is the ID of
    /// the LUN's most recently issued I/O command.
    pub(super) fn advance_probe(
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
                // If the session has no room for the command, it is submitted again when another command
                // completes.
                if let Ok(ticket) = wire.direct.submit(lun, request) {
                    wire.owners.insert(ticket, (unit, Owner::Probe { after }));
                    self.command = Some(ticket);
                }
                None
            }
            ProbeStep::Wait(_) => None,
            ProbeStep::Done(shape) => {
                let designator = self.probe.designator().to_owned();
                Some(match identity.as_ref().filter(|_| !self.has_expected_identity()) {
                    None => {
                        let (support, news) = (self.probe.support(), self.probe.take_sense());
                        let cache_id = support.and_then(|support| support.cache_id);
                        let content_id = support.map(|support| support.content_id);
                        Ok(Found { unit, lun, shape: *shape, designator, cache_id, content_id, news })
                    }
                    Some(wanted) => {
                        let (found, wanted) = (designator, wanted.clone());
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

    /// Whether `ticket` is the probe's command in flight.
    pub(super) fn waits_for(&self, ticket: Ticket) -> bool {
        self.command == Some(ticket)
    }

    /// Handles the end of the probe's command.
    pub(super) fn handle(&mut self, result: Result<Completion, TaskFailure>) {
        self.command = None;
        self.probe.handle(ended(result), now());
    }

    /// Whether the probe confirmed the expected identity, even if it failed later.
    pub(super) fn has_expected_identity(&self) -> bool {
        let found = [self.probe.identity(), self.probe.designator()];
        self.wanted.identity.as_deref().is_some_and(|wanted| found.contains(&wanted))
    }

    /// Takes the unit attentions and deferred errors seen since the last call.
    pub(super) fn take_sense(&mut self) -> Vec<Sense> {
        self.probe.take_sense()
    }

    /// The time of the probe's next retry, if it is waiting for one.
    pub(super) fn wait(&self) -> Option<std::time::Instant> {
        self.probe.wait().filter(|_| self.command.is_none())
    }
}

/// The `UnitId` of the first LUN opened on a session.
const FIRST: UnitId = 0;

/// Opens the first session, trying each portal once. If `roams` is set and there are several portals, retries
/// for up to `ACTIVE_PORT_WAIT` while a target port reports an inactive ALUA state, as during a takeover.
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
                // Unreachable: a first login always returns a `PortInUse` guard.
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

/// Logs in on a connection and probes the units.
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
        // Pace the I/O, so that a claim's heartbeats and pings do not queue behind bulk data.
        direct.start_pacing();
    }
    let at = info.portal.clone();
    let group = info.portal_group;
    let port = match expected {
        // This is a reconnection, so the initiator port is already marked as in use.
        Some(_) => None,
        // Check that no other session of this process uses the initiator port. Do so before probing, because
        // two sessions on the same port would terminate each other with every login.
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
    let (units, login_sense) = match expected {
        Some(expected) => (expected.units, Some(expected.login_sense)),
        None => (vec![first()], None),
    };
    let owners = FxHashMap::default();
    let wire = Wire { direct, info, portal, owners, last_flushes: 0, target_port, successor: None };
    Ok((probe_units(wire, units, login_sense).await.map_err(short)?, port))
}

/// Probes all units concurrently, and returns as soon as one probe succeeds. The session's task continues the
/// unfinished probes.
async fn probe_units(
    mut wire: Wire,
    units: Vec<Wanted>,
    login_sense: Option<UnboundedSender<UnitSense>>,
) -> Result<Opened, OpenError> {
    let mut probes: Vec<_> = units.into_iter().map(UnitProbe::new).collect();
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    loop {
        probes.retain_mut(|probe| match probe.advance_probe(&mut wire, None) {
            None => true,
            Some(answer) => {
                match answer {
                    Ok(unit) => found.push(unit),
                    Err(error) => failed.push((probe.unit(), error)),
                }
                false
            }
        });
        if let Some(first) = found.pop() {
            return Ok(Opened { wire, first, more: found, probes, failed });
        }
        if probes.is_empty()
            && let Some((_, error)) = failed.pop()
        {
            return Err(error);
        }
        wire.direct.turn_until(probes.iter().filter_map(UnitProbe::wait).min()).await?;
        while let Some(event) = wire.direct.poll_event() {
            match event {
                Event::Command { ticket, result } => {
                    wire.owners.remove(&ticket);
                    if let Some(probe) = probes.iter_mut().find(|probe| probe.waits_for(ticket)) {
                        probe.handle(result);
                        if let Some(login_sense) = &login_sense {
                            for sense in probe.take_sense() {
                                // This fails only if the task has exited, and then no unit needs the sense
                                // data.
                                let _ = login_sense.send((probe.unit(), sense));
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

/// Converts a command's result from the iSCSI session into the form that the retry queue expects.
pub(super) fn ended(result: Result<Completion, TaskFailure>) -> Ended {
    match result {
        Ok(completion) => Ended::Completed(completion),
        Err(TaskFailure::TimedOut { sent: false }) => Ended::NeverSent,
        Err(TaskFailure::Rejected { .. }) => Ended::Refused,
        Err(
            TaskFailure::TimedOut { sent: true } | TaskFailure::Aborted | TaskFailure::NotReassigned { .. },
        ) => Ended::Gone,
        Err(TaskFailure::Target { .. } | TaskFailure::Response(_)) => Ended::Failed,
    }
}

impl Wire {
    /// Aborts the outstanding command of `unit` whose `Owner` satisfies the predicate `is_meant`.
    pub(super) fn abort(&mut self, unit: UnitId, is_meant: impl Fn(&Owner) -> bool) {
        let meant = self.owners.iter().find(|(_, (of, owner))| *of == unit && is_meant(owner));
        if let Some((&ticket, _)) = meant {
            self.direct.abort(ticket);
        }
    }

    /// Whether the session is about to log out, at the target's request or to move to a better portal.
    pub(super) fn is_leaving(&self) -> bool {
        self.direct.machine().is_logout_wanted() || self.successor.is_some()
    }

    /// Classifies the `error` that ended this session, so that `Reconnect` can schedule the next login.
    pub(super) fn loss(&self, error: &Error) -> Loss {
        let agreed = Duration::from_secs(self.direct.machine().parameters().default_time2wait.into());
        let loss = loss(error, agreed);
        Loss { by_target: loss.by_target && self.successor.is_none(), ..loss }
    }
}

/// Determines whether the target ended the session, and how long to wait before reconnecting. `agreed` is the
/// negotiated Time2Wait.
pub(super) fn loss(error: &Error, agreed: Duration) -> Loss {
    let Error::Lost { cause, .. } = error else { return Loss { by_target: false, time2wait: agreed } };
    match cause {
        LostCause::Session(SessionError::Dropped { time2wait, .. }) => {
            Loss { by_target: true, time2wait: Duration::from_secs((*time2wait).into()) }
        }
        // Skip Time2Wait after a clean logout, which leaves the target no session state to clean up.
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

/// The timeout for the next login after a login has timed out: twice `limit`, up to `most`.
pub(super) fn longer(limit: Duration, most: Duration) -> Duration {
    limit.saturating_mul(2).clamp(RELOGIN_LIMIT_MIN.min(most), most)
}

/// The current time on tokio's clock, which all timers of this module use.
pub(super) fn now() -> std::time::Instant {
    Instant::now().into_std()
}
