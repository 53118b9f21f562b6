//! Mutual exclusion for administrative changes.
//!
//! Changes with disjoint scopes run concurrently, so a hung disk blocks only changes to its own LUN. A
//! conflicting change is rejected rather than queued, because its requester was unaware of the change in
//! progress.

use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;
use parking_lot::Mutex;

use super::refusal::ApiError;
use crate::refusal::Code;
use crate::settings::part::Part;
use crate::settings::paths::real_name;
use crate::settings::spec::LunAddress;
use crate::store::Naa;
use crate::volume::change::snapshots::Progress;

/// Polling interval when waiting for a change to finish.
const PAUSE: Duration = Duration::from_millis(10);

/// An object that a change locks against conflicting changes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Scope {
    /// The active configuration as a whole.
    Configuration,
    /// A target with its LUNs.
    Target(IscsiName),
    /// Users, initiators, alias and redirection of a target.
    Settings(IscsiName),
    /// A LUN number of a target.
    Lun(LunAddress),
    /// The unit behind a LUN, which other targets may export too.
    Unit(Naa, LunAddress),
    /// An image that is opened to be served, by its [`real_name`].
    Image(PathBuf),
}

impl Scope {
    /// The image at `path`. Resolving the path blocks if its file system hangs.
    pub(crate) fn image(path: &Path) -> Self {
        Self::Image(real_name(path))
    }

    /// The object that a change of `part` locks.
    pub(crate) fn of(part: &Part) -> Self {
        match part.clone() {
            Part::Target(name) => Self::Target(name),
            Part::Key(name, _) | Part::Access(Some(name)) => Self::Settings(name),
            Part::Access(None) => Self::Configuration,
            Part::Lun(lun) => Self::Lun(lun),
        }
    }

    /// Whether changes to these two scopes could affect each other, and so must not run concurrently.
    fn conflicts(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Configuration, Self::Configuration) => true,
            (Self::Target(one) | Self::Settings(one), Self::Target(other))
            | (Self::Target(one) | Self::Settings(one), Self::Settings(other)) => one == other,
            (Self::Target(target), Self::Lun(lun)) | (Self::Lun(lun), Self::Target(target)) => {
                lun.target == *target
            }
            (Self::Lun(one), Self::Lun(other)) => one == other,
            (Self::Unit(one, _), Self::Unit(other, _)) => one == other,
            (Self::Image(one), Self::Image(other)) => one == other,
            _ => false,
        }
    }
}

impl std::fmt::Display for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Configuration => f.write_str("the whole configuration"),
            Self::Target(name) | Self::Settings(name) => write!(f, "target {name}"),
            Self::Lun(lun) | Self::Unit(_, lun) => write!(f, "LUN {lun}"),
            Self::Image(path) => write!(f, "{}", path.display()),
        }
    }
}

/// Why a change cannot start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LockError {
    #[error("another change to {0} is in progress; nothing was changed")]
    UnderWay(Scope),
    #[error("the server is shutting down")]
    Ending,
}

impl From<LockError> for ApiError {
    fn from(error: LockError) -> Self {
        match error {
            LockError::UnderWay(_) => {
                Self::conflict(Code::Busy, error).advise("check its result, then retry")
            }
            LockError::Ending => Self::conflict(Code::Stopping, error),
        }
    }
}

/// Runs an administrative change. It may block on a hung file system, so each poll uses `block_in_place` to
/// move the tokio worker's other tasks, such as sessions, to another thread.
pub(crate) async fn make<C: Future>(change: C) -> C::Output {
    let mut change = pin!(change);
    poll_fn(|context| {
        let mut polled = Poll::Pending;
        block_in_place(&mut || polled = change.as_mut().poll(context));
        polled
    })
    .await
}

/// Not generic, so that tokio's function is compiled once.
fn block_in_place(work: &mut dyn FnMut()) {
    tokio::task::block_in_place(work);
}

/// The changes in progress.
#[derive(Debug, Default)]
pub(crate) struct Locks(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    under_way: Vec<UnderWay>,
    next: u64,
    closed: bool,
}

#[derive(Debug)]
struct UnderWay {
    id: u64,
    touches: Vec<Scope>,
    since: Instant,
    /// The object, such as a LUN or target, whose removal has invalidated this change.
    taken: Option<Scope>,
    progress: Option<(Job, Arc<Progress>)>,
}

/// A long-running change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    /// The deletion of a snapshot from one target, or from all.
    Merge(Option<IscsiName>, String),
    /// The conversion or detaching of a LUN.
    Copy(Naa),
}

impl UnderWay {
    fn cancel(&self) {
        self.progress.iter().for_each(|(_, progress)| progress.cancel());
    }
}

/// The objects that one change has locked. Dropping it unlocks them.
#[derive(Debug)]
pub(crate) struct Lock<'a> {
    locks: &'a Locks,
    id: u64,
}

