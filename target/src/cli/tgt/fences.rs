//! Keeps a fence in force when a backing store gets another name.
//!
//! tgt forgets reservations with the LUN, so a fenced node can write again after a restart. Here they stay in the
//! backing store's state directory. To find that again, tgtd's own state directory has symbolic links:
//!
//! * `devices/KEY` leads to a block device while it is served. KEY derives from the device's identity, so the
//!   server finds the same state whatever the device is called.
//! * `names/KEY` leads to the path of a device that has no identity, so that an alias gets the same KEY.
//! * `index/NAME` leads to the state that was last served under a name: the backing store's identity, the target
//!   name with the LUN, or the `scsi_id`. Another state may take the name over only if that cannot lift a fence.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use super::{devices, replaced};
use crate::store::claims::ImageId;
use crate::store::files::HostFiles;
use crate::store::lun_folder::make_folder;
use crate::store::record::hex;
use crate::store::runtime::within;
use crate::store::{LunFolder, StateLocation};

/// The most that is read of a device to see whether it is new.
const BLANK_DEVICE_MAX: u64 = 4 << 30;

/// A name under which a disk is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Name {
    /// Of its link in the index.
    file: String,
    /// For messages.
    text: String,
}

impl Name {
    pub(super) fn of_lun(target: &str, number: u16) -> Self {
        let file = format!("lun-{number}-{}", target.to_ascii_lowercase());
        Self { file, text: format!("LUN {number} of {target}") }
    }

    /// `naa` is the designator that initiators derive from `scsi_id`.
    pub(super) fn of_id(scsi_id: &str, naa: &str) -> Self {
        Self { file: format!("id-{naa}"), text: format!("scsi_id {scsi_id}") }
    }
}

/// A backing store and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Store {
    /// tgtd's state directory.
    root: PathBuf,
    /// As it was given.
    path: PathBuf,
    /// The name under which the server opens it.
    pub(super) opened_as: PathBuf,
    location: StateLocation,
    folder: PathBuf,
    /// Its identity in the index. `None` for a device that the kernel does not identify.
    identity: Option<String>,
}

impl Store {
    pub(super) fn find(root: &Path, path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        let (opened_as, identity) = if metadata.is_file() {
            (path.canonicalize()?, Some(devices::file_name(ImageId::of(&metadata), metadata.dev())))
        } else {
            let identity = devices::identify(&metadata).map(|text| device_key(&text));
            let key = identity.clone().unwrap_or_else(|| key_by_name(root, path, metadata.rdev()));
            (root.join("devices").join(key), identity)
        };
        let location = StateLocation::BesideImage.or_fallback(path, Some(root));
        let folder = location.folder_of(&opened_as);
        Ok(Self { root: root.into(), path: path.into(), opened_as, location, folder, identity })
    }

    fn is_device(&self) -> bool {
        self.opened_as.starts_with(self.root.join("devices"))
    }

    fn link(&self, file: &str) -> PathBuf {
        self.root.join("index").join(file)
    }

    /// Removes the links to other devices that are `stale`.
    fn unlink_devices(&self, stale: impl Fn(&Path) -> bool) -> io::Result<()> {
        let links = self.root.join("devices").read_dir().into_iter().flatten().flatten();
        let links = links.map(|entry| entry.path()).filter(|link| *link != self.opened_as);
        links.filter(|link| stale(link)).try_for_each(fs::remove_file)
    }

    /// Makes `opened_as` lead to it.
    pub(super) fn link_device(&self) -> io::Result<()> {
        if !self.is_device() {
            return Ok(());
        }
        // The server would take the state of any other link that leads to the device now.
        let node = self.path.canonicalize()?;
        self.unlink_devices(|link| link.read_link().is_ok_and(|to| to == node))?;
        if self.identity.is_none() {
            let name = self.root.join("names").join(self.opened_as.file_name().unwrap_or_default());
            set_link(&name, &self.path)?;
        }
        set_link(&self.opened_as, &node)
    }

    /// Checks that serving it as `name` lifts no fence, and sets the state of a replaced file aside. Returns a note
    /// if it comes with registrations.
    pub(super) fn admit(&self, name: &Name) -> io::Result<Option<String>> {
        let own = LunFolder::registered_in(&self.folder);
        let overlapping = self.overlapping_state()?;
        if overlapping.as_deref().is_some_and(LunFolder::is_in_use) {
            return Err(io::Error::other("a loop device and its backing file cannot both be LUNs"));
        }
        let mut other =
            overlapping.as_deref().and_then(LunFolder::registered_in).filter(|it| Some(it) != own.as_ref());
        if !self.is_device() {
            let indexed = || self.identity.as_ref().and_then(|identity| self.other_state(identity));
            let named = || own.is_none().then(|| replaced::state_by_other_name(&self.opened_as)).flatten();
            other = other.or_else(indexed).or_else(named);
        }
        if let Some(other) = other {
            return Err(io::Error::other(format!(
                "it has persistent reservations under another name. To keep them, {}; to discard them, delete {}",
                self.advise_rename(&other),
                other.display()
            )));
        }
        self.may_take(name)?;
        if own.is_none() {
            return Ok(None);
        }
        if let Some((aside, earlier)) = replaced::set_aside(&self.opened_as, &self.location)? {
            // The earlier file may come back from elsewhere.
            let link = self.link(&devices::file_name(earlier, self.path.metadata()?.dev()));
            return set_link(&link, &aside).map(|()| None);
        }
        Ok(Some(format!(
            "note: {} keeps its persistent reservations. To discard them, delete the LUN and {}",
            self.path.display(),
            self.folder.display()
        )))
    }

