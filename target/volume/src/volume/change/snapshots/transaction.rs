//! Changes several LUNs all or nothing, by two-phase commit with presumed abort.
//!
//! 1. Each image records the pending action in its catalog.
//! 2. Each LUN pauses its I/O and makes its change on its own thread, keeping the old file.
//! 3. When all have done so, the first image's catalog records the commit. Otherwise each LUN undoes its
//!    change.
//! 4. I/O resumes, and [`recovery`](crate::volume::open::recovery) cleans up, as it does after a crash.
//!
//! All LUNs are paused during step 3, which makes a snapshot consistent across them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pathdiff::diff_paths;

use parking_lot::{Condvar, Mutex};

use super::Volume;
use crate::settings::paths::folder_of;
use crate::store::StoreError;
use crate::store::snapshots::{Action, Catalog, FIRST_TRANSACTION, Pending};
use crate::volume::error::VolumeError;
use crate::volume::open::recovery::settle;
use crate::volume::parallel::parallel_map;

/// How long a paused LUN waits for the others. Initiators usually time out after 30 s.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Why a LUN's part of a transaction failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Own,
    OtherLun,
    /// Another LUN aborted the transaction, and this one could not be rolled back.
    Both,
}

impl Cause {
    pub fn of(error: &VolumeError) -> Self {
        match error {
            VolumeError::OtherLun => Self::OtherLun,
            VolumeError::NotServed { cause, .. } if Self::of(cause) != Self::Own => Self::Both,
            // `new_file::replace` wraps the error of its callback.
            VolumeError::Io(error) => {
                error.get_ref().and_then(|inner| inner.downcast_ref()).map_or(Self::Own, Self::of)
            }
            _ => Self::Own,
        }
    }
}

#[derive(Clone, Debug)]
pub enum Outcome {
    Committed,
    /// A LUN failed or did not respond.
    Aborted,
    /// Recording the commit failed.
    NotRecorded(Arc<StoreError>),
    /// Recording the commit in the coordinator's catalog failed, and so did undoing that write. After a power
    /// cut, the catalog may show the transaction as either committed or aborted.
    InDoubt(Arc<StoreError>),
}

pub struct Transaction {
    id: u64,
    coordinator: PathBuf,
    members: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The total number of arrivals at both barriers, `wait_for_all` and `commit`.
    arrivals: usize,
    outcome: Option<Outcome>,
}

impl Transaction {
    /// Records `action` in the catalog of each volume, and returns a participant for each. Call
    /// [`Self::end`] afterwards, even if this fails.
    pub fn prepare(
        self: &Arc<Self>,
        volumes: &[&Volume],
        action: &Action,
    ) -> Result<Vec<Participant>, StoreError> {
        let prepare = |volume: &&Volume| {
            let relative = diff_paths(&self.coordinator, folder_of(&volume.image));
            let coordinator = relative.unwrap_or_else(|| self.coordinator.clone());
            let pending = Pending { id: self.id, coordinator, format: volume.format, action: action.clone() };
            Catalog { pending: Some(pending.clone()), ..volume.catalog.clone() }.save(&volume.image)?;
            Ok(Participant { transaction: self.clone(), pending })
        };
        // The others name the coordinator's catalog, so it must exist first.
        let mut participants = Vec::from_iter(volumes.first().map(prepare).transpose()?);
        let others = parallel_map(volumes.iter().skip(1).collect(), prepare);
        participants.extend(others.into_iter().collect::<Result<Vec<_>, _>>()?);
        Ok(participants)
    }

    /// Creates a transaction for `members` LUNs. `coordinator` is the first volume, whose catalog records the
    /// outcome for all volumes.
    pub fn new(coordinator: &Volume, members: usize) -> Result<Arc<Self>, getrandom::Error> {
        let (id, (state, changed)) = (getrandom::u64()?.max(FIRST_TRANSACTION), Default::default());
        Ok(Arc::new(Self { id, coordinator: coordinator.image.clone(), members, state, changed }))
    }

