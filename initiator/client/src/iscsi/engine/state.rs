//! The state directory, which keeps a node's identity across restarts.
//!
//! | File | Content |
//! |---|---|
//! | `identity.json` | The initiator name, and three random bytes from which all ISIDs are derived |
//! | `slot-N.lock` | Empty; locked by the process that uses path slot N |
//! | `port-ISID.lock` | Empty; locked by the process that uses this claim port |
//! | `slot-N.idle`, `port-ISID.idle` | Empty; locked by the same process while it has no claim on that port |
//!
//! Both kinds of port have an ISID of type 10b, "random" (RFC 7143 §11.12.5), which is used for every target
//! portal group. The ISID of a path slot consists of the random bytes and the slot number. A claim port's is
//! derived from the LUN and the claimant, so a restarted claim gets its registration back and nothing else
//! does.
//!
//! The file locks keep two processes from logging in as the same port, which would close the other's session
//! (RFC 7143 §6.3.5). The directory must therefore be on a file system with working locks.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use lunkeep_common::name::{InitiatorPort, IscsiName, Isid, NameError};
use serde::{Deserialize, Serialize};

use super::config::Identity;
use crate::cluster::keys::Origin;
use crate::limits::SLOTS_MAX;

/// Why the state directory cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StateError {
    /// A file or the directory cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: Arc<io::Error>,
    },
    /// The identity file is damaged.
    #[error("{}: {reason}; restore it from a backup, or delete it to get a new identity (reservations under the old one stay)", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The identity file has an invalid initiator name.
    #[error("{}: {error}", path.display())]
    Name {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: NameError,
    },
    /// Another process has locked the initiator port with this slot number.
    #[error("path slot {slot} of {} is used by another process", path.display())]
    SlotTaken {
        /// The state directory.
        path: PathBuf,
        /// The slot.
        slot: u16,
    },
    /// Other processes have locked all initiator ports (slots).
    #[error("all {SLOTS_MAX} path slots of {} are used by other processes", path.display())]
    NoSlot {
        /// The state directory.
        path: PathBuf,
    },
    /// There is no such slot.
    #[error("there is no path slot {slot}; slots are 0 to {}", SLOTS_MAX - 1)]
    BadSlot {
        /// The slot.
        slot: u16,
    },
    /// The operating system could not provide random bytes.
    #[error("cannot get random bytes: {0}")]
    Random(#[from] getrandom::Error),
}

/// An open state directory.
#[derive(Clone, Debug)]
pub struct StateFolder {
    path: PathBuf,
    name: IscsiName,
    seed: [u8; 3],
}

/// A path slot: one of the node's initiator ports, locked for this process until this value is dropped.
#[derive(Debug)]
pub struct Slot {
    number: u16,
    identity: Identity,
    state: StateFolder,
    locks: Arc<Locks>,
}

/// The file locks of an initiator port. `idle` is declared first so that it is released first.
#[derive(Debug)]
struct Locks {
    idle: OnceLock<File>,
    idle_path: PathBuf,
    _port: File,
}

/// A guard that is held while a LUN is claimed through an initiator port. Dropping it marks the port as idle
/// at once. The port itself stays locked until its session has logged out.
#[derive(Debug)]
pub(crate) struct ClaimGuard {
    pub(crate) state: StateFolder,
    locks: Weak<Locks>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    version: u32,
    initiator_name: String,
    isid_seed: [u8; 3],
}

const VERSION: u32 = 1;
/// How many times to try locking the `.idle` file. Another process may hold the lock briefly to test it.
const IDLE_LOCK_TRIES: u32 = 100;
pub(crate) const GENERATED_NAME_PREFIX: &str = "iqn.2026-11.org.lunkeep:node-";

impl StateFolder {
    /// Opens the directory. If it is missing, it is created with a new identity.
    ///
    /// # Errors
    /// Fails if the directory or its identity file cannot be created or read, or if the file is damaged.
    pub fn open(path: &Path) -> Result<Self, StateError> {
        fs::create_dir_all(path).map_err(|source| io_error(path, source))?;
        if let Some(found) = Self::find(path)? {
            return Ok(found);
        }
        let file = identity_file(path);
        create(path, &file)?;
        // Read the identity back from the file, because another process may have created the file first.
        Self::find(path)?.ok_or_else(|| io_error(&file, io::ErrorKind::NotFound.into()))
    }

