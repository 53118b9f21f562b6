//! A claimed LUN as a block device that keeps working when its node loses the path to the target. This is the
//! driver of [`redirect::Owner`](crate::cluster::redirect::Owner).
//!
//! The caller performs each [`Action`] and reports its result. Meanwhile requests wait without a timeout, and
//! a path failure fails them only if the LUN is lost. A request runs even if its future is dropped.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::block::{
    Answer, BlockDevice, Cause, Event, ExtentsAnswer, Geometry, Io, IoError, Outcome, Refreshed,
};
use crate::cluster::keys::NodeId;
use crate::cluster::redirect::{Action, Continued, Owner, Refusal, RequestId, Route};
use crate::limits::EVENTS_MAX;

type Result<T> = std::result::Result<T, IoError>;

/// The redirectable device. Clones share their state.
#[derive(Clone)]
pub struct Redirected {
    shared: Arc<Shared>,
}

struct Shared {
    began: Instant,
    events: broadcast::Sender<Event>,
    state: Mutex<State>,
}

struct State {
    owner: Owner,
    /// The geometry reported to callers. Its size follows the current route's device, but never shrinks.
    geometry: Geometry,
    /// The device behind the current route.
    device: Option<Arc<dyn BlockDevice>>,
    /// Receives the events of `device`, which are forwarded to subscribers.
    device_events: Option<broadcast::Receiver<Event>>,
    /// Cancelled when the route is abandoned, to drop its outstanding requests.
    route_cancelled: CancellationToken,
    replies: HashMap<RequestId, oneshot::Sender<Result<Bytes>>>,
    actions: mpsc::UnboundedSender<Action>,
}

impl Redirected {
    /// Wraps `device`, which node `me` holds with the key `claim`. The receiver yields the actions that the
    /// caller must perform.
    #[must_use]
    pub fn new(
        me: NodeId,
        claim: Key,
        device: Arc<dyn BlockDevice>,
    ) -> (Self, mpsc::UnboundedReceiver<Action>) {
        let (actions, wanted) = mpsc::unbounded_channel();
        // Do not advertise COMPARE AND WRITE. Callers that need it must use the claimed LUN directly.
        let geometry = Geometry { compare_and_write_len_max: 0, ..device.geometry() };
        let state = State {
            owner: Owner::new(me, claim),
            geometry,
            device_events: Some(device.events()),
            device: Some(device),
            route_cancelled: CancellationToken::new(),
            replies: HashMap::new(),
            actions,
        };
        let (events, began) = (broadcast::channel(EVENTS_MAX).0, Instant::now());
        let shared = Shared { began, events, state: Mutex::new(state) };
        (Self { shared: Arc::new(shared) }, wanted)
    }

    /// The current route of requests.
    #[must_use]
    pub fn route(&self) -> Route {
        self.shared.state.lock().owner.route()
    }

    /// The reservation key used for this node's I/O: its own key, or that of the helper node that forwards
    /// the I/O.
    #[must_use]
    pub fn claim(&self) -> Key {
        self.shared.state.lock().owner.claim()
    }

    /// See [`Owner::granted`].
    pub fn granted(&self, claim: Key) {
        self.shared.state.lock().owner.granted(claim);
    }

    /// See [`Owner::redirect`].
    pub fn redirect(&self, helper: NodeId) {
        self.shared.with(|owner, _| owner.redirect(helper));
    }

    /// See [`Owner::asked`]. On success, `result` includes the device that forwards I/O through the helper.
    pub fn asked(&self, result: std::result::Result<(Continued, Arc<dyn BlockDevice>), Refusal>) {
        self.shared.change(result, Owner::asked);
    }

    /// See [`Owner::claimed`]. On success, `result` includes the device that accesses the LUN directly.
    pub fn claimed(&self, result: std::result::Result<(Continued, Arc<dyn BlockDevice>), Refusal>) {
        self.shared.change(result, Owner::claimed);
    }

    /// See [`Owner::abandoned`].
    pub fn abandoned(&self) {
        self.shared.with(|owner, _| owner.abandoned());
    }

    /// See [`Owner::preempted`].
    pub fn preempted(&self, reason: &str) {
        self.shared.with(|owner, _| owner.preempted(reason));
    }

    /// See [`Owner::path_is_back`].
    pub fn path_is_back(&self) {
        if matches!(self.route(), Route::Through(_)) {
            // Flush through the helper node before switching back to the direct path. Otherwise writes that
            // the helper replayed after a target restart would wrongly be reported as lost.
            drop(self.submit(Io::Flush));
        }
        self.shared.with(|owner, _| owner.path_is_back());
    }

