//! Shares a LUN's reservation record between its gateways.
//!
//! A change is stored by compare-and-swap. It completes when every member gateway listed in the shared state
//! has either acknowledged the change in a heartbeat or been blocklisted.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::error::{GatewayError, Result};
use super::link::Link;
use super::protocol::{LunData as _, Next, wait_for_record};
use super::resets;
use super::shared::Shared;
use super::state::State;
use super::sync::run_blocking;
use crate::device::RemoteChange;
use crate::device::reservation::Record;
use crate::store::{
    Abort, ClaimStore, Follower, LunStateError, LunStateStore, MemberId, Notice, StoreError, Version,
};

/// Passes the reservation record in `state` to the local logical unit. Only one update is in progress at a
/// time.
pub(super) fn follow(shared: &Arc<Shared>, link: &Link, state: &State) -> Result<()> {
    let (sequence, is_own) = (state.sequence(), state.last_changed_by() == Some(link.id));
    let next = shared.local.following().next(sequence, is_own);
    let after = match next {
        Next::Nothing => return Ok(()),
        Next::Acknowledge => {
            shared.heartbeat.wake();
            return Ok(());
        }
        Next::Apply { after } => after,
    };
    let mut attempt = Attempt { shared: shared.clone(), after, applied: None };
    let Some(follower) = shared.follower.lock().clone() else { return Ok(()) };
    let change = state.changes_after(after).map_err(|reason| link.object.damaged(reason))?;
    let confirm = move || {
        attempt.applied = Some(sequence);
        drop(attempt);
    };
    follower.follow(Notice { ticket: Version(sequence), change }, Box::new(confirm));
    Ok(())
}

/// A reservation change that the logical unit is applying. If the `Attempt` is dropped with `applied` unset,
/// the change is retried.
struct Attempt {
    shared: Arc<Shared>,
    after: u64,
    applied: Option<u64>,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.shared.local.following().end(self.after, self.applied);
        if self.applied.is_some() {
            self.shared.heartbeat.wake();
            self.shared.coordinator.wake();
        }
    }
}

#[derive(Debug)]
pub(super) struct Store {
    pub(super) shared: Arc<Shared>,
    pub(super) claims: Box<dyn ClaimStore>,
}

impl Store {
    /// Handles a failed reservation change by making the logical unit reload the stored record. The unit
    /// still has its old reservations, but the other gateways may have the new ones.
    fn failed(&self, sequence: u64, error: &GatewayError) -> LunStateError {
        self.shared.local.following().diverge(sequence.saturating_sub(1));
        self.shared.coordinator.wake();
        self.shared.record_problem(error);
        store_error(&self.shared, error).into()
    }
}

pub(super) fn store_error(shared: &Shared, error: &GatewayError) -> StoreError {
    let (path, source) = (shared.config.image.to_string().into(), io::Error::other(error.to_string()));
    StoreError::Host { action: "access the shared state of", path, source }
}

impl LunStateStore for Store {
    fn load(&self) -> std::result::Result<(Record, Version), LunStateError> {
        self.shared.local.following().loaded = true;
        let loaded = self.shared.link().and_then(|link| {
            let state = link.read()?;
            Ok((
                state.reservations.to_record().map_err(|reason| link.object.damaged(reason))?,
                state.sequence(),
            ))
        });
        let (record, sequence) = loaded.map_err(|error| store_error(&self.shared, &error))?;
        self.shared.local.following().applied = sequence;
        Ok((record, Version(sequence)))
    }

    /// Always fails. Only a simulated power loss calls this method, and a power loss on one gateway must not
    /// change the reservations on the other gateways.
    fn compare_and_swap(&self, _: Version, _: &Record) -> std::result::Result<Version, LunStateError> {
        Err(LunStateError::NotOwner("the reservations of an RBD LUN change only by SCSI commands".into()))
    }

    fn commit(
        &self,
        expected: Version,
        record: &Record,
        change: &RemoteChange,
        wanted: &dyn Fn() -> bool,
    ) -> std::result::Result<Option<Version>, LunStateError> {
        let not_member = |error: GatewayError| LunStateError::NotOwner(error.to_string());
        let link = self.shared.link().map_err(not_member)?;
        let (mut found, mut given_up) = (expected.0, false);
        let stored = link.update(|state| {
            (found, given_up) = (state.sequence(), !wanted());
            if found != expected.0 || given_up {
                return Err(GatewayError::Contended);
            }
            state.set_reservations(link.id, record, change);
            Ok(())
        });
        match stored {
            Ok(state) => Ok(Some(Version(state.sequence()))),
            Err(_) if given_up => Ok(None),
            Err(GatewayError::Contended) => Err(LunStateError::Replaced { expected: expected.0, found }),
            Err(error @ GatewayError::NotMember) => Err(not_member(error)),
            Err(error) => {
                if error.is_fatal() {
                    self.shared.gate.access.lose(&link);
                }
                Err(self.failed(expected.0 + 1, &error))
            }
        }
    }

    fn join(&self, follower: Arc<dyn Follower>) {
        *self.shared.follower.lock() = Some(follower);
        self.shared.coordinator.wake();
    }

    fn publish(&self, notice: &Notice) -> std::result::Result<Vec<MemberId>, LunStateError> {
        let link = self.shared.link();
        link.and_then(|link| run_blocking(wait_for_record(&*link, notice.ticket.0)))
            .map(|()| Vec::new())
            .map_err(|error| self.failed(notice.ticket.0, &error))
    }

    fn enforced(&self) -> Option<Version> {
        Some(Version(self.shared.link().map_or(0, |link| link.enforced.load(Ordering::SeqCst))))
    }

    fn publish_abort(&self, abort: Abort) -> std::result::Result<(), LunStateError> {
        resets::publish(&self.shared, abort).map_err(|error| store_error(&self.shared, &error).into())
    }

    fn claims(&self) -> Option<&dyn ClaimStore> {
        Some(&*self.claims)
    }
}
