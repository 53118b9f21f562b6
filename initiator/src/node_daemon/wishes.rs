//! Stores operators' commands and blocks in `wishes.json`, so that they survive a restart of the whole
//! cluster.
//!
//! A separate task writes the file, so a hung disk delays confirmations but not the daemon.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::daemon::EndError;
use super::policy::Wishes;
use crate::iscsi::engine::stable_file;

type Done = oneshot::Sender<Result<(), String>>;
type Asked = (Wishes, Option<Done>);

pub(super) struct Keeper(UnboundedSender<Asked>, JoinHandle<()>);

impl Keeper {
    /// Also returns the stored state.
    ///
    /// # Errors
    /// As for [`read`].
    pub(super) fn open(folder: &Path) -> Result<(Self, Wishes), EndError> {
        let before = read(folder)?;
        let (asks, asked) = mpsc::unbounded_channel();
        Ok((Self(asks, tokio::spawn(write(file(folder), asked))), before))
    }

    /// Queues a write. `done` receives its result once it is on stable storage.
    pub(super) fn keep(&self, wishes: &Wishes, done: Option<Done>) {
        drop(self.0.send((wishes.clone(), done)));
    }

    /// Waits until everything passed to [`Keeper::keep`] has been written.
    pub(super) async fn finish(self) {
        let Self(queue, writer) = self;
        drop(queue);
        drop(writer.await);
    }
}

fn file(folder: &Path) -> PathBuf {
    folder.join("wishes.json")
}

/// Reads the file in a node's state directory. A missing file is empty.
///
/// # Errors
/// Fails if the file is unreadable: treating it as empty would start stopped groups.
pub(super) fn read(folder: &Path) -> Result<Wishes, EndError> {
    let path = file(folder);
    let wishes = match stable_file::read(&path) {
        Ok(text) => serde_json::from_str(&text).map_err(io::Error::from),
        Err(absent) if absent.kind() == ErrorKind::NotFound => Ok(Wishes::default()),
        Err(error) => Err(error),
    };
    wishes.map_err(|error| {
        let told = format!(
            "{}: {error}; this file records which groups are blocked, and which groups and nodes were stopped by an operator. Remove it only while \
             another node is running, which has a copy; otherwise those groups start again",
            path.display()
        );
        // Invalid JSON is permanent; an I/O error may pass.
        EndError::of(&told, matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof))
    })
}

async fn write(path: PathBuf, mut asked: UnboundedReceiver<Asked>) {
    while let Some((mut wishes, first)) = asked.recv().await {
        let mut waiting = vec![first];
        // The latest state includes all earlier ones.
        while let Ok((later, done)) = asked.try_recv() {
            wishes = later;
            waiting.push(done);
        }
        let file = path.clone();
        let writing = move || stable_file::replace(&file, &serde_json::to_vec(&wishes)?);
        let Ok(result) = tokio::task::spawn_blocking(writing).await else { return };
        let result = result.map_err(|error| format!("{}: {error}", path.display()));
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot store operator commands; they will not survive a restart");
        }
        for done in waiting.into_iter().flatten() {
            // The client may have disconnected.
            drop(done.send(result.clone()));
        }
    }
}
