//! Locks on a LUN that several nodes share: names that one of them holds, or several.
//!
//! ```text
//! Lock (guards), Locks (handles) ──asks──> task { lock::Machine } ──LockSpace──> Claimed, in shared mode
//! ```
//!
//! One manager serves all users of a LUN in a process. A lock that nobody here uses may be kept until another node wants it
//! ([`LocksConfig::keep`]); then the next user here has it without a command.
//!
//! A lock is as good as the claim below it. When the node is shut out, its writes are refused, and [`Lock::ended`] returns. Write through the same
//! [`Claimed`](crate::cluster::claim::driver::Claimed), and release when your writes are answered.

mod lock_lun;
mod space;
mod task;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use lunkeep_common::scsi::persistent::Key;
use tokio::sync::{mpsc, oneshot, watch};

pub use lock_lun::LockLun;
pub use space::{Asked, LockSpace};
pub use task::{Judge, LocksConfig, Recover};

use crate::cluster::keys::Departure;
use crate::cluster::lock::{LockError, Mode, RequestId, Resource, Span};
use task::{Ask, Task};

/// The locks of this process on one LUN. Clones are the same manager.
#[derive(Clone, Debug)]
pub struct Locks {
    asks: mpsc::UnboundedSender<Ask>,
}

/// Why there is no lock.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AcquireError {
    /// Others have it, or were there before, and the request did not want to wait.
    #[error("the lock is held with key {}", by.iter().map(Key::to_string).collect::<Vec<_>>().join(", "))]
    Held {
        /// Their keys.
        by: Vec<Key>,
    },
    /// There will be none.
    #[error(transparent)]
    Failed(#[from] LockError),
    /// The node does not share the LUN with others, or does so no more.
    #[error("this node is fenced, or has released the LUN")]
    Ended,
    /// The LUN has no room for locks.
    #[error(
        "the LUN has no place for locks: the target has no metadata area and the last MiB is not free. Keep them on a separate LUN (`lock --lock-lun URL`)"
    )]
    NoRoom,
}

/// What the user of a lock learns of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Standing {
    mode: Mode,
    /// What others wait for.
    wanted: Option<Mode>,
    ended: bool,
}

/// A lock that is held. Dropping it releases it soon; [`Lock::release`] waits for that.
#[derive(Debug)]
pub struct Lock {
    id: RequestId,
    asks: mpsc::UnboundedSender<Ask>,
    standing: watch::Receiver<Standing>,
}

impl Locks {
    /// Begins to manage the locks of a LUN that was claimed in shared mode. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`AcquireError::Ended`], [`AcquireError::NoRoom`].
    pub fn start(space: Arc<dyn LockSpace>, config: LocksConfig) -> Result<Self, AcquireError> {
        let key = space.key().ok_or(AcquireError::Ended)?;
        let area = space.area().ok_or(AcquireError::NoRoom)?;
        let (asks, asked) = mpsc::unbounded_channel();
        tokio::spawn(Task::new(space, key, area, config, asks.downgrade()).run(asked));
        Ok(Self { asks })
    }

    /// Waits for a lock. Dropping the future ends the wait.
    ///
    /// # Errors
    /// [`AcquireError`], but not [`AcquireError::Held`].
    pub async fn acquire(&self, resource: &Resource, span: Span, mode: Mode) -> Result<Lock, AcquireError> {
        self.get(resource, span, mode, true).await
    }

    /// Takes a lock if nobody stands against it.
    ///
    /// # Errors
    /// [`AcquireError`].
    pub async fn try_acquire(
        &self,
        resource: &Resource,
        span: Span,
        mode: Mode,
    ) -> Result<Lock, AcquireError> {
        self.get(resource, span, mode, false).await
    }

    async fn get(
        &self,
        resource: &Resource,
        span: Span,
        mode: Mode,
        patient: bool,
    ) -> Result<Lock, AcquireError> {
        let resource = resource.clone();
        self.ask(|reply| Ask::Acquire { resource, span, mode, patient, reply }).await?
    }

    /// Shuts a node out and frees its locks.
    pub fn departed(&self, departure: Departure) {
        drop(self.asks.send(Ask::Departed(departure)));
    }

    /// Looks at once: a message from another node said that it waits, or has released a lock. Without messages that is found out a little later.
    pub fn look(&self) {
        drop(self.asks.send(Ask::Look));
    }

    /// Gives back what nobody uses, and waits until the LUN has nothing of this node.
    pub async fn leave(&self) {
        drop(self.ask(Ask::Leave).await);
    }

    async fn ask<T>(&self, ask: impl FnOnce(oneshot::Sender<T>) -> Ask) -> Result<T, AcquireError> {
        let (reply, answer) = oneshot::channel();
        self.asks.send(ask(reply)).map_err(|_| AcquireError::Ended)?;
        answer.await.map_err(|_| AcquireError::Ended)
    }
}

impl Lock {
    /// How it is held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.standing.borrow().mode
    }

    /// Waits until others want the lock, and says what they want: a release helps, and where they want to share it a
    /// [`Lock::downgrade`]. Nobody has to.
    pub async fn wanted(&self) -> Mode {
        let mut standing = self.standing.clone();
        let wanted = standing.wait_for(|standing| standing.wanted.is_some()).await;
        match wanted.map(|standing| standing.wanted) {
            Ok(Some(mode)) => mode,
            _ => std::future::pending().await,
        }
    }

    /// Waits until the node is shut out. Its writes are refused since then, and others may have the lock.
    pub async fn ended(&self) {
        drop(self.standing.clone().wait_for(|standing| standing.ended).await);
    }

    /// Shares the lock from now on. Everything that was written under it alone has been answered.
    pub fn downgrade(&self) {
        drop(self.asks.send(Ask::Convert(self.id, Mode::Shared, None)));
    }

    /// Holds the lock alone from now on, if nobody shares it. False if somebody does: then it stays as it was. There is no waiting for
    /// it, since two who wait so would wait for each other: release the lock and acquire it anew.
    pub async fn upgrade(&self) -> bool {
        let (reply, answer) = oneshot::channel();
        drop(self.asks.send(Ask::Convert(self.id, Mode::Exclusive, Some(reply))));
        answer.await.unwrap_or(false)
    }

    /// Gives the lock back, and waits until others can have it. Everything that was written under it has been answered.
    pub async fn release(self) {
        let (reply, answer) = oneshot::channel();
        drop(self.asks.send(Ask::Release(self.id, Some(reply))));
        drop(answer.await);
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        drop(self.asks.send(Ask::Release(self.id, None)));
    }
}
