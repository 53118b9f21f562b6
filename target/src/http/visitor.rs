//! The pools of control connections, and each connection's slot in them.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio_util::sync::CancellationToken;

use crate::iscsi::logins::{LoginPlace, Logins};
use crate::limits::{CONTROL_STRANGERS_MAX, CONTROL_USERS_MAX};
use crate::manager::refusal::Refusal;
use crate::telemetry::log_limit::LogLimit;

/// State shared by the connections of one listener.
pub(super) struct Hall {
    strangers: Arc<Logins>,
    users: Arc<Logins>,
    /// Log rate limits for unauthenticated and for authenticated clients.
    refusals: [LogLimit; 2],
}

impl Default for Hall {
    fn default() -> Self {
        Self {
            strangers: Arc::new(Logins::new(CONTROL_STRANGERS_MAX)),
            users: Arc::new(Logins::new(CONTROL_USERS_MAX)),
            refusals: Default::default(),
        }
    }
}

/// A connection and its slot in the unauthenticated or authenticated pool.
pub(super) struct Visitor {
    hall: Arc<Hall>,
    pub(super) peer: Option<SocketAddr>,
    pub(super) displaced: CancellationToken,
    place: Mutex<Option<LoginPlace>>,
}

impl Visitor {
    pub(super) fn enter(hall: &Arc<Hall>, peer: Option<SocketAddr>) -> Self {
        let displaced = CancellationToken::new();
        let place = Mutex::new(Some(hall.strangers.enter_as(displaced.clone())));
        Self { hall: hall.clone(), peer, displaced, place }
    }

    fn place(&self) -> MutexGuard<'_, Option<LoginPlace>> {
        self.place.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves the connection to the most recently used end of the authenticated pool.
    pub(super) fn admit(&self) {
        let mut place = self.place();
        // Release the old slot first, or the connection could evict itself.
        *place = None;
        *place = Some(self.hall.users.enter_as(self.displaced.clone()));
    }

    /// Protects the connection from eviction until the next `admit`.
    pub(super) fn stay(&self) {
        *self.place() = None;
    }

    /// Logs a refused request, subject to the rate limit.
    pub(super) fn log(&self, refusal: &Refusal, admitted: bool) {
        let [strangers, users] = &self.hall.refusals;
        let limit = if admitted { users } else { strangers };
        if let Some(left_out) = limit.admit(Instant::now()) {
            let (peer, reason) = (self.peer.map(tracing::field::display), &refusal.reason);
            tracing::info!(peer, %reason, left_out, "control request refused");
        }
    }
}
