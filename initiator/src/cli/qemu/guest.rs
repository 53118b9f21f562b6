//! The guest's LUNs, and the files through which the actions find its QEMU.
//!
//! The files lie beside the first LUN's socket, whose directory is private. Their extensions are no longer than
//! `sock`, so their paths fit into a socket address whenever that one does.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::PathBuf;

use serde_json::{Value, json};

use super::error::Error;

/// QEMU limits the name of a block node to 31 bytes, of which `lun-` takes four.
const LUN_NAME_MAX: usize = 27;

/// How the names of the NBD nodes that Lunkeep has added begin.
pub(super) const NBD_NODE_PREFIX: &str = "lunkeep-nbd-";

/// A LUN, which QEMU sees as a raw node on top of an NBD node. Devices use the raw node, so that the NBD node
/// can be replaced when the LUN grows.
#[derive(Debug)]
pub(super) struct Lun {
    /// The position in the group.
    pub(super) index: usize,
    /// The name in `LUNKEEP_LUNS`.
    pub(super) name: String,
    pub(super) socket: String,
}

impl Lun {
    pub(super) fn node_name(&self) -> String {
        format!("lun-{}", self.name.to_lowercase())
    }

    /// The name of the NBD node that is the LUN's connection number `generation`.
    pub(super) fn nbd_node_name(&self, generation: u32) -> String {
        format!("{NBD_NODE_PREFIX}{}-{generation}", self.index)
    }

    pub(super) fn nbd_node(&self, generation: u32) -> Value {
        json!({
            "driver": "nbd",
            "node-name": self.nbd_node_name(generation),
            "server": { "type": "unix", "path": self.socket },
            "discard": "unmap",
        })
    }

    pub(super) fn raw_node(&self, generation: u32) -> Value {
        json!({
            "driver": "raw",
            "node-name": self.node_name(),
            "file": self.nbd_node_name(generation),
            "discard": "unmap",
        })
    }
}

/// A QMP socket. Each serves one client at a time, and further clients wait for their turn.
#[derive(Clone, Copy, Debug)]
pub(super) enum Channel {
    /// The supervising process listens here, and QEMU connects to it.
    Supervisor,
    /// For whatever changes the guest. Taking turns keeps a resize and a migration apart.
    Actions,
    /// For `monitor`, which must not wait for a migration or a shutdown.
    Monitor,
}

#[derive(Debug)]
pub(super) struct Guest {
    pub(super) luns: Vec<Lun>,
    /// The first LUN's socket, from which the other paths are derived.
    pub(super) base: PathBuf,
}

impl Guest {
    pub(super) fn from_environment() -> Result<Self, Error> {
        let base = PathBuf::from(variable("NBD_SOCKET")?);
        let mut luns = Vec::new();
        for (index, name) in variable("LUNKEEP_LUNS")?.split_whitespace().enumerate() {
            if name.len() > LUN_NAME_MAX {
                return Err(Error::LongName { name: name.to_owned(), limit: LUN_NAME_MAX });
            }
            let socket = variable(&format!("NBD_SOCKET_{name}"))?;
            luns.push(Lun { index, name: name.to_owned(), socket });
        }
        Ok(Self { luns, base })
    }

    pub(super) fn socket(&self, channel: Channel) -> PathBuf {
        self.base.with_extension(match channel {
            Channel::Supervisor => "sup",
            Channel::Actions => "qmp",
            Channel::Monitor => "mon",
        })
    }

    pub(super) fn remove_sockets(&self) {
        for channel in [Channel::Supervisor, Channel::Actions, Channel::Monitor] {
            // Usually there is none. If one cannot be removed, binding to it reports the problem.
            drop(fs::remove_file(self.socket(channel)));
        }
    }

    fn run_file(&self) -> PathBuf {
        self.base.with_extension("run")
    }
}

pub(super) fn variable(name: &str) -> Result<String, Error> {
    std::env::var(name).map_err(|_| Error::Variable(name.to_owned()))
}

/// A file that the supervising process keeps locked, and to which `stop` writes.
///
/// The lock tells a QEMU that is still starting from one that has ended, since neither answers on its sockets.
/// The content tells the `quit` of `stop` from one that a user has sent, since QEMU reports both alike.
pub(super) struct RunFile {
    file: File,
    path: PathBuf,
}

impl RunFile {
    /// Locks and empties the file, for the supervising process.
    pub(super) fn lock(guest: &Guest) -> Result<Self, Error> {
        let path = guest.run_file();
        let file = File::options().create(true).append(true).open(&path);
        let file = file.map_err(|error| Error::at(&path, error))?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(Error::SecondGuest),
            Err(TryLockError::Error(error)) => return Err(Error::at(&path, error)),
        }
        file.set_len(0).map_err(|error| Error::at(&path, error))?;
        Ok(Self { file, path })
    }

    /// Opens the file, if a supervising process has made it.
    pub(super) fn open(guest: &Guest) -> Result<Option<Self>, Error> {
        let path = guest.run_file();
        match File::options().append(true).open(&path) {
            Ok(file) => Ok(Some(Self { file, path })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Error::at(&path, error)),
        }
    }

    /// Whether a supervising process holds the lock.
    pub(super) fn is_supervised(&self) -> Result<bool, Error> {
        match self.file.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(error)) => Err(Error::at(&self.path, error)),
        }
    }

    pub(super) fn announce_quit(&self) -> Result<(), Error> {
        (&self.file).write_all(b"quit\n").map_err(|error| Error::at(&self.path, error))
    }

    pub(super) fn is_quit_announced(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.len() > 0)
    }

    pub(super) fn remove(self) {
        // A file that stays behind is not locked, and so does no harm.
        drop(fs::remove_file(&self.path));
    }
}
