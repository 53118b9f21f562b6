//! A LUN whose session may move between target portal groups. Only claims use this.
//!
//! A login at another group creates a different I_T nexus, and does not end the commands of the previous
//! session. The LUN's `Policy` callback must therefore suspend all requests until the previous nexus is
//! fenced.
//!
//! The session moves when it is lost, when its target port reports the standby or unavailable state, and when
//! another reachable target port is active/optimized while the current port is not (SPC-4 §5.15).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use lunkeep_common::name::{IscsiName, Isid};
use lunkeep_common::scsi::designator::{Association, Designator};
use lunkeep_common::scsi::target_port_groups::AccessState;
use lunkeep_common::scsi::vpd::{DEVICE_IDENTIFICATION, decode_designations};
use lunkeep_common::scsi::{Lun as LunNumber, SenseKey};
use lunkeep_common::text::TargetAddress;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::task::Task;
use super::{Lun, LunConfig, Message, OpenError, closed, wire};
use crate::block::delivery::ProbeError;
use crate::block::{BlockDevice as _, Event};
use crate::iscsi::commands::{
    CommandError, Completion, Operation as _, ReportTargetPortGroups, Request, VitalProductData,
};
use crate::iscsi::engine::{Config, Direct, Error, Initiator, LostCause};
use crate::iscsi::session::{Event as SessionEvent, TaskFailure};

/// The minimum and maximum delay between attempts to reach an active/optimized target port.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// The longest pause between attempts at the first login.
const OPEN_RETRY_MAX: Duration = Duration::from_secs(1);

/// The relative target port of the latest session. Zero, which SPC-4 §7.8.6.7 reserves, means that the target
/// reports none.
#[derive(Clone, Debug, Default)]
pub(super) struct ActivePort(Arc<AtomicU16>);

impl ActivePort {
    pub(super) fn get(&self) -> Option<u16> {
        Some(self.0.load(Ordering::SeqCst)).filter(|&port| port != 0)
    }

    pub(super) fn set(&self, port: Option<u16>) {
        if let Some(port) = port {
            self.0.store(port, Ordering::SeqCst);
        }
    }
}

/// A LUN whose session may move to another target port. See the [module](self).
#[derive(Clone, Debug)]
pub(crate) struct Roaming {
    lun: Lun,
    port: ActivePort,
    config: Arc<(Config, IscsiName, Vec<TargetAddress>)>,
}

impl Roaming {
    /// As [`Lun::open`], but retries for up to `wait` while the target is unavailable.
    pub(crate) async fn open(config: LunConfig, wait: Duration) -> Result<Self, OpenError> {
        let (start, mut pause) = (Instant::now(), RETRY_MIN);
        let (opened, in_use) = loop {
            match wire::open(&config, true).await {
                Err(error) if error.is_transient() && start.elapsed() < wait => {
                    if pause == RETRY_MIN {
                        warn!(%error, "waiting for the target");
                    }
                    sleep(pause.min(wait.saturating_sub(start.elapsed()))).await;
                    pause = (pause * 2).min(OPEN_RETRY_MAX);
                }
                result => break result?,
            }
        };
        let port = ActivePort::default();
        port.set(opened.wire.target_port);
        let kept = Arc::new((config.engine.clone(), config.target.clone(), config.portals.clone()));
        let (mut task, lun) = Task::new(config, opened, in_use);
        task.roaming = Some(port.clone());
        task.start();
        Ok(Self { lun, port, config: kept })
    }

    pub(crate) const fn lun(&self) -> &Lun {
        &self.lun
    }

    /// The relative target port of the latest session. It is updated before the `Policy` callback is called
    /// for that session.
    pub(crate) fn target_port(&self) -> Option<u16> {
        self.port.get()
    }

    /// As [`Lun::execute`], but fails with [`Error::Lost`] if the session no longer uses the relative target
    /// port `port`.
    pub(crate) async fn execute(
        &self,
        port: Option<u16>,
        operation: &'static str,
        request: Request,
    ) -> Result<Completion, Error> {
        let (reply, answer) = oneshot::channel();
        let (id, pending) = self.lun.pending(answer);
        self.lun.send(Message::Through(port, Box::new(Message::Raw(id, operation, request, reply))));
        pending.await.unwrap_or(Err(closed()))
    }

