//! The LUNs of one group on one node. Each has a session from the start. They are claimed and exported over
//! NBD when the group starts, and parked when it stops.
//!
//! | Module | Purpose |
//! |---|---|
//! | `handle` | the daemon's commands and events |
//! | `login` | sessions |
//! | `check` | whether a claim would succeed |
//! | `claims` | claiming, and fencing on shared LUNs |
//! | `serve` | NBD sockets, and parking |
//! | `migration` | the handover to or from another node |
//! | `served` | the device behind a socket |
//! | `redirect` | access to an unreachable LUN through another node, if configured |
//! | `help` | the same service for other nodes |
//! | `notice` | telling the target of that service |
//!
//! The LUNs are claimed as one by the library's `ClaimSet`; see `policy::ClaimRequest`.

mod check;
mod claims;
mod handle;
mod help;
mod login;
mod migration;
mod notice;
mod redirect;
mod serve;
mod served;
mod witnessed;

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lunkeep_common::scsi::persistent::Key;
use lunkeep_common::text::TargetAddress;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub(crate) use handle::{Command, Storage, StorageContext, StorageEvent};
pub(crate) use login::{LoginError, login_config};
pub(crate) use migration::tunnel_socket;

use super::policy::Moment;
use super::relay::{IncomingRequest, Purpose};
use super::settings::{LunSettings, Portals};
use crate::block::io::is_restart;
use crate::block::{BlockDevice, Event as DeviceEvent};
use crate::cluster::claim::driver::Claimed;
use crate::cluster::claim::{ClaimKey, Event};
use crate::cluster::lock::driver::Locks;
use crate::cluster::membership::driver::now;
use crate::cluster::redirect::driver::Redirected;
use crate::cluster::redirect::{Action, Continued, Refusal, Route};
use crate::limits::{OPEN_PAUSE, PARK_LIMIT};
use crate::nbd::claimed::ExportedDisk;
use crate::tasks;
use login::{listen, open};

/// The state of one LUN.
struct Unit {
    slot: u16,
    spec: LunSettings,
    /// The target's portals, starting with the portal in the LUN's URL.
    portals: Vec<TargetAddress>,
    claimed: Option<Claimed>,
    /// The disk's identity at the first login. Nodes use it to check that they refer to the same disk.
    identity: Option<String>,
    /// The disk's SCSI designator. Later logins must find the same designator, because a different disk at
    /// this address may belong to another group.
    designator: Option<String>,
    /// The LUN's content identifier at the time the group started. It is used to detect that the LUN has
    /// since been reverted or restored.
    content_id: Option<u64>,
    history: witnessed::WriteHistory,
    /// The LUN has a session.
    up: bool,
    /// The I/O of the group's resources is paused on this LUN. Never set while the group is not here.
    suspended: bool,
    /// When the last check was sent that confirmed the claim.
    confirmed: Moment,
    trouble: String,
    /// The result of the last [`check`].
    obstacle: Option<String>,
    /// The task that opens the LUN and forwards its events.
    listener: Option<AbortHandle>,
    export: Option<ExportedDisk>,
    /// The exported device, if it supports redirection.
    device: Option<Redirected>,
    /// See [`Task::monitor`].
    monitor_task: Option<AbortHandle>,
    /// Number of consecutive checks that found the direct path restored.
    looks: u32,
    loan: Option<help::ProxyClaim>,
    /// Begins before a `loan`, and ends after it.
    notice: Option<notice::Notice>,
    /// The lock manager of a shared LUN.
    locks: Option<Locks>,
    /// The time of the target's last known restart. It is updated from the unit attentions in
    /// `device_events`.
    restarted: Instant,
    device_events: Option<broadcast::Receiver<DeviceEvent>>,
}

impl Unit {
    fn new(slot: u16, spec: LunSettings, more: &Portals) -> Self {
        let more = more.get(&spec.url.target).into_iter().flatten().filter(|&more| *more != spec.url.portal);
        let portals = std::iter::once(&spec.url.portal).chain(more).cloned().collect();
        let trouble = format!("{}: logging in", spec.url.target);
        Self {
            slot,
            spec,
            portals,
            claimed: None,
            identity: None,
            designator: None,
            content_id: None,
            history: witnessed::WriteHistory::default(),
            up: false,
            suspended: false,
            confirmed: Moment::ZERO,
            trouble,
            obstacle: None,
            listener: None,
            export: None,
            device: None,
            monitor_task: None,
            looks: 0,
            loan: None,
            notice: None,
            locks: None,
            restarted: Instant::now(),
            device_events: None,
        }
    }

