//! What a node must remember of membership, in a file of its own: `{"version": 1, "node": 2, "incarnation": 7, "rounds": 448}`.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::cluster::keys::NodeId;
use crate::cluster::membership::Durable;
use crate::iscsi::engine::stable_file;

const VERSION: u32 = 1;

/// Why the file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    /// It cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// It is not as this program wrote it.
    #[error("{}: {reason}; remove the file, and the node rejoins as after a reinstallation", path.display())]
    Corrupt {
        /// Which.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// It is the memory of another number.
    #[error(
        "this node was number {kept} in its cluster, but the configuration makes it number {number}: write `id = {kept}` \
         in its [[node]], and likewise for the others. To make it a new node, give it an `id` that was never used, and \
         remove {}", path.display()
    )]
    Renumbered {
        /// The file.
        path: PathBuf,
        /// The number that it is for.
        kept: NodeId,
        /// The number that the node has now.
        number: NodeId,
    },
    /// Another process takes part as this node.
    #[error("{}: another process is running as this node", path.display())]
    Taken {
        /// Its lock.
        path: PathBuf,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Content {
    version: u32,
    /// Missing in files from before it was kept.
    #[serde(default)]
    node: Option<u16>,
    incarnation: u32,
    rounds: u64,
}

/// The file, while this process has it. There is one such process at a time.
#[derive(Debug)]
pub struct Memory {
    path: PathBuf,
    node: NodeId,
    /// What was there when it was taken.
    pub(super) before: Option<Durable>,
    /// Closing it lets another process have the file.
    _lock: File,
}

impl Memory {
    /// Takes the file for this node, and reads what is there.
    ///
    /// # Errors
    /// [`MemoryError`]; with [`MemoryError::Taken`] another process has it.
    pub fn open(path: &Path, node: NodeId) -> Result<Self, MemoryError> {
        let error = |path: &Path, source| MemoryError::Io { path: path.to_owned(), source };
        fs::create_dir_all(stable_file::folder(path)).map_err(|source| error(path, source))?;
        let lock = path.with_extension("lock");
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&lock);
        let file = file.map_err(|source| error(&lock, source))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(MemoryError::Taken { path: lock }),
            Err(TryLockError::Error(source)) => return Err(error(&lock, source)),
        }
        let before = read(path, node)?;
        Ok(Self { path: path.to_owned(), node, before, _lock: file })
    }

    /// Writes it to stable storage, whole or not at all.
    pub(super) fn store(&self, durable: Durable) -> Result<(), MemoryError> {
        let node = Some(self.node.number());
        let content =
            Content { version: VERSION, node, incarnation: durable.incarnation, rounds: durable.rounds };
        let write = || {
            let mut text = serde_json::to_vec(&content)?;
            text.push(b'\n');
            stable_file::replace(&self.path, &text)
        };
        write().map_err(|source| MemoryError::Io { path: self.path.clone(), source })
    }
}

/// What is in the file, which is the memory of this node or of none.
pub(super) fn read(path: &Path, number: NodeId) -> Result<Option<Durable>, MemoryError> {
    let content = match stable_file::read(path) {
        Ok(content) => content,
        Err(absent) if absent.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(MemoryError::Io { path: path.to_owned(), source }),
    };
    let corrupt = |reason: String| MemoryError::Corrupt { path: path.to_owned(), reason };
    let Content { version, node, incarnation, rounds } =
        serde_json::from_str(&content).map_err(|error| corrupt(error.to_string()))?;
    if version != VERSION {
        return Err(corrupt(format!("unsupported version {version}")));
    }
    match node.and_then(NodeId::new).filter(|kept| *kept != number) {
        Some(kept) => Err(MemoryError::Renumbered { path: path.to_owned(), kept, number }),
        None => Ok(Some(Durable { incarnation, rounds })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::new(2).unwrap();

    #[test]
    fn what_was_stored_is_there_for_the_next_process_and_for_one_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/membership.json");
        let memory = Memory::open(&path, NODE).unwrap();
        assert_eq!(memory.before, None);
        assert!(matches!(Memory::open(&path, NODE), Err(MemoryError::Taken { .. })));
        let durable = Durable { incarnation: 7, rounds: 448 };
        memory.store(durable).unwrap();
        drop(memory);
        assert_eq!(Memory::open(&path, NODE).unwrap().before, Some(durable));
    }

    #[test]
    fn a_node_that_got_another_number_is_told_its_old_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("membership.json");
        let durable = Durable { incarnation: 7, rounds: 448 };
        Memory::open(&path, NODE).unwrap().store(durable).unwrap();
        let error = Memory::open(&path, NodeId::new(1).unwrap()).unwrap_err().to_string();
        assert!(error.contains("write `id = 2`"), "{error}");
        fs::write(&path, r#"{"version": 1, "incarnation": 7, "rounds": 448}"#).unwrap();
        assert_eq!(read(&path, NODE).unwrap(), Some(durable), "of a version that did not keep the number");
    }

    #[test]
    fn a_spoiled_file_is_named_and_not_taken_for_an_empty_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("membership.json");
        for content in ["", "{}", r#"{"version": 2, "incarnation": 1, "rounds": 1}"#] {
            fs::write(&path, content).unwrap();
            let error = Memory::open(&path, NODE).unwrap_err().to_string();
            assert!(error.contains("membership.json") && error.contains("remove the file"), "{error}");
        }
    }
}