    /// Keeps the session on an active/optimized port where possible. Runs until it is dropped or the LUN is
    /// closed.
    pub(crate) async fn prefer_optimized(self) {
        let (engine, _, portals) = &*self.config;
        let mut isid = [0x80; 6];
        if portals.len() < 2 || self.target_port().is_none() || getrandom::fill(&mut isid[1..]).is_err() {
            return;
        }
        // Use a different ISID, because a login with the claim's ISID would end the claim's session (RFC 7143
        // §6.3.5).
        let mut scout = engine.clone();
        scout.identity.isid = Isid(isid);
        let scout = Initiator::new(scout);
        let (mut events, mut pause) = (self.lun.events(), RETRY_MIN);
        loop {
            let best = self.move_to_optimized_port(&scout).await;
            let retry = sleep(pause);
            tokio::pin!(retry);
            pause = if best { RETRY_MIN } else { (pause * 2).min(RETRY_MAX) };
            loop {
                tokio::select! {
                    () = &mut retry, if !best => break,
                    event = events.recv() => match event {
                        Ok(Event::UnitAttention { asc }) if (asc.code, asc.qualifier) == (0x2a, 0x06) => break,
                        Ok(Event::PathUp { .. }) | Err(RecvError::Lagged(_)) if best => break,
                        Err(RecvError::Closed) => return,
                        _ => {}
                    },
                }
            }
        }
    }

    /// Moves the session to an active/optimized target port, if such a port responds. Returns true if the
    /// session does not need to move.
    async fn move_to_optimized_port(&self, scout: &Initiator) -> bool {
        let (engine, target, portals) = &*self.config;
        let groups = match self.lun.run(&ReportTargetPortGroups).await {
            Ok(groups) => groups,
            // A target that lacks the command has no ALUA, so all ports are equal and no move is needed.
            Err(Error::Command { error, .. }) => return error.is_not_supported(),
            Err(_) => return false,
        };
        let state = |port: Option<u16>| {
            let group = groups.iter().find(|group| port.is_some_and(|port| group.ports.contains(&port)));
            group.map(|group| group.state)
        };
        if state(self.target_port()).is_none_or(|state| state == AccessState::Optimized) {
            return true;
        }
        let page = VitalProductData(DEVICE_IDENTIFICATION);
        let any = groups.iter().any(|group| group.state == AccessState::Optimized);
        let (true, Ok(own)) = (any, self.lun.run(&page).await) else { return false };
        for (index, portal) in portals.iter().enumerate() {
            // Send only INQUIRY: any other command could consume a unit attention on targets that track unit
            // attentions per initiator name.
            let asked = async {
                let session = scout.login(portal, target).await?;
                let found = session.lun(self.lun.0.shared.lun).run(&page).await;
                session.logout().await.and(found)
            };
            match timeout(engine.login_limit, asked).await {
                Ok(Ok(found))
                    if state(port_in(&found)) == Some(AccessState::Optimized)
                        && unit_names(&found) == unit_names(&own) =>
                {
                    info!(%portal, "moving to an active/optimized port");
                    self.lun.send(Message::Switch(index));
                    break;
                }
                Ok(Err(error)) => debug!(%error, "a portal cannot be used"),
                _ => {}
            }
        }
        false
    }
}

/// The relative target port in a device identification page.
fn port_in(page: &[u8]) -> Option<u16> {
    decode_designations(page).into_iter().find_map(|name| match (name.association, name.designator) {
        (Association::TargetPort, Designator::RelativeTargetPort(port)) if port != 0 => Some(port),
        _ => None,
    })
}

fn unit_names(page: &[u8]) -> Vec<Designator> {
    let names = decode_designations(page).into_iter();
    names.filter(|name| name.association == Association::LogicalUnit).map(|name| name.designator).collect()
}

/// Reads a new session's relative target port from the Device Identification VPD page.
pub(super) async fn target_port(direct: &mut Direct, lun: LunNumber) -> Result<Option<u16>, Error> {
    let page = VitalProductData(DEVICE_IDENTIFICATION);
    let Ok(request) = page.request() else { return Ok(None) };
    direct.submit(lun, request)?;
    loop {
        direct.turn().await?;
        while let Some(event) = direct.poll_event() {
            if let SessionEvent::Command { result, .. } = event {
                return Ok(result.ok().and_then(|completion| port_in(&page.finish(completion).ok()?)));
            }
        }
    }
}

/// Returns a reason to drop the session if a command found its target port in the standby, unavailable or
/// offline state.
pub(super) fn inaccessible(result: &Result<Completion, TaskFailure>) -> Option<LostCause> {
    let sense = result.as_ref().ok()?.decoded_sense().filter(|sense| sense.key == SenseKey::NotReady)?;
    let left = sense.asc.code == 0x04 && [0x0b, 0x0c, 0x12].contains(&sense.asc.qualifier);
    left.then(|| LostCause::Io(Arc::new(io::Error::other(sense.to_string()))))
}

/// Whether opening the LUN failed because the target port was in the ALUA state transitioning, standby or
/// unavailable (SPC-4 §5.15.2.4).
pub(super) fn is_inactive_port(error: &OpenError) -> bool {
    let OpenError::Probe { error, .. } = error else { return false };
    let (ProbeError::Command(error) | ProbeError::NotReady(error)) = &**error else { return false };
    let CommandError::Status { sense: Some(sense), .. } = error else { return false };
    sense.key == SenseKey::NotReady && sense.asc.code == 0x04 && (0x0a..=0x0c).contains(&sense.asc.qualifier)
}