impl Lock<'_> {
    /// Marks the change as long-running. It is then cancelled on shutdown, or if an object that it has locked
    /// is removed.
    pub(crate) fn report_progress(&self, job: Job) -> Arc<Progress> {
        let mut state = self.locks.0.lock();
        let progress = Arc::<Progress>::default();
        if state.closed {
            progress.cancel();
        }
        if let Some(own) = state.under_way.iter_mut().find(|own| own.id == self.id) {
            own.progress = Some((job, progress.clone()));
        }
        progress
    }

    /// Also locks `more`.
    ///
    /// # Errors
    /// Fails, and locks nothing, if another change has locked one of them.
    pub(crate) fn extend(&self, mut more: Vec<Scope>) -> Result<(), LockError> {
        let mut state = self.locks.0.lock();
        let others = state.under_way.iter().filter(|other| other.id != self.id);
        let mut taken = others.flat_map(|other| &other.touches);
        if let Some(other) = taken.find(|other| more.iter().any(|own| own.conflicts(other))) {
            return Err(LockError::UnderWay(other.clone()));
        }
        if let Some(own) = state.under_way.iter_mut().find(|own| own.id == self.id && own.taken.is_none()) {
            own.touches.append(&mut more);
        }
        Ok(())
    }

    /// Releases this change's locks on everything except the objects in `narrower`, which it must already
    /// have locked.
    pub(crate) fn narrow(&self, narrower: Vec<Scope>) {
        let mut state = self.locks.0.lock();
        if let Some(own) = state.under_way.iter_mut().find(|own| own.id == self.id && own.taken.is_none()) {
            own.touches = narrower;
        }
    }

    /// Checks that the change is still valid.
    ///
    /// # Errors
    /// Returns a conflict if an object that the change had locked has been removed.
    pub(crate) fn check_still_valid(&self) -> Result<(), ApiError> {
        let state = self.locks.0.lock();
        let own = state.under_way.iter().find(|own| own.id == self.id);
        match own.and_then(|own| own.taken.as_ref()) {
            None => Ok(()),
            Some(taken) => {
                Err(ApiError::conflict(Code::Changed, format!("{taken} was removed in the meantime")))
            }
        }
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        self.locks.0.lock().under_way.retain(|own| own.id != self.id);
    }
}