    /// Checksum of the disk's identity, or of its address if it has none.
    fn disk(&self) -> u32 {
        let identity = self.identity.as_ref().filter(|identity| !identity.is_empty());
        let address = || format!("{}/{}", self.spec.url.target, self.spec.url.lun);
        crc32c::crc32c(identity.cloned().unwrap_or_else(address).as_bytes())
    }

    /// Time since a unit attention last indicated that the target had restarted.
    fn quiet(&mut self) -> Duration {
        while let Some(device_events) = &mut self.device_events {
            match device_events.try_recv() {
                Ok(DeviceEvent::UnitAttention { asc }) if !is_restart(asc) => {}
                // Treat missed events as a restart too, since they may have included one.
                Ok(DeviceEvent::UnitAttention { .. }) | Err(TryRecvError::Lagged(_)) => {
                    self.restarted = Instant::now();
                }
                Ok(_) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        self.restarted.elapsed()
    }

    /// Updates `confirmed` from the claim, because the event that reports a confirmation may have waited through
    /// a stall.
    fn note_renewal(&mut self) {
        let now = now();
        if let Some(sent) = self.claimed.as_ref().and_then(Claimed::confirmed_at) {
            self.confirmed = self.confirmed.max(now.saturating_sub(sent.elapsed()));
        }
    }

    fn set_monitor(&mut self, monitor_task: Option<AbortHandle>) {
        if let Some(before) = std::mem::replace(&mut self.monitor_task, monitor_task) {
            before.abort();
        }
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        self.set_monitor(None);
        // The listener would keep the session and its initiator port after a reload has removed the LUN.
        self.listener.iter().for_each(AbortHandle::abort);
    }
}

/// An event of one LUN.
enum UnitEvent {
    Opened(Result<Claimed, LoginError>),
    Checked(Option<String>),
    Parked(ClaimKey),
    Claim(Event),
    Device(DeviceEvent),
    /// The redirection state machine requests an action.
    Wanted(Action),
    /// A helper node's response to a redirection request, with the reservation key that the helper was asked
    /// to preempt.
    Answered(Key, Result<(Continued, Arc<dyn BlockDevice>), Refusal>),
    Reclaimed(Key, Result<u32, Refusal>),
    /// A periodic check of the direct path to the target is due. The helper node, if any, has answered a read
    /// that was sent at this time.
    Look(Option<Moment>),
    /// The helper node, which forwards this node's I/O, is unresponsive.
    Abandoned,
    /// The node whose I/O this node was forwarding has disconnected cleanly. The value is the redirection's
    /// sequence number.
    Returned(u64),
    /// The LUN's NBD export has stopped, because acknowledged writes were lost.
    WritesLost,
}

/// The task that manages a group's LUNs, one command or event at a time.
struct Task {
    context: StorageContext,
    group: usize,
    name: String,
    units: Vec<Unit>,
    reports: UnboundedSender<(usize, StorageEvent)>,
    unit_events: UnboundedSender<(usize, UnitEvent)>,
    shown: Option<Result<(), String>>,
    holds: bool,
    redirects: bool,
    shared: bool,
    /// Number of times that this node has agreed to forward another node's I/O.
    proxy_claim_count: u64,
    /// The group's programs are being killed, and will not be restarted.
    dying: bool,
    migrating: migration::Migrating,
    /// Cancelled to fail all requests to the group's exports.
    end: CancellationToken,
}

impl Task {
    async fn run(
        mut self,
        mut command_inbox: UnboundedReceiver<Command>,
        mut proxy_requests: UnboundedReceiver<IncomingRequest>,
        mut inbox: UnboundedReceiver<(usize, UnitEvent)>,
    ) {
        for unit in 0..self.units.len() {
            self.open(unit, Duration::ZERO);
        }
        // `Command::Release` replaces `free` with a future that completes once the LUNs are unused. The loop
        // keeps handling requests and events while it waits for that future.
        let mut free: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(pending());
        loop {
            tokio::select! {
                command = command_inbox.recv() => match command {
                    Some(Command::Claim(request)) => self.claim(&request).await,
                    Some(Command::Killing) => {
                        self.dying = true;
                        self.fail_io_if_dying();
                        self.migrating.stop().await;
                    }
                    Some(Command::Release(when)) => (self.dying, free) = (true, when),
                    Some(Command::Redirect(helper)) => self.redirect(helper),
                    Some(Command::Recall) => self.recall().await,
                    Some(Command::Fence(node, evidence)) => self.fence(node, &evidence).await,
                    Some(Command::Admit) => self.admit().await,
                    Some(Command::Tunnel(listener, to)) => self.open_tunnel(listener, to),
                    Some(Command::Dismiss) => self.dismiss().await,
                    Some(Command::HandOver(to)) => self.hand_over(to),
                    Some(Command::Expect(from)) => self.expect(from).await,
                    None => return,
                },
                () = &mut free => {
                    free = Box::pin(pending());
                    let trouble = self.leave().await;
                    self.report(StorageEvent::Released(trouble));
                }
                ended = self.migrating.ended() => self.end_step(ended),
                Some(asked) = proxy_requests.recv() => match asked.plea.purpose {
                    Purpose::Redirection => self.help(asked).await,
                    Purpose::Migration => self.accept_tunnel(asked),
                },
                Some((unit, event)) = inbox.recv() => self.handle_event(unit, event).await,
            }
            self.show_path();
            self.fail_io_if_dying();
            self.end_notices().await;
        }
    }

    fn report(&self, event: StorageEvent) {
        drop(self.reports.send((self.group, event)));
    }

    fn show_path(&mut self) {
        let down = self.units.iter().find(|unit| !unit.up);
        let path = down.map_or(Ok(()), |unit| Err(unit.trouble.clone()));
        if self.shown.as_ref() != Some(&path) {
            self.report(StorageEvent::Path(path.clone()));
            self.shown = Some(path);
        }
    }

    /// Starts opening a LUN after the delay `after`, closing any previous session first.
    fn open(&mut self, number: usize, after: Duration) {
        let Some(unit) = self.units.get_mut(number) else { return };
        if let Some(listener) = unit.listener.take() {
            listener.abort();
        }
        if std::mem::take(&mut unit.up) && after.is_zero() {
            unit.trouble = format!("{}: logging in", unit.spec.url.target);
        }
        let (old, shared) = (unit.claimed.take(), self.shared);
        let (context, slot, spec, unit_events) =
            (self.context.clone(), unit.slot, unit.spec.clone(), self.unit_events.clone());
        let (identity, portals) = (unit.designator.clone(), unit.portals.clone());
        let alias = login::alias(&context, &self.name);
        let listener = tasks::spawn(async move {
            if let Some(old) = old {
                // Limit the wait, because the old session's outstanding requests no longer matter.
                drop(timeout(PARK_LIMIT, old.close()).await);
            }
            sleep(after).await;
            let result = open(&context, slot, (&spec, portals), (shared, identity), &alias).await;
            let claimed = result.as_ref().ok().cloned();
            drop(unit_events.send((number, UnitEvent::Opened(result))));
            if let Some(claimed) = claimed {
                let checked = |obstacle| drop(unit_events.send((number, UnitEvent::Checked(obstacle))));
                let checks = async {
                    if number == 0
                        && let Some(key) = check::parked_key(&claimed, context.cluster.tag).await
                    {
                        drop(unit_events.send((number, UnitEvent::Parked(key))));
                    }
                    check::repeat(&claimed, &spec, context.cluster.tag, checked).await;
                };
                tokio::select! {
                    () = listen(number, &claimed, &unit_events) => {}
                    () = checks => {}
                }
            }
        });
        unit.listener = Some(listener.abort_handle());
    }

    async fn handle_event(&mut self, number: usize, event: UnitEvent) {
        let Some(unit) = self.units.get_mut(number) else { return };
        let name = unit.spec.url.target.clone();
        // Check whether I/O goes directly to the target. While it goes through a helper node, changes to this
        // node's own claim do not affect the resources.
        let way = unit.device.as_ref().map_or(Route::Direct, Redirected::route);
        let direct = matches!(way, Route::Direct | Route::Asking(_));
        unit.device.iter().for_each(Redirected::forward_events);
        match event {
            UnitEvent::Opened(Ok(claimed)) => {
                unit.identity.get_or_insert_with(|| claimed.geometry().identity);
                unit.designator.get_or_insert_with(|| claimed.designator().to_owned());
                (unit.restarted, unit.device_events) = (Instant::now(), Some(claimed.events()));
                (unit.claimed, unit.up) = (Some(claimed), true);
                let disk = unit.disk();
                self.report(StorageEvent::Disk(disk));
            }
            UnitEvent::Opened(Err(reason)) => {
                unit.trouble = reason.to_string();
                self.open(number, OPEN_PAUSE);
            }
            UnitEvent::Parked(key) => self.report(StorageEvent::Parked(key)),
            UnitEvent::Checked(obstacle) if obstacle == unit.obstacle => {}
            UnitEvent::Checked(obstacle) => {
                unit.obstacle = obstacle;
                self.report(StorageEvent::Obstacle(self.units.iter().find_map(|unit| unit.obstacle.clone())));
            }
            UnitEvent::Device(DeviceEvent::PathUp { .. }) => unit.up = true,
            UnitEvent::Device(DeviceEvent::PathLost { reason, .. }) => {
                (unit.up, unit.trouble) = (false, format!("{name}: {reason}"));
                // The direct path failed while this node was reclaiming the LUN from a helper node. I/O
                // cannot be redirected again until the reclaim has succeeded or failed, so report it as
                // suspended.
                if way == Route::Returning {
                    unit.suspended = true;
                    self.report(StorageEvent::Suspended);
                }
            }
            // The LUN has failed permanently or is now a different disk. Report the claim as lost, so that
            // the group's programs do not keep waiting for their I/O.
            UnitEvent::Device(DeviceEvent::Dead { reason } | DeviceEvent::Replaced { reason }) => {
                unit.trouble = format!("{name}: {reason}");
                if self.holds && direct {
                    self.report(StorageEvent::Lost(reason));
                } else if self.migrating.source.is_some() {
                    self.report(StorageEvent::NotReceived(reason));
                }
                self.open(number, OPEN_PAUSE);
            }
            UnitEvent::Device(_) => {
                let _ = unit.quiet();
            }
            UnitEvent::Claim(Event::Suspended) if direct && self.holds => {
                unit.suspended = true;
                self.report(StorageEvent::Suspended);
            }
            UnitEvent::Claim(Event::Resumed | Event::StillOurs) if direct || way == Route::Returning => {
                unit.suspended = false;
                unit.note_renewal();
                self.confirm();
            }
            UnitEvent::Claim(Event::Lost(loss)) if self.holds => {
                let reason = loss.to_string();
                let way = unit.device.as_ref().map_or(Route::Lost, |device| {
                    device.preempted(&reason);
                    device.route()
                });
                match way {
                    Route::Lost => self.report(StorageEvent::Lost(reason)),
                    // This node has asked a helper node to claim the LUN and forward its I/O, so the
                    // preemption may be the helper's. Report only that I/O is suspended, not that the claim
                    // is lost.
                    Route::Asking(_) => {
                        unit.suspended = true;
                        self.report(StorageEvent::Suspended);
                    }
                    _ => {}
                }
            }
            // This node held the LUN as a helper, and has been preempted by the group's owner or a third
            // node. Stop forwarding the owner's I/O.
            UnitEvent::Claim(Event::Lost(_)) if unit.loan.is_some() => self.end_proxy_claim(number).await,
            UnitEvent::Claim(_) => {}
            UnitEvent::Wanted(action) => self.perform(number, action),
            UnitEvent::Answered(over, answer) => self.helped(number, over, answer),
            UnitEvent::Reclaimed(over, result) => self.reclaimed(number, over, result),
            UnitEvent::WritesLost if self.holds && unit.export.is_some() => {
                let reason = format!("{name} LUN {} has lost unflushed writes", unit.spec.url.lun);
                // Fail I/O to the group's other LUNs too, as a power failure would.
                self.end.cancel();
                self.report(StorageEvent::WritesLost(reason));
            }
            UnitEvent::WritesLost => {}
            UnitEvent::Look(answered) => self.look(number, answered),
            UnitEvent::Abandoned => self.abandoned(number),
            UnitEvent::Returned(loan) => self.returned(number, loan).await,
        }
    }

    /// Sends `StorageEvent::Confirmed` if this node holds the group's LUNs and none of them has its I/O
    /// suspended.
    fn confirm(&self) {
        if self.holds && self.units.iter().all(|unit| !unit.suspended) {
            let oldest = self.units.iter().map(|unit| unit.confirmed).min();
            self.report(StorageEvent::Confirmed(oldest.unwrap_or_default()));
        }
    }
}
