//! The LUNs of one group on one node: a session to each from the start, claims when the group comes, sockets for its resources, and parking when it
//! goes.
//!
//! | file | |
//! |---|---|
//! | `handle` | what the daemon asks of them, and what it is told |
//! | `login` | sessions |
//! | `claims` | claims, and fences where they are shared |
//! | `serve` | sockets, and how all of it is left |
//! | `served` | what is behind a socket |
//! | `redirect` | a unit out of reach is used through another node, where the configuration says so |
//! | `help` | this node does the same for others |
//!
//! They are claimed in the order of the configuration. Who has the first gets the others too, whoever held them: so a group never ends up on two
//! nodes, each with a part of it.

mod claims;
mod handle;
mod help;
mod login;
mod redirect;
mod serve;
mod served;

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lunkeep_common::scsi::persistent::Key;
use lunkeep_common::text::TargetAddress;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use handle::Storage;
pub(crate) use handle::StorageContext;
pub(crate) use handle::StorageEvent;
pub(crate) use login::login_config;

use super::relay::Asked;
use super::settings::{LunSettings, Portals};
use crate::block::io::is_restart;
use crate::block::{BlockDevice, Event as DeviceEvent};
use crate::cluster::claim::Event;
use crate::cluster::claim::driver::Claimed;
use crate::cluster::lock::driver::Locks;
use crate::cluster::redirect::driver::Redirected;
use crate::cluster::redirect::{Action, Continued, Refusal, Way};
use crate::limits::{OPEN_PAUSE, PARK_LIMIT};
use handle::Order;
use login::{listen, open};

