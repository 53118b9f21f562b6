//! The helper's side of redirection: this node claims a LUN on behalf of an owner that cannot reach it, and
//! forwards the owner's requests.

use std::sync::Arc;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use tokio::sync::broadcast;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::claims::continue_claim;
use super::redirect::flush_inherited;
use super::{StorageEvent, Task, UnitEvent};
use crate::block::{Answer, BlockDevice, Cause, Event, Geometry, Io, IoError};
use crate::cluster::claim::Phase;
use crate::cluster::claim::driver::{Claimed, Status};
use crate::cluster::keys::{ClaimKey, NodeId};
use crate::cluster::redirect::Refusal;
use crate::limits::CLAIM_LIMIT;
use crate::nbd::{Export, serve_connection};
use crate::node_daemon::relay::{IncomingRequest, ProxyRequest, Reply, say};
use crate::tasks;

/// A claim that this node holds in order to forward another node's I/O.
pub(super) struct ProxyClaim {
    /// The node that runs the group, and whose I/O is forwarded.
    to: NodeId,
    /// `over` is the reservation key that this node was asked to preempt. `key` is this node's own
    /// reservation key.
    over: Key,
    key: Key,
    /// The sequence number of this redirection.
    number: u64,
    pub(super) end: CancellationToken,
    pub(super) server: JoinHandle<()>,
}

impl Task {
    pub(super) async fn help(&mut self, IncomingRequest { plea, mut stream }: IncomingRequest) {
        if !self.redirects || self.migrating.source.is_some() {
            let refusal = Reply::Refused("this node cannot forward the group's I/O now".into());
            return drop(say(&mut stream, &refusal).await);
        }
        let (number, result) = (plea.lun, self.claim_for_owner(&plea).await);
        let reply = match &result {
            Ok((claimed, key)) => {
                let quiet = self.units.get_mut(number).map(|unit| unit.quiet()).unwrap_or_default();
                Reply::Granted {
                    key: key.0,
                    quiet: u64::try_from(quiet.as_millis()).unwrap_or(u64::MAX),
                    content_id: claimed.content_id(),
                }
            }
            Err(Refusal::Taken(reason)) => Reply::Taken(reason.clone()),
            Err(Refusal::Unreachable(reason) | Refusal::Unheard(reason)) => Reply::Refused(reason.clone()),
        };
        let said = say(&mut stream, &reply).await;
        let (Ok((claimed, key)), Some(to)) = (result, NodeId::new(plea.node)) else { return };
        self.proxy_claim_count += 1;
        let (loan, unit_events, end) =
            (self.proxy_claim_count, self.unit_events.clone(), CancellationToken::new());
        let geometry = claimed.geometry();
        let export = Export {
            name: String::new(),
            description: geometry.identity,
            read_only: geometry.read_only,
            device: Arc::new(ForwardedLun(claimed)),
        };
        let ends = end.clone();
        let server = tasks::spawn(async move {
            let over = match said {
                Ok(()) => serve_connection(stream, &export, &ends).await.is_ok(),
                Err(_) => false,
            };
            // Release the LUN only after a clean disconnect. After a connection error, the owner may still
            // reconnect.
            if over {
                drop(unit_events.send((number, UnitEvent::Returned(loan))));
            }
        });
        if let Some(unit) = self.units.get_mut(number) {
            unit.loan = Some(ProxyClaim { to, over: Key(plea.over), key, number: loan, end, server });
        }
        self.report_proxy_claims();
    }

