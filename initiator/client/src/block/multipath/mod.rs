//! Joins several paths to one LUN into one block device. Paths may differ in portal, portal group or target.
//!
//! ```text
//! Multipath (handles) --messages--> task { Core } --> Lun, Lun, ...   one per path and initiator port
//! ```
//!
//! A path is a [`Lun`], which reconnects by itself. If its portal fails, it logs in as the same initiator
//! port through any other configured portal of the same portal group. This reinstates the session and ends
//! its old tasks at the target (RFC 7143 §6.3.5), and only then are requests resent. A write is thus never in
//! flight twice, and an old write never overtakes a newer one.
//!
//! If a whole portal group is unreachable, reads and flushes fail over immediately. Writes wait for a portal
//! of that group, or fail with an unknown outcome at their deadline, because no command on another path can
//! prove that they will not execute. Even LOGICAL UNIT RESET aborts only the commands that the target has
//! received, not those still in the network.
//!
//! This module does not discover paths: `engine::Initiator::discover` lists portals. Claims do not use it,
//! since they use one initiator port.
//!
//! # Reservations
//!
//! If this node is registered on the LUN, a new path is registered with the same key. If the registrations
//! change concurrently, the path is not used. If the node is not registered, or no longer is, nothing is
//! registered.

mod access;
mod admission;
mod cache;
mod config;
mod core;
mod driver;
mod opening;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast, mpsc, oneshot};

pub use config::{MultipathError, MultipathSettings, PathConfig};
pub use core::{Access, Policy};

use super::{Answer, BlockDevice, Event, ExtentsAnswer, Geometry, Io, Lun, Refreshed, submission};
use crate::iscsi::engine::Pending;
use crate::limits::{EVENTS_MAX, REQUESTS_MAX};
use driver::{Driver, Message};

/// State that handles read without messaging the task.
struct Shared {
    geometry: Mutex<Geometry>,
    paths: Mutex<Vec<PathInfo>>,
    /// The best usable path, for commands other than block I/O.
    best: Mutex<Option<Lun>>,
    events: broadcast::Sender<Event>,
    /// Wakes the task when a path has an event or a caller drops its request.
    wakeup: Arc<Notify>,
}

/// A path's status, as returned by [`Multipath::paths`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathInfo {
    /// The configured portal and target.
    pub name: String,
    /// The portal group, when it is known.
    pub group: Option<u16>,
    /// Whether the path has a session.
    pub up: bool,
    /// The path's ALUA access state.
    pub access: Access,
    /// Why the path is not used.
    pub reason: Option<String>,
}

/// A block device over several paths. Cheap to clone.
#[derive(Clone)]
pub struct Multipath {
    sender: mpsc::Sender<Message>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Multipath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Multipath").field("paths", &self.paths()).finish_non_exhaustive()
    }
}

impl Multipath {
    /// Opens the reachable paths and keeps retrying the others in the background. Must be called within a
    /// tokio runtime.
    ///
    /// # Errors
    /// Fails if no path can be opened, if two paths share an initiator port and target, or if the paths
    /// cannot be shown to lead to the same logical unit.
    pub async fn open(paths: Vec<PathConfig>, settings: MultipathSettings) -> Result<Self, MultipathError> {
        let (sender, inbox) = mpsc::channel(REQUESTS_MAX);
        let (events, _) = broadcast::channel(EVENTS_MAX);
        let (driver, shared) = Driver::open(paths, settings, inbox, events).await?;
        driver.start();
        Ok(Self { sender, shared })
    }

    /// The status of each path.
    #[must_use]
    pub fn paths(&self) -> Vec<PathInfo> {
        self.shared.paths.lock().clone()
    }

    /// The best usable path, for commands other than block I/O. `None` while no path is usable.
    #[must_use]
    pub fn lun(&self) -> Option<Lun> {
        self.shared.best.lock().clone()
    }

    /// Stops accepting requests, waits for outstanding ones, and logs out on all paths.
    pub async fn close(&self) {
        let (done, over) = oneshot::channel();
        if self.sender.send(Message::Close(done)).await.is_ok() {
            drop(over.await);
        }
    }
}

impl Shared {
    /// Stores the geometry that a path has read, and emits an event if it changed.
    fn update_geometry(&self, found: Geometry) {
        let mut shown = self.geometry.lock();
        if *shown != found {
            *shown = found;
            drop(shown);
            // Ignore a send error, which means that there are no subscribers.
            drop(self.events.send(Event::Geometry));
        }
    }
}

impl BlockDevice for Multipath {
    fn geometry(&self) -> Geometry {
        self.shared.geometry.lock().clone()
    }

    fn refresh(&self) -> Refreshed {
        let (shared, lun) = (self.shared.clone(), self.lun());
        Box::pin(async move {
            if let Some(lun) = lun {
                lun.refresh().await;
                shared.update_geometry(lun.geometry());
            }
        })
    }

    /// Dropping the future does not cancel a dispatched write, because a newer overlapping write may use
    /// another path only after this write is known to have completed.
    fn submit(&self, io: Io) -> Answer {
        let (reply, answer) = oneshot::channel();
        let wakeup = self.shared.wakeup.clone();
        // If the caller drops the future, wake the task so that it notices the abandoned request.
        let pending = Pending::new(answer, move || wakeup.notify_one());
        let request = io.name();
        submission::submit(&self.sender, request, Message::Io(io, reply), pending)
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.lun()?.extents(range)
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.shared.events.subscribe()
    }
}