impl Locks {
    /// Begins an administrative change, and locks the objects in `touches` against conflicting changes.
    ///
    /// # Errors
    /// Fails if a conflicting change is in progress or the server is shutting down.
    pub(crate) fn begin(&self, touches: Vec<Scope>) -> Result<Lock<'_>, LockError> {
        self.begin_removal(touches, Duration::MAX)
    }

    /// Like [`Locks::begin`], for a removal. Conflicting changes that have run for longer than `patience`
    /// may be stuck on a hung disk, so they are invalidated instead of blocking the removal.
    ///
    /// # Errors
    /// As [`Locks::begin`].
    pub(crate) fn begin_removal(
        &self,
        touches: Vec<Scope>,
        patience: Duration,
    ) -> Result<Lock<'_>, LockError> {
        let mut state = self.0.lock();
        if state.closed {
            return Err(LockError::Ending);
        }
        if let Some(other) = state.find_conflicting_scope(&touches, patience) {
            return Err(LockError::UnderWay(other.clone()));
        }
        for late in &mut state.under_way {
            let taken = touches.iter().find(|own| late.touches.iter().any(|scope| own.conflicts(scope)));
            late.taken = late.taken.take().or_else(|| taken.cloned());
            if late.taken.is_some() {
                late.cancel();
            }
            late.touches.retain(|scope| !touches.iter().any(|own| own.conflicts(scope)));
        }
        let id = state.next;
        state.next += 1;
        state.under_way.push(UnderWay { id, touches, since: Instant::now(), taken: None, progress: None });
        Ok(Lock { locks: self, id })
    }

    /// Waits until no change in progress conflicts with `scope`.
    pub(crate) async fn over(&self, scope: &Scope) {
        while self.0.lock().find_conflicting_scope(std::slice::from_ref(scope), Duration::MAX).is_some() {
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Waits for the end of the change that caused `error`. Returns `error` at the `deadline`, or at once if
    /// the server is shutting down.
    pub(crate) async fn wait_out(
        &self,
        error: LockError,
        deadline: tokio::time::Instant,
    ) -> Result<(), LockError> {
        let LockError::UnderWay(other) = &error else { return Err(error) };
        tokio::time::timeout_at(deadline, self.over(other)).await.map_err(|_| error)
    }

    /// The progress of `job`, if it is running.
    pub(crate) fn progress(&self, job: &Job) -> Option<Arc<Progress>> {
        let state = self.0.lock();
        let mut jobs = state.under_way.iter().filter_map(|change| change.progress.as_ref());
        jobs.find(|(own, _)| own == job).map(|(_, progress)| progress.clone())
    }

    /// Cancels `job` and waits for its end. False if it is not running.
    pub(crate) async fn cancel_job(&self, job: &Job) -> bool {
        let Some(progress) = self.progress(job) else { return false };
        progress.cancel();
        while self.progress(job).is_some_and(|now| Arc::ptr_eq(&now, &progress)) {
            tokio::time::sleep(PAUSE).await;
        }
        true
    }

    /// Cancels long-running changes and rejects new ones.
    pub(crate) fn cancel(&self) {
        let mut state = self.0.lock();
        state.closed = true;
        state.under_way.iter().for_each(UnderWay::cancel);
    }

    /// Calls [`Self::cancel`], then blocks for up to `patience` until the changes in progress finish.
    pub(crate) fn close(&self, patience: Duration) {
        self.cancel();
        let begun = Instant::now();
        while !self.0.lock().under_way.is_empty() && begun.elapsed() < patience {
            std::thread::sleep(PAUSE);
        }
    }
}

impl State {
    /// Returns an object that another administrative change has locked and that conflicts with the objects in
    /// `touches`. Ignores changes that have run for at least the duration `patience`.
    fn find_conflicting_scope(&self, touches: &[Scope], patience: Duration) -> Option<&Scope> {
        let counting = self.under_way.iter().filter(|other| other.since.elapsed() < patience);
        let mut others = counting.flat_map(|other| &other.touches);
        others.find(|other| touches.iter().any(|own| own.conflicts(other)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> IscsiName {
        format!("iqn.2026-11.org.example:{text}").parse().unwrap()
    }

    fn lun(target: &str, number: u16) -> LunAddress {
        LunAddress { target: name(target), number }
    }

    fn unit(random: u8, target: &str) -> Scope {
        Scope::Unit(Naa::from_random([random; 8]), lun(target, 0))
    }

    #[test]
    fn concurrent_admin_changes_are_rejected_only_on_conflict() {
        let same = [
            (Scope::Configuration, Scope::Configuration),
            (Scope::Target(name("a")), Scope::Target(name("a"))),
            (Scope::Target(name("a")), Scope::Settings(name("a"))),
            (Scope::Target(name("a")), Scope::Lun(lun("a", 1))),
            (Scope::Settings(name("a")), Scope::Settings(name("a"))),
            (Scope::Lun(lun("a", 1)), Scope::Lun(lun("a", 1))),
            (unit(1, "a"), unit(1, "b")),
        ];
        let different = [
            (Scope::Configuration, Scope::Target(name("a"))),
            (Scope::Target(name("a")), Scope::Target(name("b"))),
            (Scope::Target(name("a")), Scope::Lun(lun("b", 1))),
            (Scope::Settings(name("a")), Scope::Lun(lun("a", 1))),
            (Scope::Lun(lun("a", 1)), Scope::Lun(lun("a", 2))),
            (unit(1, "a"), unit(2, "a")),
        ];
        let changes = Locks::default();
        for (pairs, expected) in [(&same[..], false), (&different, true)] {
            for (one, other) in pairs.iter().flat_map(|(one, other)| [(one, other), (other, one)]) {
                let _first = changes.begin(vec![one.clone()]).unwrap();
                assert_eq!(changes.begin(vec![other.clone()]).is_ok(), expected, "{one:?}, {other:?}");
            }
        }
    }

    #[test]
    fn lun_removal_invalidates_a_hung_admin_operation() {
        let changes = Locks::default();
        let (touched, other) = (Scope::Lun(lun("a", 1)), Scope::Lun(lun("b", 1)));
        let hangs = changes.begin(vec![touched.clone()]).unwrap();
        let goes_on = changes.begin(vec![other]).unwrap();
        assert!(changes.begin_removal(vec![touched.clone()], Duration::MAX).is_err());
        drop(changes.begin_removal(vec![touched.clone()], Duration::ZERO).unwrap());
        assert!(hangs.check_still_valid().is_err() && goes_on.check_still_valid().is_ok());
        changes.begin(vec![touched]).unwrap();
        // Removing a LUN also invalidates an operation that is adding an alias (`same_as`) of that LUN.
        let shares = changes.begin(vec![Scope::Lun(lun("c", 1)), unit(1, "a")]).unwrap();
        drop(changes.begin_removal(vec![unit(1, "a")], Duration::ZERO).unwrap());
        assert!(shares.check_still_valid().is_err());
    }

    #[test]
    fn shutdown_rejects_new_changes() {
        let changes = Locks::default();
        changes.close(Duration::from_secs(60));
        assert!(matches!(changes.begin(vec![Scope::Configuration]), Err(LockError::Ending)));
    }
}