    /// Forwards pending events from the underlying device to subscribers. This also happens whenever a
    /// request completes.
    pub fn forward_events(&self) {
        self.shared.with(|_, _| {});
    }

    /// Fails all current and future requests, and drops the devices.
    pub fn end(&self, reason: &str) {
        self.shared.with(|owner, _| owner.lose(reason));
        self.shared.state.lock().leave();
    }
}

impl State {
    /// Stops using the current underlying device, and cancels the requests in flight on it.
    fn leave(&mut self) {
        (self.device, self.device_events) = (None, None);
        std::mem::take(&mut self.route_cancelled).cancel();
    }
}

impl Shared {
    fn with(self: &Arc<Self>, change: impl FnOnce(&mut Owner, Duration)) {
        let mut state = self.state.lock();
        change(&mut state.owner, self.began.elapsed());
        self.act(&mut state);
    }

    /// Completes a route change: switches to the new device on success, and passes the result to the state
    /// machine.
    fn change(
        self: &Arc<Self>,
        result: std::result::Result<(Continued, Arc<dyn BlockDevice>), Refusal>,
        report: impl FnOnce(&mut Owner, std::result::Result<Continued, Refusal>, Duration),
    ) {
        let mut state = self.state.lock();
        if let Ok((_, device)) = &result {
            state.leave();
            (state.device, state.device_events) = (Some(Arc::clone(device)), Some(device.events()));
            self.announce_path();
        }
        report(&mut state.owner, result.map(|(next, _)| next), self.began.elapsed());
        if state.owner.route() == Route::Lost {
            state.leave();
        }
        self.act(&mut state);
    }

    /// Emits `PathUp` after a route change or missed device events, to warn subscribers that the next flush
    /// may report lost writes.
    fn announce_path(&self) {
        drop(self.events.send(Event::PathUp { path: "redirection".into() }));
    }

    /// Performs the state machine's pending actions.
    fn act(self: &Arc<Self>, state: &mut State) {
        // Forward the device's events before completing any request, so that callers never see a completion
        // ahead of an event that preceded it.
        while let Some(events) = &mut state.device_events {
            match events.try_recv() {
                Ok(event) => drop(self.events.send(event)),
                Err(TryRecvError::Lagged(_)) => self.announce_path(),
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        while let Some(dispatch) = state.owner.poll_dispatch() {
            let Some(device) = &state.device else { continue };
            let (answer, route_cancelled) = (device.submit(dispatch.io), state.route_cancelled.clone());
            let shared: Weak<Self> = Arc::downgrade(self);
            tokio::spawn(async move {
                let result = tokio::select! {
                    result = answer => result,
                    () = route_cancelled.cancelled() => return,
                };
                if let Some(shared) = shared.upgrade() {
                    shared.with(|owner, now| owner.answered(dispatch.way, dispatch.id, result, now));
                }
            });
        }
        while let Some((id, result)) = state.owner.poll_answer() {
            let unheard = state.replies.remove(&id).map(|reply| reply.send(result));
            if let Some(Err(Err(error))) = unheard {
                state.owner.unheard(&error);
            }
        }
        while let Some(action) = state.owner.poll_action() {
            if action == Action::Leave {
                state.leave();
            } else {
                // This fails only if the caller has dropped the receiver.
                let _ = state.actions.send(action);
            }
        }
    }
}

impl BlockDevice for Redirected {
    fn geometry(&self) -> Geometry {
        let mut state = self.shared.state.lock();
        let size = state.device.as_ref().map_or(0, |device| device.geometry().size);
        state.geometry.size = state.geometry.size.max(size);
        state.geometry.clone()
    }

    fn refresh(&self) -> Refreshed {
        let device = self.shared.state.lock().device.clone();
        device.map_or_else(|| Box::pin(async {}) as Refreshed, |device| device.refresh())
    }

    fn submit(&self, io: Io) -> Answer {
        let (request, (reply, answer)) = (io.name(), oneshot::channel());
        let mut state = self.shared.state.lock();
        let id = state.owner.submit(io, self.shared.began.elapsed());
        state.replies.insert(id, reply);
        self.shared.act(&mut state);
        drop(state);
        Box::pin(async move {
            let closed = |_| Err(IoError { request, outcome: Outcome::Unknown, cause: Cause::Closed });
            answer.await.unwrap_or_else(closed)
        })
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.shared.state.lock().device.as_ref()?.extents(range)
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.shared.events.subscribe()
    }
}