    /// Completes or undoes each volume's pending action, unless the transaction is in doubt. Returns the
    /// transaction's outcome, if decided, and an error for each volume where this cleanup failed.
    pub fn end(&self, volumes: &[&Volume]) -> (Option<Outcome>, Vec<StoreError>) {
        let outcome = self.state.lock().outcome.clone();
        if matches!(outcome, Some(Outcome::InDoubt(_))) {
            return (outcome, Vec::new());
        }
        // The others read the coordinator's catalog, so it is not replaced meanwhile.
        let settle = |volume: &&Volume| settle(&volume.image).err();
        let mut unsettled = Vec::from_iter(volumes.first().and_then(settle));
        unsettled.extend(parallel_map(volumes.iter().skip(1).collect(), settle).into_iter().flatten());
        if matches!(outcome, Some(Outcome::Committed)) && unsettled.is_empty() {
            // Ignore errors: a transaction ID that stays in the coordinator's catalog is harmless.
            drop(self.forget());
        }
        (outcome, unsettled)
    }

    fn record_commit(&self) -> Outcome {
        let Err(error) = Catalog::update(&self.coordinator, |catalog| catalog.committed.push(self.id)) else {
            return Outcome::Committed;
        };
        match self.forget() {
            Ok(()) => Outcome::NotRecorded(error.into()),
            Err(_) => Outcome::InDoubt(error.into()),
        }
    }

    fn forget(&self) -> Result<(), StoreError> {
        Catalog::update(&self.coordinator, |catalog| catalog.committed.retain(|id| *id != self.id))
    }
}

/// One LUN's handle to the transaction. Dropping it before the commit aborts the transaction.
pub struct Participant {
    transaction: Arc<Transaction>,
    pub(crate) pending: Pending,
}

impl Participant {
    /// Waits until all LUNs have called this. Either every participant calls it exactly once, or none does.
    pub(crate) fn wait_for_all(&self) -> Result<(), VolumeError> {
        self.arrive(false)
    }

    /// Waits until all LUNs have called this, and commits.
    pub(crate) fn commit(&self) -> Result<(), VolumeError> {
        self.arrive(true)
    }

    /// Returns the reason if the transaction's outcome is in doubt. Neither the LUN's old nor its new image
    /// may then be written.
    pub(crate) fn doubt(&self) -> Option<VolumeError> {
        match &self.transaction.state.lock().outcome {
            Some(Outcome::InDoubt(reason)) => Some(VolumeError::InDoubt(reason.clone())),
            _ => None,
        }
    }

    fn arrive(&self, commits: bool) -> Result<(), VolumeError> {
        let transaction = &*self.transaction;
        let mut state = transaction.state.lock();
        state.arrivals += 1;
        let all = state.arrivals.next_multiple_of(transaction.members);
        if commits && state.arrivals == all {
            // Commit under the lock, so that a timeout cannot abort the transaction at the same time.
            state.outcome.get_or_insert_with(|| transaction.record_commit());
        }
        transaction.changed.notify_all();
        let waits = |state: &mut State| state.outcome.is_none() && state.arrivals < all;
        transaction.changed.wait_while_for(&mut state, waits, TIMEOUT);
        if waits(&mut state) {
            state.outcome = Some(Outcome::Aborted);
            transaction.changed.notify_all();
        }
        match &state.outcome {
            None | Some(Outcome::Committed) => Ok(()),
            Some(Outcome::Aborted) => Err(VolumeError::OtherLun),
            Some(Outcome::NotRecorded(reason)) => Err(VolumeError::NotRecorded(reason.clone())),
            Some(Outcome::InDoubt(reason)) => Err(VolumeError::InDoubt(reason.clone())),
        }
    }
}

impl Drop for Participant {
    fn drop(&mut self) {
        self.transaction.state.lock().outcome.get_or_insert(Outcome::Aborted);
        self.transaction.changed.notify_all();
    }
}