    /// Checks that initiators that know a disk as `name` are not unfenced by finding this one there.
    pub(super) fn may_take(&self, name: &Name) -> io::Result<()> {
        let Some(other) = self.other_state(&name.file) else { return Ok(()) };
        // Either shows that it is not the disk that was there. Registrations of its own do not: they may be older.
        if LunFolder::is_in_use(&other) || self.is_new()? {
            return Ok(());
        }
        // With a link that a killed daemon left, the server would take the renamed state for a copy.
        let state = StateLocation::Folder(self.root.clone());
        self.unlink_devices(|link| state.folder_of(link) == other)?;
        Err(io::Error::other(format!(
            "{} has persistent reservations from a backing store with another name. If this is the same disk, {}; \
             if it is another disk, delete {}",
            name.text,
            self.advise_rename(&other),
            self.link(&name.file).display()
        )))
    }

    /// The state directory of a loop device's backing file, or of a loop device over this file.
    fn overlapping_state(&self) -> io::Result<Option<PathBuf>> {
        let metadata = self.path.metadata()?;
        if self.is_device() {
            let backing =
                devices::backing_file(&metadata).and_then(|file| Self::find(&self.root, &file).ok());
            return Ok(backing.map(|store| store.folder));
        }
        let device = self.root.join("devices").join(device_key(&devices::loop_over(&metadata)));
        Ok(Some(StateLocation::Folder(self.root.clone()).folder_of(&device)))
    }

    /// Says how to give this store the state `other`.
    fn advise_rename(&self, other: &Path) -> String {
        // If this fails, so does the rename, with its own message.
        drop(self.folder.parent().map(|parent| make_folder(&HostFiles, parent)));
        let (from, to) = (other.display(), self.folder.display());
        // `mv` would put it inside a directory that exists, where it has no effect.
        let first = if self.folder.exists() { format!("delete {to} and then ") } else { String::new() };
        format!("{first}rename {from} to {to}")
    }

    /// The state with registrations that the link `file` leads to, unless that is this store's.
    fn other_state(&self, file: &str) -> Option<PathBuf> {
        let folder = self.link(file).read_link().ok().filter(|folder| *folder != self.folder)?;
        let other = LunFolder::registered_in(&folder)?;
        (LunFolder::registered_in(&self.folder).as_ref() != Some(&other)).then_some(other)
    }

    /// Whether it holds only zeros, and is known not to be a disk that was served under another name.
    fn is_new(&self) -> io::Result<bool> {
        let limit = if self.is_device() { BLANK_DEVICE_MAX } else { u64::MAX };
        Ok(self.identity.is_some() && replaced::is_blank(&self.path, limit)?)
    }

    /// Records that it is served as `name`.
    pub(super) fn record(&self, name: &Name) -> io::Result<()> {
        let file = self.identity.iter().filter(|_| !self.is_device());
        file.chain([&name.file]).try_for_each(|file| set_link(&self.link(file), &self.folder))
    }

    /// Removes its links once it is no longer served. Those in the index stay if it has registrations.
    pub(super) fn forget(&self, names: &[Name]) {
        if self.is_device() {
            drop(fs::remove_file(&self.opened_as));
        }
        if LunFolder::registered_in(&self.folder).is_none() {
            let links =
                self.identity.iter().chain(names.iter().map(|name| &name.file)).map(|file| self.link(file));
            for link in links.filter(|link| link.read_link().is_ok_and(|folder| folder == self.folder)) {
                drop(fs::remove_file(link));
            }
        }
    }
}

/// The key of a device without an identity: by `path`, or by an earlier name that leads to the same `node`.
fn key_by_name(root: &Path, path: &Path, node: u64) -> String {
    let (names, own) = (root.join("names"), format!("name-{}", hash(path.as_os_str().as_encoded_bytes())));
    if names.join(&own).is_symlink() {
        return own;
    }
    let mut known = names.read_dir().into_iter().flatten().flatten();
    let alias = known.find(|name| name.path().metadata().is_ok_and(|found| found.rdev() == node));
    alias.and_then(|name| name.file_name().into_string().ok()).unwrap_or(own)
}

fn device_key(identity: &str) -> String {
    format!("device-{}", hash(identity.as_bytes()))
}

fn hash(text: &[u8]) -> String {
    hex(&Sha256::digest(text)[..16])
}

/// Creates or replaces a symbolic link, atomically and durably.
fn set_link(link: &Path, to: &Path) -> io::Result<()> {
    if link.read_link().is_ok_and(|now| now == to) {
        return Ok(());
    }
    let folder = link.parent().unwrap_or(link);
    make_folder(&HostFiles, folder).map_err(io::Error::other)?;
    let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let new = folder.with_file_name(format!("new-{random:x}"));
    let made = symlink(to, &new).and_then(|()| fs::rename(&new, link));
    made.and_then(|()| File::open(folder)?.sync_all()).map_err(|error| within(link, &error))
}
