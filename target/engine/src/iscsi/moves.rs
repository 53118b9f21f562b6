//! Watches the sessions of [single-path initiators](super::single_path) for moves of their LUNs.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::session::SessionHandle;
use super::shared::Shared;
use super::single_path::{Location, locate};
use super::trace::Route;
use crate::tasks;
use crate::telemetry::events::EventKind;

const POLL: Duration = Duration::from_millis(250);
/// How long commands get BUSY while this gateway owns only some of a session's LUNs. Draining a gateway
/// causes this briefly, because the LUNs move one by one.
const SPLIT_GRACE: Duration = Duration::from_secs(10);
const SPLIT: &str = "not all LUNs of this single-path initiator are on one gateway that it can be redirected to, so \
    its commands to the others fail; move them together with `ctl gateway move`, or show it only one LUN";

/// Watches a new session of a single-path initiator, and drops the session when its LUNs have moved to
/// another gateway.
pub(super) fn follow(shared: &Arc<Shared>, session: &Arc<SessionHandle>, route: Route) {
    let Some(port) = session.target.clone().filter(|_| shared.is_single_path(&session.initiator.name)) else {
        return;
    };
    let (session, events) = (session.clone(), shared.events.clone());
    session.follower.answers_busy.store(true, Ordering::Relaxed);
    shared.tasks.spawn(tasks::boxed(async move {
        let (mut closed, follower) = (session.closed.subscribe(), &session.follower);
        let (mut split_since, mut reported, mut is_new, mut is_waiting) = (None, false, true, false);
        loop {
            match locate(&session.view.now().units, port.portal_group, route) {
                Location::Here => (split_since, reported) = (None, false),
                // No gateway is known to own the LUNs. Keep the session while it is idle, because the LUNs
                // may return to this gateway.
                Location::Unknown if !is_waiting => split_since = None,
                Location::At(_) | Location::Unknown => {
                    tracing::info!(initiator = %session.initiator, "dropping a single-path session whose LUNs have moved");
                    return session.cancel.cancel();
                }
                Location::Split => drop(split_since.get_or_insert_with(Instant::now)),
            }
            let is_stranded = split_since.is_some_and(|since| since.elapsed() >= SPLIT_GRACE);
            follower.answers_busy.store(!is_stranded, Ordering::Relaxed);
            if !reported && (is_stranded || is_new && split_since.is_some()) {
                tracing::warn!(initiator = %session.initiator, target = %port.name, "{SPLIT}");
                events.record(EventKind::Session, &port.name, &session.initiator, SPLIT);
                reported = true;
            }
            is_new = false;
            is_waiting = tokio::select! {
                _ = closed.wait_for(|closed| *closed) => return,
                () = session.cancel.cancelled() => return,
                () = follower.refused.notified() => true,
                () = tokio::time::sleep(POLL) => false,
            };
        }
    }));
}
