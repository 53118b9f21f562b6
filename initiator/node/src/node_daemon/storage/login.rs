//! Logs in to a group's LUNs, and forwards their events.

use std::time::Duration;

use lunkeep_common::login::{ChapCredentials, OfferError};
use lunkeep_common::name::IscsiName;
use lunkeep_common::text::TargetAddress;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::mpsc::UnboundedSender;

use super::{StorageContext, UnitEvent};
use crate::block::{BlockDevice, Event, Limits, LunConfig, OpenError};
use crate::cluster::claim::Mode;
use crate::cluster::claim::driver::{ClaimError, ClaimOptions, Claimed, ClaimedConfig};
use crate::iscsi::engine::secret::{SecretError, read_chap};
use crate::iscsi::engine::state::{Slot, StateError};
use crate::iscsi::engine::{Config, chap};
use crate::iscsi::session::Timing;
use crate::node_daemon::settings::LunSettings;

/// Why there is no session to a LUN.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("{0}: {1}")]
    Port(IscsiName, StateError),
    #[error("{0}: {1}")]
    Offer(IscsiName, OfferError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("cannot get random bytes: {0}")]
    Random(#[from] getrandom::Error),
    #[error("{0}: {1}")]
    Open(IscsiName, Box<ClaimError>),
    #[error("{0}: {1}; if the disk was replaced on purpose, restart the node daemons")]
    Replaced(IscsiName, Box<ClaimError>),
}

/// Locks the initiator port (ISID) with index `slot` on this node, and builds the settings for logging in to
/// a LUN from that port.
pub(crate) fn login_config(
    context: &StorageContext,
    slot: u16,
    spec: &LunSettings,
) -> Result<(Slot, Config), LoginError> {
    let url = &spec.url;
    let slot =
        context.state.take_slot(Some(slot)).map_err(|error| LoginError::Port(url.target.clone(), error))?;
    let engine = port_config(context, &slot, spec)?;
    Ok((slot, engine))
}

/// The settings for logging in to a LUN from the port `slot`.
pub(super) fn port_config(
    context: &StorageContext,
    slot: &Slot,
    spec: &LunSettings,
) -> Result<Config, LoginError> {
    let url = &spec.url;
    let mut identity = slot.identity().clone();
    if let Some(name) = context.initiator() {
        identity.name = name.clone();
    }
    let mut engine = Config::new(identity).map_err(|error| LoginError::Offer(url.target.clone(), error))?;
    if let (Some(user), Some(file)) = (&url.user, &spec.secret_file) {
        let secret = read_chap(file)?;
        engine.authentication = chap(ChapCredentials { name: user.clone(), secret }, None);
    }
    engine.timing = Timing { silence: Duration::from_secs(1), ping: Duration::from_secs(2), ..engine.timing };
    Ok(engine)
}

/// The InitiatorAlias of the sessions for `group`.
pub(super) fn alias(context: &StorageContext, group: &str) -> String {
    format!("{group} on {}", context.cluster.name_of(context.node))
}

pub(super) async fn open(
    context: &StorageContext,
    slot: u16,
    (spec, portals): (&LunSettings, Vec<TargetAddress>),
    (shared, identity): (bool, Option<String>),
    alias: &str,
) -> Result<Claimed, LoginError> {
    let url = &spec.url;
    let (slot, mut engine) = login_config(context, slot, spec)?;
    engine.set_alias(alias);
    let config = LunConfig::new(engine, url.portal.clone(), url.target.clone(), url.lun);
    // The group's policy decides how long to wait for the target, so requests must not time out first.
    let forever = Duration::from_hours(24);
    let limits = Limits { request: forever, path: forever, ..Limits::default() };
    let lun = LunConfig { slot: Some(slot), portals, limits, identity, ..config };
    let mode = if shared {
        Mode::Shared { incarnation: getrandom::u32()? }
    } else {
        Mode::Exclusive { fence_reads: true }
    };
    let watch = (context.cluster.self_fence / 4).min(Duration::from_secs(1));
    let peers = Some(context.peers.clone());
    let config =
        ClaimedConfig { watch, peers, ..ClaimedConfig::new(lun, context.cluster.tag, context.node, mode) };
    let mut options = ClaimOptions::default();
    // A claim's lease lasts for nine tenths of this timeout.
    options.lease_timeout = (!shared).then(|| context.cluster.lease() * 10 / 9);
    options.replay_buffer = context.cluster.replay_buffer;
    Claimed::open_with(config, options).await.map_err(|error| match error {
        ClaimError::Open(OpenError::Identity { .. }) => {
            LoginError::Replaced(url.target.clone(), error.into())
        }
        error => LoginError::Open(url.target.clone(), error.into()),
    })
}

/// Forwards a LUN's claim and device events until it is closed.
pub(super) async fn listen(
    number: usize,
    claimed: &Claimed,
    unit_events: &UnboundedSender<(usize, UnitEvent)>,
) {
    let (mut claim, mut device) = (claimed.claim_events(), claimed.events());
    loop {
        let event = tokio::select! {
            event = claim.recv() => event.map(UnitEvent::Claim),
            event = device.recv() => event.map(UnitEvent::Device),
        };
        match event {
            Ok(event) => drop(unit_events.send((number, event))),
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => {
                let reason = "its session has failed permanently".to_owned();
                drop(unit_events.send((number, UnitEvent::Device(Event::Dead { reason }))));
                return;
            }
        }
    }
}
