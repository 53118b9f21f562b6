//! The node's state file: `{"version": 1, "node": 2, "incarnation": 7, "rounds": 448}`.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use lunkeep_host::stable_file;
use serde::{Deserialize, Serialize};

use crate::cluster::keys::NodeId;
use crate::cluster::membership::Durable;

const VERSION: u32 = 1;

/// A failure to use the state file.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    /// The file cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The content is invalid.
    #[error("{}: {reason}; remove the file, and the node rejoins as after a reinstallation", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The file belongs to another node ID.
    // The whole directory must go: with a copied initiator identity, each login closes the original's session.
    #[error(
        "this node was number {kept} in its cluster, but is now number {number}. If it is the same node, write \
         `id = {kept}` in its [[node]], and likewise for the others. If it is a clone or a new node, give it an unused \
         `id` and empty its whole state directory, {}", lunkeep_host::replace::folder_of(path).display()
    )]
    Renumbered {
        /// The file.
        path: PathBuf,
        /// The ID in the file.
        kept: NodeId,
        /// The ID in the configuration.
        number: NodeId,
    },
    /// Another process is running as this node.
    #[error("{}: another process is running as this node", path.display())]
    Taken {
        /// The lock file.
        path: PathBuf,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    version: u32,
    /// The node's ID. Older state files lack this field.
    #[serde(default)]
    node: Option<u16>,
    incarnation: u32,
    rounds: u64,
}

/// The state file, locked for this process.
#[derive(Debug)]
pub struct StateFile {
    path: PathBuf,
    node: NodeId,
    /// The content when the file was opened.
    pub(super) before: Option<Durable>,
    /// The open lock file. Closing it releases the lock.
    _lock: File,
}

impl StateFile {
    /// Locks and reads the file, which need not exist yet.
    ///
    /// # Errors
    /// Fails if another process holds the lock, or the file is unreadable, corrupt or belongs to another
    /// node.
    pub fn open(path: &Path, node: NodeId) -> Result<Self, StateFileError> {
        let error = |path: &Path, source| StateFileError::Io { path: path.to_owned(), source };
        fs::create_dir_all(lunkeep_host::replace::folder_of(path)).map_err(|source| error(path, source))?;
        let lock = path.with_extension("lock");
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&lock);
        let file = file.map_err(|source| error(&lock, source))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(StateFileError::Taken { path: lock }),
            Err(TryLockError::Error(source)) => return Err(error(&lock, source)),
        }
        let before = read(path, node)?;
        Ok(Self { path: path.to_owned(), node, before, _lock: file })
    }

    /// Replaces the file atomically and durably.
    pub(super) fn store(&self, durable: Durable) -> Result<(), StateFileError> {
        let node = Some(self.node.number());
        let content =
            Content { version: VERSION, node, incarnation: durable.incarnation, rounds: durable.rounds };
        let write = || {
            let mut text = serde_json::to_vec(&content)?;
            text.push(b'\n');
            stable_file::replace(&self.path, &text)
        };
        write().map_err(|source| StateFileError::Io { path: self.path.clone(), source })
    }
}

/// Reads the file of node `number`. Returns `None` if it does not exist.
pub(super) fn read(path: &Path, number: NodeId) -> Result<Option<Durable>, StateFileError> {
    let content = match stable_file::read(path) {
        Ok(content) => content,
        Err(absent) if absent.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StateFileError::Io { path: path.to_owned(), source }),
    };
    let corrupt = |reason: String| StateFileError::Corrupt { path: path.to_owned(), reason };
    let Content { version, node, incarnation, rounds } =
        serde_json::from_str(&content).map_err(|error| corrupt(error.to_string()))?;
    if version != VERSION {
        return Err(corrupt(format!("unsupported version {version}")));
    }
    match node.and_then(NodeId::new).filter(|kept| *kept != number) {
        Some(kept) => Err(StateFileError::Renumbered { path: path.to_owned(), kept, number }),
        None => Ok(Some(Durable { incarnation, rounds })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::new(2).unwrap();

    #[test]
    fn state_file_persists_and_cannot_be_opened_twice() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/membership.json");
        let memory = StateFile::open(&path, NODE).unwrap();
        assert_eq!(memory.before, None);
        assert!(matches!(StateFile::open(&path, NODE), Err(StateFileError::Taken { .. })));
        let durable = Durable { incarnation: 7, rounds: 448 };
        memory.store(durable).unwrap();
        drop(memory);
        assert_eq!(StateFile::open(&path, NODE).unwrap().before, Some(durable));
    }

    #[test]
    fn opening_state_file_with_another_node_id_reports_the_stored_id() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("membership.json");
        let durable = Durable { incarnation: 7, rounds: 448 };
        StateFile::open(&path, NODE).unwrap().store(durable).unwrap();
        let error = StateFile::open(&path, NodeId::new(1).unwrap()).unwrap_err().to_string();
        assert!(error.contains("write `id = 2`"), "{error}");
        fs::write(&path, r#"{"version": 1, "incarnation": 7, "rounds": 448}"#).unwrap();
        assert_eq!(read(&path, NODE).unwrap(), Some(durable), "a file without a node ID must be accepted");
    }

    #[test]
    fn corrupt_file_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("membership.json");
        for content in ["", "{}", r#"{"version": 2, "incarnation": 1, "rounds": 1}"#] {
            fs::write(&path, content).unwrap();
            let error = StateFile::open(&path, NODE).unwrap_err().to_string();
            assert!(error.contains("membership.json") && error.contains("remove the file"), "{error}");
        }
    }
}
