//! Shared and exclusive named locks on a LUN that several nodes use.
//!
//! ```text
//! Lock (guard), Locks (handle) ──messages──> task { lock::Machine } ──LockSpace──> Claimed (shared mode)
//! ```
//!
//! One manager serves all users of a LUN in a process. With [`LocksConfig::keep`], an unused lock stays
//! cached until another node wants it, so the next local user gets it without a SCSI command.
//!
//! Locks depend on the underlying claim. Once the node is fenced, its writes are rejected and [`Lock::ended`]
//! returns. Write through the same [`Claimed`](crate::cluster::claim::driver::Claimed), and release a lock
//! only after those writes have completed.

mod lock_lun;
mod space;
mod task;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use lunkeep_common::scsi::persistent::Key;
use tokio::sync::{mpsc, oneshot, watch};

pub use lock_lun::LockLun;
pub use space::{LockSpace, PendingAnswer};
pub use task::{FailureDetector, LocksConfig, Recover};

use crate::cluster::keys::EvictionProof;
use crate::cluster::lock::{LockError, Mode, RequestId, Resource, Span};
use crate::tasks;
use task::{Message, Task};

/// Handle to this process's lock manager for one LUN. Clones share the manager.
#[derive(Clone, Debug)]
pub struct Locks {
    sender: mpsc::UnboundedSender<Message>,
}

/// Why a lock was not acquired.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AcquireError {
    /// A non-blocking request found the lock held, or other waiters ahead of it.
    #[error("the lock is held with key {}", by.iter().map(Key::to_string).collect::<Vec<_>>().join(", "))]
    Held {
        /// The reservation keys of the conflicting nodes.
        by: Vec<Key>,
    },
    /// The lock block is full, corrupt or inaccessible.
    #[error(transparent)]
    Failed(#[from] LockError),
    /// The node has no shared claim on the LUN, or has lost it.
    #[error("this node is fenced, or has released the LUN")]
    Ended,
    /// The LUN has no lock area.
    #[error(
        "the LUN has no place for locks: the target has no metadata area and the last MiB is not free. Keep them on a separate LUN (`lunkeep-initiator lock --lock-lun URL`)"
    )]
    NoRoom,
}

/// The state that the manager task publishes to a [`Lock`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LockState {
    mode: Mode,
    /// The mode that a conflicting waiter wants.
    wanted: Option<Mode>,
    ended: bool,
}

/// A held lock. Dropping it releases the lock in the background; [`Lock::release`] waits for the release.
#[derive(Debug)]
pub struct Lock {
    id: RequestId,
    sender: mpsc::UnboundedSender<Message>,
    state: watch::Receiver<LockState>,
}

impl Locks {
    /// Starts a lock manager on a LUN that was claimed in shared mode. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`AcquireError::Ended`] if the claim is not active, and [`AcquireError::NoRoom`] if the LUN has no
    /// lock area.
    pub fn start(space: Arc<dyn LockSpace>, config: LocksConfig) -> Result<Self, AcquireError> {
        let key = space.key().ok_or(AcquireError::Ended)?;
        let area = space.area().ok_or(AcquireError::NoRoom)?;
        let (sender, inbox) = mpsc::unbounded_channel();
        tasks::spawn(Task::new(space, key, area, config, sender.downgrade()).run(inbox));
        Ok(Self { sender })
    }

    /// Waits for a lock. Dropping the future cancels the request.
    ///
    /// # Errors
    /// Fails if the claim ends, or if the lock block is full, corrupt or inaccessible.
    pub async fn acquire(&self, resource: &Resource, span: Span, mode: Mode) -> Result<Lock, AcquireError> {
        self.request(resource, span, mode, true).await
    }

    /// Acquires a lock without waiting for other holders.
    ///
    /// # Errors
    /// [`AcquireError::Held`] on a conflict; otherwise as for [`Locks::acquire`].
    pub async fn try_acquire(
        &self,
        resource: &Resource,
        span: Span,
        mode: Mode,
    ) -> Result<Lock, AcquireError> {
        self.request(resource, span, mode, false).await
    }

    async fn request(
        &self,
        resource: &Resource,
        span: Span,
        mode: Mode,
        patient: bool,
    ) -> Result<Lock, AcquireError> {
        let resource = resource.clone();
        self.call(|reply| Message::Acquire { resource, span, mode, patient, reply }).await?
    }

    /// Fences a node and frees its locks.
    pub fn departed(&self, departure: EvictionProof) {
        drop(self.sender.send(Message::Departed(departure)));
    }

    /// Polls the lock blocks now. Call it when another node reports that it is waiting or has released a
    /// lock; otherwise the next periodic poll finds the change.
    pub fn look(&self) {
        drop(self.sender.send(Message::Look));
    }

    /// Releases cached locks and waits until this node has no entries left on the LUN.
    pub async fn leave(&self) {
        drop(self.call(Message::Leave).await);
    }

    async fn call<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> Message) -> Result<T, AcquireError> {
        let (reply, answer) = oneshot::channel();
        self.sender.send(message(reply)).map_err(|_| AcquireError::Ended)?;
        answer.await.map_err(|_| AcquireError::Ended)
    }
}

impl Lock {
    /// The mode in which the lock is held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.state.borrow().mode
    }

    /// Waits until a conflicting request arrives, and returns its mode. The holder may then release the lock,
    /// or [`Lock::downgrade`] it for a shared request, but is not required to.
    pub async fn wanted(&self) -> Mode {
        let mut state = self.state.clone();
        let wanted = state.wait_for(|state| state.wanted.is_some()).await;
        match wanted.map(|state| state.wanted) {
            Ok(Some(mode)) => mode,
            _ => std::future::pending().await,
        }
    }

    /// Waits until the node is fenced. From then on its writes are rejected and other nodes may hold the
    /// lock.
    pub async fn ended(&self) {
        drop(self.state.clone().wait_for(|state| state.ended).await);
    }

    /// Converts the lock to shared mode. All writes made under the exclusive lock must have completed.
    pub fn downgrade(&self) {
        drop(self.sender.send(Message::Convert(self.id, Mode::Shared, None)));
    }

    /// Converts the lock to exclusive mode. Returns false, leaving it shared, if there are other holders.
    ///
    /// It does not wait for other holders, because two waiting upgraders would deadlock. To wait, release the
    /// lock and acquire it again.
    pub async fn upgrade(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        drop(self.sender.send(Message::Convert(self.id, Mode::Exclusive, Some(reply))));
        answer.await.unwrap_or(false)
    }

    /// Releases the lock and waits until it is available to others. All writes made under it must have
    /// completed.
    pub async fn release(self) {
        let (reply, answer) = oneshot::channel();
        drop(self.sender.send(Message::Release(self.id, Some(reply))));
        drop(answer.await);
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        drop(self.sender.send(Message::Release(self.id, None)));
    }
}