    /// Claims a LUN on behalf of its owner. On success, the owner's outstanding commands have been aborted.
    async fn claim_for_owner(&mut self, plea: &ProxyRequest) -> Result<(Claimed, Key), Refusal> {
        let refused = |reason: &str| Refusal::Unreachable(reason.to_owned());
        if self.holds {
            return Err(refused("it runs the group itself"));
        }
        let over = Key(plea.over);
        let last = ClaimKey::of(over).filter(|last| last.cluster == self.context.cluster.tag);
        let last = last.ok_or_else(|| refused("the claim does not belong to this cluster"))?;
        if let Some(again) = self.existing_proxy_claim(plea) {
            return Ok(again);
        }
        // Stop serving the LUN first, because an earlier connection from the owner may have requests in
        // flight.
        self.leave_unit(plea.lun).await;
        let unit = self.units.get(plea.lun).ok_or_else(|| refused("there is no such LUN"))?;
        let claimed = unit.claimed.clone().filter(|_| unit.up).ok_or_else(|| refused(&unit.trouble))?;
        self.give_notice(plea.lun, plea.node).await;
        let attempt =
            continue_claim(&claimed, over, "its node cannot reach the LUN and requests redirection");
        let epoch = match timeout(CLAIM_LIMIT, attempt).await {
            Ok(epoch) => epoch?,
            Err(_) => {
                self.open(plea.lun, std::time::Duration::ZERO);
                return Err(refused("timed out claiming the LUN"));
            }
        };
        if Some(epoch) != last.epoch.checked_add(1) {
            self.leave_unit(plea.lun).await;
            return Err(Refusal::Taken("another node has held the LUN since".into()));
        }
        // Flush, because the owner's acknowledged writes may still be only in the device's cache.
        if let Err(error) = flush_inherited(&claimed).await {
            self.leave_unit(plea.lun).await;
            return Err(refused(&error.to_string()));
        }
        let key = claimed.status().borrow().key;
        Ok((claimed, key.ok_or_else(|| refused("it has lost the claim again"))?))
    }

    /// Returns the existing claim if `plea` repeats a redirection request that this node has already granted.
    /// The claim is still unused: a requester that had received the first reply would have sent the new
    /// reservation key in `plea.over`.
    fn existing_proxy_claim(&mut self, plea: &ProxyRequest) -> Option<(Claimed, Key)> {
        let unit = self.units.get_mut(plea.lun)?;
        let claimed = unit.claimed.clone()?;
        let Status { phase, key } = *claimed.status().borrow();
        let still = |loan: &mut ProxyClaim| loan.over == Key(plea.over) && key == Some(loan.key);
        let loan = unit.loan.take_if(|loan| phase == Phase::Owned && still(loan))?;
        loan.end.cancel();
        Some((claimed, loan.key))
    }

    /// Handles a clean disconnect by the node whose I/O this node was forwarding. Does nothing unless `loan`
    /// is the sequence number of the LUN's current redirection.
    pub(super) async fn returned(&mut self, number: usize, loan: u64) {
        let this = |unit: &super::Unit| unit.loan.as_ref().is_some_and(|known| known.number == loan);
        if self.units.get(number).is_some_and(this) {
            self.end_proxy_claim(number).await;
        }
    }

    pub(super) async fn end_proxy_claim(&mut self, number: usize) {
        self.leave_unit(number).await;
        self.report_proxy_claims();
    }

    /// Stops forwarding I/O for other nodes, and releases the LUNs that were claimed for that purpose.
    pub(super) async fn recall(&mut self) {
        for number in 0..self.units.len() {
            if self.units.get(number).is_some_and(|unit| unit.loan.is_some()) {
                self.leave_unit(number).await;
            }
        }
        self.report_proxy_claims();
    }

    fn report_proxy_claims(&self) {
        self.report(StorageEvent::Lent(
            self.units.iter().find_map(|unit| unit.loan.as_ref().map(|loan| loan.to)),
        ));
    }
}

/// The LUN as exported to its owner. A reservation conflict is reported as a lost claim.
struct ForwardedLun(Claimed);

impl BlockDevice for ForwardedLun {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn submit(&self, io: Io) -> Answer {
        let answer = self.0.submit(io);
        Box::pin(async move {
            let result: Result<Bytes, IoError> = answer.await;
            result.map_err(|error| match error.cause {
                Cause::ReservationConflict => {
                    let cause = Cause::ClaimLost("another node holds the LUN".into());
                    IoError { cause, ..error }
                }
                _ => error,
            })
        })
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.0.events()
    }
}
