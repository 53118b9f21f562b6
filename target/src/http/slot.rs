//! The pools of control connections, and each connection's slot in them.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::user::Client;
use crate::iscsi::logins::{LoginSlot, Logins};
use crate::limits::{CONTROL_STRANGERS_MAX, CONTROL_USERS_MAX};
use crate::manager::refusal::ApiError;
use crate::manager::stop::Awaited;
use crate::telemetry::log_limit::LogLimit;

/// State shared by the connections of one listener.
pub(super) struct ConnectionPools {
    unauthenticated: Arc<Logins>,
    authenticated: Arc<Logins>,
    /// Log rate limits for unauthenticated and for authenticated clients.
    refusals: [LogLimit; 2],
}

impl Default for ConnectionPools {
    fn default() -> Self {
        Self {
            unauthenticated: Arc::new(Logins::new(CONTROL_STRANGERS_MAX)),
            authenticated: Arc::new(Logins::new(CONTROL_USERS_MAX)),
            refusals: Default::default(),
        }
    }
}

/// A control connection's entry in the pool of either unauthenticated or authenticated connections.
pub(super) struct ConnectionSlot {
    pools: Arc<ConnectionPools>,
    pub(super) client: Client,
    pub(super) evicted: CancellationToken,
    /// Set if the client has asked for a stop, so that the process does not end before the response is sent.
    pub(super) awaited: OnceLock<Awaited>,
    place: Mutex<Option<LoginSlot>>,
}

impl ConnectionSlot {
    pub(super) fn enter(pools: &Arc<ConnectionPools>, client: Client) -> Self {
        let evicted = CancellationToken::new();
        let place = Mutex::new(Some(pools.unauthenticated.enter_as(evicted.clone())));
        Self { pools: pools.clone(), client, evicted, awaited: OnceLock::new(), place }
    }

    /// Moves the connection to the most recently used end of the authenticated pool.
    pub(super) fn admit(&self) {
        let mut place = self.place.lock();
        // Release the old slot first. Otherwise taking a new slot in a full pool could evict this connection.
        *place = None;
        *place = Some(self.pools.authenticated.enter_as(self.evicted.clone()));
    }

    /// Protects the connection from eviction until the next `admit`.
    pub(super) fn pin(&self) {
        *self.place.lock() = None;
    }

    /// Logs a refused request, subject to the rate limit.
    pub(super) fn log(&self, refusal: &ApiError, admitted: bool) {
        let [unauthenticated, authenticated] = &self.pools.refusals;
        let limit = if admitted { authenticated } else { unauthenticated };
        if let Some(left_out) = limit.admit(Instant::now()) {
            let peer = self.client.address().map(tracing::field::display);
            tracing::info!(peer, reason = %refusal, left_out, "control request refused");
        }
    }
}