    /// Opens the directory if it has an identity. Creates nothing.
    ///
    /// # Errors
    /// Fails if the identity file is unreadable or damaged.
    pub fn find(path: &Path) -> Result<Option<Self>, StateError> {
        let file = identity_file(path);
        let Some(content) = read(&file)? else { return Ok(None) };
        let corrupt = |reason: String| StateError::Corrupt { path: file.clone(), reason };
        let identity: IdentityFile = serde_json::from_str(&content).map_err(|e| corrupt(e.to_string()))?;
        if identity.version != VERSION {
            return Err(corrupt(format!("unsupported version {}", identity.version)));
        }
        let name = identity
            .initiator_name
            .parse()
            .map_err(|error| StateError::Name { path: file.clone(), error })?;
        Ok(Some(Self { path: path.to_owned(), name, seed: identity.isid_seed }))
    }

    /// The node's initiator name.
    #[must_use]
    pub const fn name(&self) -> &IscsiName {
        &self.name
    }

    /// A fingerprint of the initiator name and ISID prefix that this node's numbered initiator ports (slots)
    /// share. `name` overrides the initiator name.
    #[must_use]
    pub fn origin(&self, name: Option<&IscsiName>) -> Origin {
        let name = name.unwrap_or(&self.name).clone();
        Origin::of(&InitiatorPort { name, isid: isid(self.seed, 0) })
    }

    /// Locks one of this node's numbered initiator ports (slots), so that no other process logs in with the
    /// same ISID. `wanted` is the slot number; `None` selects the first free slot.
    ///
    /// # Errors
    /// Fails if the slot is out of range or in use, if all slots are in use, or if the lock file cannot be
    /// created.
    pub fn take_slot(&self, wanted: Option<u16>) -> Result<Slot, StateError> {
        if let Some(slot) = wanted {
            if slot >= SLOTS_MAX {
                return Err(StateError::BadSlot { slot });
            }
            let locked = self.lock(slot, isid(self.seed, slot))?;
            return locked.ok_or_else(|| StateError::SlotTaken { path: self.path.clone(), slot });
        }
        self.take_free_slot(&[])
    }

    /// Locks the first free initiator port (slot) whose ISID is not in `skipped`.
    pub(crate) fn take_free_slot(&self, skipped: &[Isid]) -> Result<Slot, StateError> {
        let slots = (0..SLOTS_MAX).map(|number| (number, isid(self.seed, number)));
        self.lock_first(slots.filter(|(_, isid)| !skipped.contains(isid)))
    }

    /// Locks an initiator port from which to claim a LUN. Its ISID is derived from a hash of `purpose`, so it
    /// is stable across restarts. Concurrent callers with the same `purpose` get different ports.
    #[doc(hidden)]
    pub fn take_claim_port(&self, purpose: &[u8]) -> Result<Slot, StateError> {
        let [a, b, c, d] = crc32c::crc32c_append(crc32c::crc32c(&self.seed), purpose).to_be_bytes();
        let ports = (0..=u8::MAX).map(|index| (index.into(), Isid([0x80, a, b, c, d, index])));
        let port = self.lock_first(ports)?;
        // Sync the directory so that the lock file survives a power failure. The file's existence shows that
        // this ISID belongs to this node.
        let synced = File::open(&self.path).and_then(|directory| directory.sync_all());
        synced.map(|()| port).map_err(|source| io_error(&self.path, source))
    }

    /// Whether `isid` was allocated from this state directory, and no running process can be using it to
    /// claim a LUN.
    pub(crate) fn is_abandoned(&self, isid: Isid) -> bool {
        matches!(is_locked(&self.file(isid, "lock")), Ok(false)) || self.is_idle(isid)
    }

    /// Whether the process that has locked this initiator port has marked it idle, meaning that no LUN is
    /// claimed through it.
    fn is_idle(&self, isid: Isid) -> bool {
        matches!(is_locked(&self.file(isid, "idle")), Ok(true))
    }

    /// Like [`Self::is_idle`], but identifies the initiator port by its slot number.
    pub(crate) fn is_slot_idle(&self, slot: u16) -> bool {
        self.is_idle(isid(self.seed, slot))
    }

    fn file(&self, port: Isid, extension: &str) -> PathBuf {
        let [.., high, low] = port.0;
        let slot = u16::from_be_bytes([high, low]);
        self.path.join(if port == isid(self.seed, slot) {
            format!("slot-{slot}.{extension}")
        } else {
            format!("port-{}.{extension}", data_encoding::HEXLOWER.encode(&port.0))
        })
    }

    fn lock_first(&self, mut ports: impl Iterator<Item = (u16, Isid)>) -> Result<Slot, StateError> {
        let locked = ports.find_map(|(number, isid)| self.lock(number, isid).transpose());
        locked.unwrap_or_else(|| Err(StateError::NoSlot { path: self.path.clone() }))
    }

