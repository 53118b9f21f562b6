//! Stores operators' commands and the list of blocked groups in `wishes.json`, so that they survive a restart
//! of the whole cluster.
//!
//! A separate task writes the file, so a hung disk delays confirmations but not the daemon.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_host::stable_file;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::error::{EndError, FileError};
use super::policy::DesiredState;
use crate::tasks;

const RETRY: Duration = Duration::from_secs(1);

/// Receives the result of a write.
pub(super) type Done = oneshot::Sender<Result<(), Arc<FileError>>>;
type Write = (DesiredState, Option<Done>);

pub(super) struct Keeper(UnboundedSender<Write>, JoinHandle<()>);

impl Keeper {
    /// Opens the state file, and returns it with the stored state.
    pub(super) fn open(folder: &Path) -> Result<(Self, DesiredState), EndError> {
        let before = read(folder)?;
        let (asks, asked) = mpsc::unbounded_channel();
        Ok((Self(asks, tasks::spawn(write(file(folder), asked))), before))
    }

    /// Queues a write. `done` receives its result once it is on stable storage.
    pub(super) fn keep(&self, wishes: &DesiredState, done: Option<Done>) {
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

/// Reads `wishes.json` from a node's state directory. A missing file is treated as empty.
///
/// # Errors
/// Fails if the file is unreadable: treating it as empty would start stopped groups.
pub(super) fn read(folder: &Path) -> Result<DesiredState, EndError> {
    let path = file(folder);
    let wishes = match stable_file::read(&path) {
        Ok(text) => serde_json::from_str(&text).map_err(io::Error::from),
        Err(absent) if absent.kind() == ErrorKind::NotFound => Ok(DesiredState::default()),
        Err(error) => Err(error),
    };
    wishes.map_err(|error| {
        let message = format!(
            "{}: {error}; this file records which groups are blocked, and which groups and nodes were stopped by an operator. Remove it only while \
             another node is running, which has a copy; otherwise those groups start again",
            path.display()
        );
        // Treat invalid JSON as a permanent error, and an I/O error as possibly temporary.
        EndError::of(&message, matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof))
    })
}

/// Writes the states received from `asked` to `path`. A failed write is retried every [`RETRY`], and once
/// more when the channel closes.
async fn write(path: PathBuf, mut asked: UnboundedReceiver<Write>) {
    let mut unstored: Option<DesiredState> = None;
    loop {
        let is_retry = unstored.is_some();
        let next = match unstored.take() {
            None => asked.recv().await,
            Some(wishes) => timeout(RETRY, asked.recv()).await.ok().flatten().or(Some((wishes, None))),
        };
        let Some((mut wishes, first)) = next else { return };
        let (mut waiting, is_last) = (vec![first], asked.is_closed());
        // Write only the newest queued state, since it includes all earlier changes.
        while let Ok((later, done)) = asked.try_recv() {
            wishes = later;
            waiting.push(done);
        }
        let (file, content) = (path.clone(), serde_json::to_vec(&wishes));
        let writing = move || stable_file::replace(&file, &content?);
        let Ok(result) = tokio::task::spawn_blocking(writing).await else { return };
        let result = result.map_err(FileError::at(&path)).map_err(Arc::new);
        match &result {
            Err(error) if !is_retry => {
                tracing::warn!(%error, "cannot store operator commands and blocks; a restart loses them until a retry succeeds");
            }
            Ok(()) if is_retry => tracing::info!("operator commands and blocks are stored again"),
            _ => {}
        }
        unstored = (result.is_err() && !is_last).then_some(wishes);
        for done in waiting.into_iter().flatten() {
            // The client may have disconnected.
            drop(done.send(result.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_write_of_state_file_is_retried() {
        for finishes in [false, true] {
            let root = tempfile::tempdir().unwrap();
            let folder = root.path().join("missing");
            let (keeper, wishes) = Keeper::open(&folder).unwrap();
            let (done, result) = oneshot::channel();
            keeper.keep(&wishes, Some(done));
            result.await.unwrap().unwrap_err();
            std::fs::create_dir(&folder).unwrap();
            if finishes {
                keeper.finish().await;
            }
            for _ in (0..600).take_while(|_| !finishes && !file(&folder).exists()) {
                tokio::time::sleep(RETRY / 10).await;
            }
            assert!(file(&folder).exists());
        }
    }
}