/// One of them.
struct Unit {
    slot: u16,
    spec: LunSettings,
    /// That of the URL first.
    portals: Vec<TargetAddress>,
    claimed: Option<Claimed>,
    /// What was there first. Another disk may be that of another group, whatever its address is.
    identity: Option<String>,
    /// The content identifier of the claim under which the group started.
    content_id: Option<u64>,
    /// There is a session.
    up: bool,
    suspended: bool,
    trouble: String,
    /// Passes on what is heard of it.
    listener: Option<AbortHandle>,
    server: Option<(CancellationToken, JoinHandle<std::io::Result<()>>)>,
    /// What is served, where its way can change.
    device: Option<Redirected>,
    /// See [`Task::attend`].
    attendant: Option<AbortHandle>,
    /// How often in a row the path was there again.
    looks: u32,
    loan: Option<help::Loan>,
    /// Of a unit that is shared.
    locks: Option<Locks>,
    /// When the device restarted last, as far as this node knows, and what may tell of it.
    restarted: Instant,
    news: Option<broadcast::Receiver<DeviceEvent>>,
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
            content_id: None,
            up: false,
            suspended: false,
            trouble,
            listener: None,
            server: None,
            device: None,
            attendant: None,
            looks: 0,
            loan: None,
            locks: None,
            restarted: Instant::now(),
            news: None,
        }
    }

    /// Checksum of the identity of the disk. One that has none is known by its address.
    fn disk(&self) -> u32 {
        let identity = self.identity.as_ref().filter(|identity| !identity.is_empty());
        let address = || format!("{}/{}", self.spec.url.target, self.spec.url.lun);
        crc32c::crc32c(identity.cloned().unwrap_or_else(address).as_bytes())
    }

    /// For how long the device has not restarted.
    fn quiet(&mut self) -> Duration {
        while let Some(news) = &mut self.news {
            match news.try_recv() {
                Ok(DeviceEvent::UnitAttention { asc }) if !is_restart(asc) => {}
                // What was missed may have been a restart.
                Ok(DeviceEvent::UnitAttention { .. }) | Err(TryRecvError::Lagged(_)) => {
                    self.restarted = Instant::now();
                }
                Ok(_) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        self.restarted.elapsed()
    }

    fn look_after(&mut self, attendant: Option<AbortHandle>) {
        if let Some(before) = std::mem::replace(&mut self.attendant, attendant) {
            before.abort();
        }
    }
}

impl Drop for Unit {
    fn drop(&mut self) {
        self.look_after(None);
    }
}

/// What happens to a unit.
enum Heard {
    Opened(Result<Claimed, String>),
    Claim(Event),
    Device(DeviceEvent),
    /// The way of its requests is to change.
    Wanted(Action),
    /// What became of the request to continue a claim.
    Answered(Key, Result<(Continued, Arc<dyn BlockDevice>), Refusal>),
    Reclaimed(Key, Result<u32, Refusal>),
    /// Time to look whether the path is back; the helper, if there is one, answers.
    Look,
    /// The helper does not answer.
    Abandoned,
    /// The owner whom this node helped with the loan of this number has said goodbye.
    Returned(u64),
    /// Its export has stopped, because acknowledged writes were lost.
    WritesLost,
}

/// Sees to all of them, one thing at a time.
struct Task {
    place: StorageContext,
    group: usize,
    units: Vec<Unit>,
    teller: UnboundedSender<(usize, StorageEvent)>,
    heard: UnboundedSender<(usize, Heard)>,
    shown: Option<Result<(), String>>,
    holds: bool,
    redirects: bool,
    shared: bool,
    /// How many there were.
    loans: u64,
    /// What uses the units is being killed, and none of it starts again.
    dying: bool,
    /// Cancelled when nobody is to wait for them any more.
    end: CancellationToken,
}

impl Task {
    async fn run(
        mut self,
        mut ordered: UnboundedReceiver<Order>,
        mut pleaded: UnboundedReceiver<Asked>,
        mut hears: UnboundedReceiver<(usize, Heard)>,
    ) {
        for unit in 0..self.units.len() {
            self.open(unit, Duration::ZERO);
        }
        // When nothing uses them any more. Until then they answer, and are told of what happens.
        let mut free: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(pending());
        loop {
            tokio::select! {
                order = ordered.recv() => match order {
                    Some(Order::Claim(over)) => self.claim(over).await,
                    Some(Order::LetGo) => self.dying = true,
                    Some(Order::Release(when)) => (self.dying, free) = (true, when),
                    Some(Order::Redirect(helper)) => self.redirect(helper),
                    Some(Order::Recall) => self.recall().await,
                    Some(Order::Fence(node, evidence)) => self.fence(node, &evidence).await,
                    None => return,
                },
                () = &mut free => {
                    free = Box::pin(pending());
                    self.release().await;
                }
                Some(asked) = pleaded.recv() => self.help(asked).await,
                Some((unit, heard)) = hears.recv() => self.hear(unit, heard).await,
            }
            self.show_path();
            self.let_go();
        }
    }

    fn tell(&self, news: StorageEvent) {
        drop(self.teller.send((self.group, news)));
    }

    fn show_path(&mut self) {
        let down = self.units.iter().find(|unit| !unit.up);
        let path = down.map_or(Ok(()), |unit| Err(unit.trouble.clone()));
        if self.shown.as_ref() != Some(&path) {
            self.tell(StorageEvent::Path(path.clone()));
            self.shown = Some(path);
        }
    }

    /// Begins to open a unit; a dead one is forgotten.
    fn open(&mut self, number: usize, after: Duration) {
        let Some(unit) = self.units.get_mut(number) else { return };
        if let Some(listener) = unit.listener.take() {
            listener.abort();
        }
        unit.up = false;
        let (old, shared) = (unit.claimed.take(), self.shared);
        let (place, slot, spec, heard) =
            (self.place.clone(), unit.slot, unit.spec.clone(), self.heard.clone());
        let (identity, portals) = (unit.identity.clone(), unit.portals.clone());
        let listener = tokio::spawn(async move {
            if let Some(old) = old {
                // What it still waits for is nobody's business any more.
                drop(timeout(PARK_LIMIT, old.close()).await);
            }
            sleep(after).await;
            let result = open(&place, slot, (&spec, portals), (shared, identity)).await;
            let claimed = result.as_ref().ok().cloned();
            drop(heard.send((number, Heard::Opened(result))));
            if let Some(claimed) = claimed {
                listen(number, &claimed, &heard).await;
            }
        });
        unit.listener = Some(listener.abort_handle());
    }

    async fn hear(&mut self, number: usize, heard: Heard) {
        let Some(unit) = self.units.get_mut(number) else { return };
        let name = unit.spec.url.target.clone();
        // What the claim of this node means for those who use the unit.
        let way = unit.device.as_ref().map_or(Way::Direct, Redirected::way);
        let direct = matches!(way, Way::Direct | Way::Asking(_));
        unit.device.iter().for_each(Redirected::forward_events);
        match heard {
            Heard::Opened(Ok(claimed)) => {
                unit.identity.get_or_insert_with(|| claimed.geometry().identity);
                (unit.restarted, unit.news) = (Instant::now(), Some(claimed.events()));
                (unit.claimed, unit.up) = (Some(claimed), true);
                let disk = unit.disk();
                self.tell(StorageEvent::Disk(disk));
            }
            Heard::Opened(Err(reason)) => {
                unit.trouble = reason;
                self.open(number, OPEN_PAUSE);
            }
            Heard::Device(DeviceEvent::PathUp { .. }) => unit.up = true,
            Heard::Device(DeviceEvent::PathLost { reason, .. }) => {
                (unit.up, unit.trouble) = (false, format!("{name}: {reason}"));
                // Nobody can help before it is known what became of the claim with which this node returns.
                if way == Way::Returning {
                    unit.suspended = true;
                    self.tell(StorageEvent::Suspended);
                }
            }
            // What the group had is not there, and its programs are not to wait for it.
            Heard::Device(DeviceEvent::Dead { reason } | DeviceEvent::Replaced { reason }) => {
                unit.trouble = format!("{name}: {reason}");
                if self.holds && direct {
                    self.tell(StorageEvent::Lost(reason));
                }
                self.open(number, OPEN_PAUSE);
            }
            Heard::Device(_) => {
                let _ = unit.quiet();
            }
            Heard::Claim(Event::Suspended) if direct => {
                unit.suspended = true;
                self.tell(StorageEvent::Suspended);
            }
            Heard::Claim(Event::Resumed | Event::StillOurs) if direct || way == Way::Returning => {
                unit.suspended = false;
                self.confirm();
            }
            Heard::Claim(Event::Lost(loss)) if self.holds => {
                let reason = loss.to_string();
                let way = unit.device.as_ref().map_or(Way::Lost, |device| {
                    device.preempted(&reason);
                    device.way()
                });
                match way {
                    Way::Lost => self.tell(StorageEvent::Lost(reason)),
                    // A helper may hold it, and is asked.
                    Way::Asking(_) => {
                        unit.suspended = true;
                        self.tell(StorageEvent::Suspended);
                    }
                    _ => {}
                }
            }
            // Its owner has it again, or somebody else.
            Heard::Claim(Event::Lost(_)) if unit.loan.is_some() => self.end_loan(number).await,
            Heard::Claim(_) => {}
            Heard::Wanted(action) => self.carry_out(number, action),
            Heard::Answered(over, answer) => self.helped(number, over, answer),
            Heard::Reclaimed(over, result) => self.reclaimed(number, over, result),
            Heard::WritesLost if self.holds && unit.server.is_some() => {
                let reason = format!("{name} LUN {} has lost unflushed writes", unit.spec.url.lun);
                // The group's other LUNs stop too, as they would in a power failure.
                self.end.cancel();
                self.tell(StorageEvent::WritesLost(reason));
            }
            Heard::WritesLost => {}
            Heard::Look => self.look(number),
            Heard::Abandoned => self.abandoned(number),
            Heard::Returned(loan) => self.returned(number, loan).await,
        }
    }

    /// The target has said that a claim holds; that counts when all do.
    fn confirm(&self) {
        if self.holds && self.units.iter().all(|unit| !unit.suspended) {
            self.tell(StorageEvent::Confirmed);
        }
    }
}
