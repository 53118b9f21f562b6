//! Reports to the target that this node holds a LUN only to forward another node's I/O.
//!
//! In SCSI such a claim looks like a takeover. So the node keeps an idle session meanwhile, whose InitiatorAlias
//! names the owner. Forwarding never depends on that session, and waits only briefly for it.

use std::time::Duration;

use lunkeep_common::text::TargetAddress;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::login::{alias, port_config};
use super::{StorageContext, Task};
use crate::block::{Limits, Lun, LunConfig};
use crate::cluster::keys::NodeId;
use crate::limits::OPEN_PAUSE;
use crate::node_daemon::settings::LunSettings;
use crate::tasks;

/// How long a claim waits for the login or logout, so that the target sees them in order.
const WAIT: Duration = Duration::from_millis(500);

pub(super) struct Notice {
    owner: NodeId,
    end: DropGuard,
    session: JoinHandle<()>,
}

impl Task {
    pub(super) async fn give_notice(&mut self, number: usize, owner: u16) {
        let (Some(unit), Some(owner)) = (self.units.get_mut(number), NodeId::new(owner)) else { return };
        if unit.notice.as_ref().is_some_and(|notice| notice.owner == owner) {
            return;
        }
        let context = self.context.clone();
        let alias =
            format!("{} relaying for {}", alias(&context, &self.name), context.cluster.name_of(owner));
        let (spec, portals) = (unit.spec.clone(), unit.portals.clone());
        let end = CancellationToken::new();
        let ended = end.clone();
        let (logging_in, logged_in) = oneshot::channel::<()>();
        let session = tasks::spawn(async move {
            let persist = async {
                loop {
                    match log_in(&context, &spec, &portals, &alias).await {
                        Some(lun) => break lun,
                        None => sleep(OPEN_PAUSE).await,
                    }
                }
            };
            let Some(lun) = ended.run_until_cancelled(persist).await else { return };
            drop(logging_in);
            ended.cancelled().await;
            lun.close().await;
        });
        unit.notice = Some(Notice { owner, end: end.drop_guard(), session });
        drop(timeout(WAIT, logged_in).await);
    }

    /// Ends the notices of the LUNs that this node no longer forwards.
    pub(super) async fn end_notices(&mut self) {
        let idle = self.units.iter_mut().filter(|unit| unit.loan.is_none());
        let stop = |Notice { end, session, .. }| {
            drop(end);
            session
        };
        let sessions = Vec::from_iter(idle.filter_map(|unit| unit.notice.take()).map(stop));
        let deadline = Instant::now() + WAIT;
        for session in sessions {
            drop(timeout_at(deadline, session).await);
        }
    }
}

/// A failure needs no report: the LUN's own session has the same settings, and reports its own.
async fn log_in(
    context: &StorageContext,
    spec: &LunSettings,
    portals: &[TargetAddress],
    alias: &str,
) -> Option<Lun> {
    let state = context.state.clone();
    let slot =
        tokio::task::spawn_blocking(move || state.take_claim_port(b"relay notice")).await.ok()?.ok()?;
    let mut engine = port_config(context, &slot, spec).ok()?;
    engine.set_alias(alias);
    let url = &spec.url;
    let config = LunConfig::new(engine, url.portal.clone(), url.target.clone(), url.lun);
    // It logs in again after any outage of the target.
    let limits = Limits { path: Duration::from_hours(24), ..Limits::default() };
    Lun::open(LunConfig { slot: Some(slot), portals: portals.to_vec(), limits, ..config }).await.ok()
}
