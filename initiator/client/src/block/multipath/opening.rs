//! Selects a path's portals and opens the path.

use std::sync::Arc;

use lunkeep_common::name::{InitiatorPort, IscsiName, PortalGroupTag};
use lunkeep_common::text::TargetAddress;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tracing::info;

use super::super::{Lun, LunConfig, OpenError};
use super::admission::{AdmissionError, admit};
use super::config::{MultipathSettings, PathConfig};
use crate::iscsi::engine::{Config, Initiator};
use crate::limits::PATH_GRACE;

/// A portal of a target.
pub(super) type TargetPortal = (IscsiName, TargetAddress);

/// The portals that a path may use: its own, and other paths' portals in the same portal group of the same
/// target. Portals whose group is unknown are included, because a [`Lun`] disconnects if a portal turns out
/// to belong to another group.
pub(super) fn portals_at(
    place: &TargetPortal,
    group: Option<PortalGroupTag>,
    all: &[(TargetPortal, Option<PortalGroupTag>)],
) -> Vec<TargetAddress> {
    let (target, portal) = place;
    let mut found = vec![portal.clone()];
    for ((other_target, other), other_group) in all {
        let fits = group.is_some() && (other_group.is_none() || *other_group == group);
        if other_target == target && fits && !found.contains(other) {
            found.push(other.clone());
        }
    }
    found
}

/// Logs in to a portal to read its target portal group tag, and logs out again.
pub(super) async fn group_of(engine: Config, (target, portal): &TargetPortal) -> Option<PortalGroupTag> {
    let session = Initiator::new(engine).login(portal, target).await.ok()?;
    let group = session.info().portal_group;
    drop(session.logout().await);
    group
}

/// The result of probing a portal at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    /// The probe finished. Contains the portal group tag, if the target reported it.
    Group(Option<PortalGroupTag>),
    /// The portal has not responded yet.
    Pending,
}

/// Probes all portals for their portal group tags. After the first tag arrives, waits at most [`PATH_GRACE`]
/// for the remaining portals.
pub(super) async fn groups(configs: &[PathConfig]) -> Vec<Probe> {
    let mut probes = JoinSet::new();
    for (index, config) in configs.iter().enumerate() {
        let (engine, place) = (config.engine.clone(), (config.target.clone(), config.portal.clone()));
        probes.spawn(async move { (index, group_of(engine, &place).await) });
    }
    let mut groups = vec![Probe::Pending; configs.len()];
    let mut last = None;
    loop {
        let probe = match last {
            Some(last) => timeout_at(last, probes.join_next()).await.ok().flatten(),
            None => probes.join_next().await,
        };
        let Some(probe) = probe else { return groups };
        if let Ok((index, group)) = probe
            && let Some(place) = groups.get_mut(index)
        {
            *place = Probe::Group(group);
            last = last.or_else(|| group.map(|_| Instant::now() + PATH_GRACE));
        }
    }
}

/// Why a path could not be opened.
#[derive(Debug, thiserror::Error)]
pub(super) enum PathError {
    #[error("{0}")]
    Open(Arc<OpenError>),
    #[error("{0}")]
    Refused(#[from] AdmissionError),
}

pub(super) async fn open_path(
    config: LunConfig,
    port: &InitiatorPort,
    ours: &[InitiatorPort],
    settings: MultipathSettings,
) -> Result<Lun, PathError> {
    let lun = Lun::open_path(config).await.map_err(|error| PathError::Open(Arc::new(error)))?;
    if let Err(refusal) = admit(&lun, port, ours, settings.key).await {
        lun.close().await;
        return Err(refusal.into());
    }
    let portal = lun.session().map(|session| session.portal.to_string());
    info!(portal, "path opened");
    Ok(lun)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_skips_portals_known_to_be_in_another_portal_group() {
        let place = |portal: &str| ("iqn.2026-11.org.example:a".parse().unwrap(), portal.parse().unwrap());
        let other: TargetPortal = ("iqn.2026-11.org.example:b".parse().unwrap(), "10.0.0.5".parse().unwrap());
        let (one, two) = (Some(PortalGroupTag(1)), Some(PortalGroupTag(2)));
        let all = [
            (place("10.0.0.1"), one),
            (place("10.0.0.2"), one),
            (place("10.0.0.3"), two),
            (place("10.0.0.4"), None),
            (other, one),
        ];
        let of = |portal, group| {
            let found = portals_at(&place(portal), group, &all);
            found.iter().map(|portal| portal.host.clone()).collect::<Vec<_>>()
        };
        assert_eq!(of("10.0.0.2", one), ["10.0.0.2", "10.0.0.1", "10.0.0.4"]);
        assert_eq!(of("10.0.0.3", two), ["10.0.0.3", "10.0.0.4"]);
        assert_eq!(of("10.0.0.4", None), ["10.0.0.4"], "a path with an unknown group got other portals");
    }
}