    fn lock(&self, number: u16, isid: Isid) -> Result<Option<Slot>, StateError> {
        let path = self.file(isid, "lock");
        let Some(file) = try_lock(&path).map_err(|source| io_error(&path, source))? else { return Ok(None) };
        let locks =
            Arc::new(Locks { idle: OnceLock::new(), idle_path: self.file(isid, "idle"), _port: file });
        let identity = Identity { name: self.name.clone(), isid };
        Ok(Some(Slot { number, identity, state: self.clone(), locks }))
    }
}

impl Locks {
    /// Marks the initiator port as idle by locking its `.idle` file. A failure is harmless: other processes
    /// then consider the port busy until this process releases it.
    fn mark_idle(&self) {
        for _ in 0..IDLE_LOCK_TRIES {
            match try_lock(&self.idle_path) {
                Ok(Some(file)) => return drop(self.idle.set(file)),
                Ok(None) => std::thread::yield_now(),
                Err(_) => return,
            }
        }
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        self.locks.upgrade().iter().for_each(|locks| locks.mark_idle());
    }
}

impl Slot {
    /// The slot's number.
    #[must_use]
    pub const fn number(&self) -> u16 {
        self.number
    }

    /// The initiator port of the slot.
    #[must_use]
    pub const fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Marks this initiator port as idle, so that other processes know that it will not be used to claim a
    /// LUN.
    pub(crate) fn mark_idle(&self) {
        self.locks.mark_idle();
    }

    pub(crate) fn claim_guard(&self) -> ClaimGuard {
        ClaimGuard { state: self.state.clone(), locks: Arc::downgrade(&self.locks) }
    }
}

/// Creates and locks a file. Returns `None` if it is locked already.
fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let file = OpenOptions::new().create(true).truncate(false).write(true).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Whether the file is locked exclusively. The test takes a shared lock, so that concurrent tests do not
/// conflict. A missing file is an error.
fn is_locked(path: &Path) -> io::Result<bool> {
    match File::open(path)?.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Builds an ISID of type 10b, "random": 24 random bits, and the slot as qualifier (RFC 7143 §11.12.5).
fn isid([a, b, c]: [u8; 3], slot: u16) -> Isid {
    let [high, low] = slot.to_be_bytes();
    Isid([0x80, a, b, c, high, low])
}

fn identity_file(folder: &Path) -> PathBuf {
    folder.join("identity.json")
}

fn read(file: &Path) -> Result<Option<String>, StateError> {
    match fs::read_to_string(file) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(io_error(file, source)),
    }
}

/// A new initiator name.
fn random_name() -> Result<String, StateError> {
    let mut random = [0; 6];
    getrandom::fill(&mut random)?;
    Ok(format!("{GENERATED_NAME_PREFIX}{}", data_encoding::HEXLOWER.encode(&random)))
}

/// An identity for a session of a node that cannot write to its state directory `path`. The name is that of the
/// directory if it has one, and otherwise lasts as long as this process. The ISID is random, so that it needs no
/// lock.
pub(crate) fn temporary_identity(path: Option<&Path>) -> Result<Identity, StateError> {
    static NAME: OnceLock<String> = OnceLock::new();
    let name = match path.and_then(|path| StateFolder::find(path).ok().flatten()) {
        Some(folder) => folder.name,
        None => {
            let new_name = random_name()?;
            let name = NAME.get_or_init(|| new_name);
            name.parse().map_err(|error| StateError::Name { path: PathBuf::new(), error })?
        }
    };
    let mut isid = Isid([0x80; 6]);
    getrandom::fill(&mut isid.0[1..])?;
    Ok(Identity { name, isid })
}

/// Writes a new identity atomically, unless there is one already.
fn create(folder: &Path, file: &Path) -> Result<(), StateError> {
    let mut isid_seed = [0; 3];
    getrandom::fill(&mut isid_seed)?;
    let identity = IdentityFile { version: VERSION, initiator_name: random_name()?, isid_seed };
    let write = || -> io::Result<()> {
        let mut temporary = tempfile::NamedTempFile::new_in(folder)?;
        serde_json::to_writer_pretty(&mut temporary, &identity)?;
        temporary.write_all(b"\n")?;
        temporary.as_file().sync_all()?;
        match temporary.persist_noclobber(file) {
            Ok(_) => File::open(folder)?.sync_all(),
            Err(error) if error.error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(error.error),
        }
    };
    write().map_err(|source| io_error(file, source))
}

