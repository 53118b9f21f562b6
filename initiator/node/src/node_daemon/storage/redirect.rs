//! The owner's side of redirection: switches an unreachable LUN to a helper node, and back.

use std::sync::Arc;

use lunkeep_common::scsi::persistent::Key;
use tokio::time::{sleep, timeout};

use super::claims::continue_claim;
use super::witnessed::WriteHistory;
use super::{StorageEvent, Task, UnitEvent};
use crate::block::{BlockDevice, Cause, Event as DeviceEvent, Io, IoError, Outcome};
use crate::cluster::claim::Phase;
use crate::cluster::claim::driver::Claimed;
use crate::cluster::keys::{ClaimKey, KeyKind, NodeId};
use crate::cluster::membership::driver::now;
use crate::cluster::redirect::{Action, Continued, Refusal, Route};
use crate::limits::{HELP_PAUSE, HELP_SILENCE, PATH_LOOKS};
use crate::node_daemon::policy::Moment;
use crate::node_daemon::relay::{self, ProxyRequest};

impl Task {
    /// Redirects the unreachable LUNs through `helper`.
    pub(super) fn redirect(&mut self, helper: NodeId) {
        for unit in &self.units {
            if let Some(device) = unit.device.as_ref().filter(|_| unit.suspended || !unit.up) {
                device.redirect(helper);
            }
        }
    }

    /// Performs an action of a LUN's redirection state machine.
    pub(super) fn perform(&mut self, number: usize, action: Action) {
        let unit_events = self.unit_events.clone();
        let Some(unit) = self.units.get_mut(number) else { return };
        let Some(device) = unit.device.clone() else { return };
        let (content_id, history) = (unit.content_id, unit.history.clone());
        match action {
            Action::Ask { helper, over } => {
                let addresses = self.context.cluster.addresses(helper).to_vec();
                let group = self.name.clone();
                let plea = ProxyRequest {
                    node: self.context.node.number(),
                    group,
                    lun: number,
                    over: over.0,
                    purpose: relay::Purpose::Redirection,
                };
                let secret = self.context.secret.clone();
                tokio::spawn(async move {
                    let answer = relay::ask(&addresses, &secret, &plea, device.geometry(), content_id).await;
                    let answer = match answer {
                        Ok((continued, route)) => {
                            match timeout(HELP_SILENCE, history.verify(&*route)).await {
                                Ok(verified) => verified.map(|()| (continued, route)),
                                Err(_) => Err(Refusal::Taken("the forwarding node does not respond".into())),
                            }
                        }
                        refused => refused,
                    };
                    drop(unit_events.send((number, UnitEvent::Answered(over, answer))));
                });
            }
            Action::Claim { over } => {
                // Stop the task that probes the helper node, which drops that task's connection to the
                // helper.
                unit.set_monitor(None);
                // If the target is still unreachable, fail without trying to claim the LUN. The attempt would
                // block, and so delay redirecting the I/O through a helper node.
                let claimed = unit.claimed.clone().filter(can_reclaim);
                tokio::spawn(async move {
                    let result = match claimed {
                        Some(claimed) => reclaim(claimed, over, content_id, &history).await,
                        None => Err(Refusal::Unreachable("there is no session".into())),
                    };
                    drop(unit_events.send((number, UnitEvent::Reclaimed(over, result))));
                });
            }
            // Nothing to do: the `Redirected` device has already dropped its route through the helper.
            Action::Leave => {}
        }
    }

    /// Handles a helper's response.
    pub(super) fn helped(
        &mut self,
        number: usize,
        over: Key,
        answer: Result<(Continued, Arc<dyn BlockDevice>), Refusal>,
    ) {
        let Some(unit) = self.units.get_mut(number) else { return };
        // Ignore the response if the group has been stopped or restarted since the request.
        let Some(device) = unit.device.clone().filter(|device| device.claim() == over) else { return };
        let way = answer.as_ref().ok().map(|(_, way)| Arc::clone(way));
        let reason = refusal_reason(&answer);
        device.asked(answer);
        match device.route() {
            Route::Through(helper) => {
                unit.suspended = false;
                self.monitor(number, way);
                self.report_route(Some(helper));
                self.confirm();
            }
            Route::Lost => self.report(StorageEvent::Lost(reason)),
            // A request to another helper node is now pending. Wait for its response, because that helper may
            // already hold the LUN.
            Route::Asking(_) => {}
            way => {
                if way == Route::None {
                    self.monitor(number, None);
                }
                self.report(StorageEvent::NotRedirected(reason));
            }
        }
    }

    /// Handles the result of this node's attempt to reclaim the LUN.
    pub(super) fn reclaimed(&mut self, number: usize, over: Key, result: Result<u32, Refusal>) {
        let node = self.context.node;
        let Some(unit) = self.units.get_mut(number) else { return };
        let quiet = unit.quiet();
        let Some(device) = unit.device.clone() else { return };
        // If the session was replaced while this node was reclaiming the LUN, treat the attempt as failed.
        let claimed = unit.claimed.clone().ok_or_else(|| Refusal::Unreachable("no session".into()));
        let key =
            |epoch| ClaimKey::of(over).map(|last| ClaimKey { node, kind: KeyKind::Exclusive, epoch, ..last });
        let reason = refusal_reason(&result);
        device.claimed(result.and_then(|epoch| {
            let key = key(epoch).ok_or_else(|| Refusal::Unreachable("no key".into()))?.key();
            let way: Arc<dyn BlockDevice> = Arc::new(claimed?);
            Ok((Continued { key, quiet }, way))
        }));
        match device.route() {
            Route::Direct => {
                // Read the claim's current phase. Claim events were ignored while I/O was redirected, so a
                // new failure of the direct path may have been missed.
                let phase = unit.claimed.as_ref().map(|claimed| claimed.status().borrow().phase);
                unit.suspended = phase != Some(Phase::Owned);
                if unit.suspended {
                    self.report(StorageEvent::Suspended);
                }
                if self
                    .units
                    .iter()
                    .all(|unit| unit.device.as_ref().is_none_or(|device| device.route() == Route::Direct))
                {
                    self.report_route(None);
                }
                self.confirm();
            }
            Route::Lost => self.report(StorageEvent::Lost(reason)),
            _ => self.stranded(number),
        }
    }

