//! Changes several LUNs all or nothing, by two-phase commit with presumed abort.
//!
//! 1. Each image records the pending action in its catalog.
//! 2. Each LUN pauses its I/O and makes its change on its own thread, keeping the old file.
//! 3. When all have done so, the first image's catalog records the commit. Otherwise each LUN undoes its
//!    change.
//! 4. I/O resumes, and [`recovery`](super::recovery) cleans up, as it does after a crash.
//!
//! All LUNs are paused during step 3, which makes a snapshot consistent across them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;

use super::Member;
use super::recovery::settle;
use crate::backend::file::ParentFolders;
use crate::daemon::control::{Manager, Refusal};
use crate::daemon::images::folder_of;
use crate::daemon::prepare::PreparedLun;
use crate::device::MediumChange;
use crate::store::snapshots::{Action, Catalog, Pending};

/// How long a paused LUN waits for the others. Initiators usually time out after 30 s.
const TIMEOUT: Duration = Duration::from_secs(20);

const ABORTED: &str = "another LUN of the target failed or did not respond";

#[derive(Clone, Debug)]
enum Outcome {
    Committed,
    Aborted(String),
    /// The coordinator's catalog may hold either outcome after a power cut.
    InDoubt(String),
}

struct Transaction {
    id: u64,
    coordinator: PathBuf,
    members: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Cumulative over both barriers.
    arrivals: usize,
    outcome: Option<Outcome>,
}

impl Transaction {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_commit(&self) -> Outcome {
        let Err(error) = Catalog::update(&self.coordinator, |catalog| catalog.committed.push(self.id)) else {
            return Outcome::Committed;
        };
        match self.forget() {
            Ok(()) => Outcome::Aborted(error.to_string()),
            Err(_) => {
                Outcome::InDoubt(format!("{error}; a restart completes or undoes the operation on all LUNs"))
            }
        }
    }

    fn forget(&self) -> Result<(), crate::store::StoreError> {
        Catalog::update(&self.coordinator, |catalog| catalog.committed.retain(|id| *id != self.id))
    }
}

/// One LUN's role in the transaction. Dropping it before the commit aborts the transaction.
pub(super) struct Participant {
    transaction: Arc<Transaction>,
    pub(super) pending: Pending,
}

impl Participant {
    /// Waits until all LUNs have called this. Either all call it, once, or none.
    pub(super) fn wait_for_all(&self) -> Result<(), String> {
        self.arrive(false)
    }

    /// Waits until all LUNs have called this, and commits.
    pub(super) fn commit(&self) -> Result<(), String> {
        self.arrive(true)
    }

    /// The reason if the transaction is in doubt. The LUN must then not be written in either state.
    pub(super) fn doubt(&self) -> Option<String> {
        match &self.transaction.state().outcome {
            Some(Outcome::InDoubt(reason)) => Some(reason.clone()),
            _ => None,
        }
    }

    fn arrive(&self, commits: bool) -> Result<(), String> {
        let transaction = &*self.transaction;
        let mut state = transaction.state();
        state.arrivals += 1;
        let all = state.arrivals.next_multiple_of(transaction.members);
        if commits && state.arrivals == all {
            // Under the lock, so that no timeout can abort it meanwhile.
            state.outcome.get_or_insert_with(|| transaction.record_commit());
        }
        transaction.changed.notify_all();
        let waits = |state: &mut State| state.outcome.is_none() && state.arrivals < all;
        let waited = transaction.changed.wait_timeout_while(state, TIMEOUT, waits);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if waits(&mut state) {
            state.outcome = Some(Outcome::Aborted(ABORTED.into()));
            transaction.changed.notify_all();
        }
        match &state.outcome {
            None | Some(Outcome::Committed) => Ok(()),
            Some(Outcome::Aborted(reason) | Outcome::InDoubt(reason)) => Err(reason.clone()),
        }
    }
}

impl Drop for Participant {
    fn drop(&mut self) {
        self.transaction.state().outcome.get_or_insert(Outcome::Aborted(ABORTED.into()));
        self.transaction.changed.notify_all();
    }
}

impl Manager {
    /// Runs `action` on all `members`. `work` makes the change of one LUN, and calls [`Participant::commit`]
    /// while its I/O is paused.
    pub(super) async fn transact<W>(
        &self,
        members: &[Member],
        action: Action,
        change: MediumChange,
        work: impl IntoIterator<Item = W>,
    ) -> Result<(), Refusal>
    where
        W: FnOnce(&PreparedLun, &Arc<ParentFolders>, Participant) -> Result<(), String> + Send + 'static,
    {
        let Some(first) = members.first() else { return Ok(()) };
        let id = getrandom::u64().map_err(|error| Refusal::failed(error.to_string()))?.max(1);
        let (state, changed) = Default::default();
        let transaction = Arc::new(Transaction {
            id,
            coordinator: first.image.clone(),
            members: members.len(),
            state,
            changed,
        });
        let pending = |member: &Member| Pending {
            id,
            coordinator: relative(&first.image, folder_of(&member.image)),
            format: member.format,
            action: action.clone(),
        };
        // The coordinator first: the others rely on its catalog.
        let prepared = members.iter().try_for_each(|member| {
            Catalog { pending: Some(pending(member)), ..member.catalog.clone() }.save(&member.image)
        });
        let mut errors: Vec<Refusal> = prepared.err().map(Refusal::from).into_iter().collect();
        if errors.is_empty() {
            let changes = members.iter().zip(work).map(|(member, work)| {
                let participant = Participant { transaction: transaction.clone(), pending: pending(member) };
                self.change_as(&member.named, change, false, move |lun, parents| {
                    work(lun, parents, participant)
                })
            });
            errors.extend(join_all(changes.collect::<Vec<_>>()).await.into_iter().filter_map(Result::err));
        }
        let outcome = transaction.state().outcome.clone();
        if !matches!(outcome, Some(Outcome::InDoubt(_))) {
            let unsettled: Vec<_> = members.iter().filter_map(|member| settle(&member.image).err()).collect();
            if matches!(outcome, Some(Outcome::Committed)) && unsettled.is_empty() {
                // A leftover identifier is harmless.
                drop(transaction.forget());
            }
            let later =
                |error| Refusal::failed(format!("{error}; the next snapshot command or restart cleans up"));
            errors.extend(unsettled.into_iter().map(later));
        }
        // Report the root cause first.
        errors.sort_by_key(|error| error.reason.contains(ABORTED));
        let Some(Refusal { status, .. }) = errors.first().cloned() else { return Ok(()) };
        let reasons =
            errors.iter().enumerate().filter(|(at, error)| *at == 0 || !error.reason.ends_with(ABORTED));
        let mut reasons: Vec<&str> = reasons.map(|(_, error)| &*error.reason).collect();
        reasons.extend(match (outcome, action) {
            (Some(Outcome::InDoubt(_)), _) => None,
            (Some(Outcome::Committed), Action::Delete { .. }) => {
                Some("the snapshot is deleted and the LUNs keep their data; repeat the command to finish the merge")
            }
            (Some(Outcome::Committed), _) => Some("the operation took effect on all LUNs"),
            _ => Some("the operation took effect on no LUN"),
        });
        Err(Refusal { status, reason: reasons.join("; ") })
    }
}

/// `path` as seen from `folder`, so that it stays valid when both are moved together. Both are canonical.
fn relative(path: &Path, folder: &Path) -> PathBuf {
    let common = path.components().zip(folder.components()).take_while(|(a, b)| a == b).count();
    let up = folder.components().skip(common).map(|_| std::path::Component::ParentDir);
    up.chain(path.components().skip(common)).collect()
}