fn io_error(path: &Path, source: io::Error) -> StateError {
    StateError::Io { path: path.to_owned(), source: Arc::new(source) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initiator_name_and_isid_survive_reopening() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("deep/state");
        let first = StateFolder::open(&path).unwrap().take_slot(None).unwrap().identity().clone();
        let again = StateFolder::open(&path).unwrap().take_slot(None).unwrap().identity().clone();
        assert_eq!(first, again);
        assert!(first.name.as_str().starts_with(GENERATED_NAME_PREFIX));
        assert_eq!(first.isid.0[0], 0x80, "type 10b, reserved bits zero");
        let other = tempfile::tempdir().unwrap();
        assert_ne!(StateFolder::open(other.path()).unwrap().name(), &first.name);
    }

    #[test]
    fn locked_isid_cannot_be_reused_until_released() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateFolder::open(folder.path()).unwrap();
        let zero = state.take_slot(None).unwrap();
        let one = StateFolder::open(folder.path()).unwrap().take_slot(None).unwrap();
        assert_eq!((zero.number(), one.number()), (0, 1));
        assert_ne!(zero.identity().isid, one.identity().isid);
        assert_eq!(zero.identity().name, one.identity().name);
        assert!(matches!(state.take_slot(Some(1)), Err(StateError::SlotTaken { slot: 1, .. })));
        let isid = zero.identity().isid;
        drop(zero);
        assert_eq!(state.take_slot(Some(0)).unwrap().identity().isid, isid);
    }

    fn fixed(directory: &Path) -> StateFolder {
        let identity = r#"{"version": 1, "initiator_name": "iqn.2026-11.org:a", "isid_seed": [1, 2, 3]}"#;
        fs::write(identity_file(directory), identity).unwrap();
        StateFolder::open(directory).unwrap()
    }

    #[test]
    fn derived_isids_do_not_depend_on_allocation_order() {
        let directory = tempfile::tempdir().unwrap();
        let state = fixed(directory.path());
        let take = |purposes: [&[u8]; 3]| {
            let ports = purposes.map(|purpose| state.take_claim_port(purpose).unwrap());
            ports.map(|port| port.identity().isid)
        };
        let [a, b, second_a] = take([b"a", b"b", b"a"]);
        assert!(a != b && a != second_a && b != second_a);
        assert_eq!(take([b"b", b"a", b"a"]), [b, a, second_a]);
    }

    /// An ISID counts as abandoned even while its session is still logging out. Another node's ISID never
    /// does.
    #[test]
    fn own_isid_counts_as_abandoned_once_its_lun_claim_ends() {
        let directory = tempfile::tempdir().unwrap();
        let state = fixed(directory.path());
        assert!(!state.is_abandoned(Isid([0x80, 9, 9, 9, 0, 0])), "a foreign ISID counts as abandoned");
        for port in [state.take_slot(None).unwrap(), state.take_claim_port(b"a").unwrap()] {
            let (isid, guard) = (port.identity().isid, port.claim_guard());
            assert!(!state.is_abandoned(isid));
            drop(guard);
            assert!(state.is_abandoned(isid), "the ISID is still in use after its claim ended");
            drop(port);
            assert!(state.is_abandoned(isid));
        }
        let again = state.take_slot(None).unwrap();
        assert!(!state.is_abandoned(again.identity().isid));
    }

    #[test]
    fn taking_an_isid_slot_beyond_the_limit_fails() {
        let folder = tempfile::tempdir().unwrap();
        let state = StateFolder::open(folder.path()).unwrap();
        let held: Vec<_> = (0..SLOTS_MAX).map(|_| state.take_slot(None).unwrap()).collect();
        assert_eq!(held.last().unwrap().number(), SLOTS_MAX - 1);
        assert!(matches!(state.take_slot(None), Err(StateError::NoSlot { .. })));
        assert!(matches!(state.take_slot(Some(SLOTS_MAX)), Err(StateError::BadSlot { .. })));
    }

    #[test]
    fn damaged_identity_file_is_reported_and_not_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("identity.json");
        for content in [
            "",
            "{}",
            "{\"version\": 2, \"initiator_name\": \"iqn.2026-11.org:a\", \"isid_seed\": [1, 2, 3]}",
            "{\"version\": 1, \"initiator_name\": \"me\", \"isid_seed\": [1, 2, 3]}",
        ] {
            fs::write(&file, content).unwrap();
            let error = StateFolder::open(folder.path()).unwrap_err().to_string();
            assert!(error.contains("identity.json"), "{error}");
            assert_eq!(fs::read_to_string(&file).unwrap(), content);
        }
    }

    #[test]
    fn concurrent_creation_yields_one_identity() {
        let folder = tempfile::tempdir().unwrap();
        let names: Vec<_> = std::thread::scope(|scope| {
            let open = || StateFolder::open(folder.path()).unwrap().name().clone();
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(open)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        assert!(names.windows(2).all(|pair| pair[0] == pair[1]), "{names:?}");
    }
}