    /// Handles an unresponsive helper.
    pub(super) fn abandoned(&mut self, number: usize) {
        let device = self.units.get(number).and_then(|unit| unit.device.clone());
        let Some(device) = device else { return };
        device.abandoned();
        if device.route() == Route::None {
            self.stranded(number);
        }
    }

    fn report_route(&self, through: Option<NodeId>) {
        let first = self.units.first().and_then(|unit| unit.device.as_ref());
        let epoch = first.and_then(|device| ClaimKey::of(device.claim())).map(|claim| claim.epoch);
        self.report(StorageEvent::Redirected { through, epoch });
    }

    fn stranded(&mut self, number: usize) {
        if let Some(unit) = self.units.get_mut(number) {
            unit.suspended = true;
        }
        self.monitor(number, None);
        self.report(StorageEvent::Suspended);
    }

    /// Switches back to the direct path once several consecutive checks have found it up, to avoid flapping.
    pub(super) fn look(&mut self, number: usize, answered: Option<Moment>) {
        let Some(unit) = self.units.get_mut(number) else { return };
        unit.confirmed = unit.confirmed.max(answered.unwrap_or_default());
        unit.looks = if unit.claimed.as_ref().is_some_and(can_reclaim) { unit.looks + 1 } else { 0 };
        if let (PATH_LOOKS.., Some(device)) = (unit.looks, &unit.device) {
            device.path_is_back();
        }
        self.confirm();
    }

    /// Monitors a LUN without a direct path: probes its helper, and triggers the periodic path checks.
    fn monitor(&mut self, number: usize, way: Option<Arc<dyn BlockDevice>>) {
        let unit_events = self.unit_events.clone();
        let Some(unit) = self.units.get_mut(number) else { return };
        let task = tokio::spawn(async move {
            loop {
                sleep(HELP_PAUSE).await;
                let sent = way.is_some().then(now);
                let alive = match &way {
                    Some(way) => answers(&**way).await,
                    None => true,
                };
                drop(
                    unit_events
                        .send((number, if alive { UnitEvent::Look(sent) } else { UnitEvent::Abandoned })),
                );
                if !alive {
                    return;
                }
            }
        });
        unit.looks = 0;
        unit.set_monitor(Some(task.abort_handle()));
    }
}

/// Why the route does not change after `answer`. A granted claim is unusable only if it does not follow the
/// previous one.
fn refusal_reason<T>(answer: &Result<T, Refusal>) -> String {
    match answer {
        Err(Refusal::Taken(reason) | Refusal::Unreachable(reason) | Refusal::Unheard(reason)) => {
            reason.clone()
        }
        Ok(_) => "another node has held the LUN since".to_owned(),
    }
}

/// Whether the helper node still serves reads. The target allows these reads only while the helper's claim is
/// valid.
async fn answers(way: &dyn BlockDevice) -> bool {
    let read = way.submit(Io::Read { offset: 0, len: way.geometry().block_len.into() });
    let gone = |error: IoError| matches!(error.cause, Cause::Lost(_) | Cause::ClaimLost(_) | Cause::Closed);
    timeout(HELP_SILENCE, read).await.is_ok_and(|result| !result.is_err_and(gone))
}

/// Whether this node can try to reclaim the LUN from a helper node: it has a session to the target again, and
/// its previous claim has ended.
fn can_reclaim(claimed: &Claimed) -> bool {
    let phase = claimed.status().borrow().phase;
    claimed.lun().session().is_some() && matches!(phase, Phase::Idle | Phase::Lost)
}

/// Moves the claim on a LUN from the helper node back to this node, and flushes the writes that were
/// forwarded through the helper.
///
/// There is no timeout, because a claim attempt cannot be cancelled. Once the attempt has succeeded, no
/// helper can take over the previous claim.
async fn reclaim(
    claimed: Claimed,
    over: Key,
    content_id: Option<u64>,
    history: &WriteHistory,
) -> Result<u32, Refusal> {
    let epoch = continue_claim(&claimed, over, "it was held on behalf of this node").await?;
    relay::check_content(content_id, claimed.content_id())?;
    history.verify(&claimed).await?;
    flush_inherited(&claimed).await.map_err(|error| Refusal::Taken(error.to_string()))?;
    Ok(epoch)
}

/// Flushes the writes that the LUN's previous holder sent for the same owner.
pub(super) async fn flush_inherited(claimed: &Claimed) -> Result<(), IoError> {
    let mut events = claimed.events();
    match claimed.submit(Io::Flush).await {
        // Treat `CacheLost` as success, because the `Redirected` device does its own tracking of the writes
        // that a target restart may have lost.
        Ok(_) | Err(IoError { cause: Cause::CacheLost, .. }) => {}
        Err(error) => return Err(error),
    }
    // The claim repeats an aborted flush, because it has no unflushed writes of its own.
    if std::iter::from_fn(|| events.try_recv().ok()).any(|event| event == DeviceEvent::FlushFailed) {
        return Err(IoError { request: "flush", outcome: Outcome::Unknown, cause: Cause::CacheLost });
    }
    Ok(())
}
