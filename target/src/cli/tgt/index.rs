//! Remembers which states were served under each name, so that another state cannot lift their fences.
//!
//! `index/NAME/NAA-START-END` is a symbolic link to the state directory of the LUN with that stored designator. It
//! stays for as long as the LUN is served or has registrations, whatever has had the name since.
//! `index/NAME/last-START-END` says which disk had the name last.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::replaced::aside_of;
use crate::store::files::HostFiles;
use crate::store::lun_folder::make_folder;
use crate::store::registered::mark_of;
use crate::store::runtime::within;
use crate::store::{LunFolder, LunIdentity, Naa};

/// Another request may remove a name's directory while a link is being made in it.
const LINK_ATTEMPTS_MAX: u32 = 3;

/// A name by which initiators know a disk, or a part of a file or device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Name {
    /// Of its directory in the index.
    pub(super) key: String,
    /// For messages.
    pub(super) text: String,
    pub(super) bytes: Range<u64>,
}

impl Name {
    pub(super) fn of_lun(target: &str, number: u16) -> Self {
        let key = format!("lun-{number}-{}", target.to_ascii_lowercase());
        Self { key, text: format!("LUN {number} of {target}"), bytes: 0..u64::MAX }
    }

    /// `naa` is the designator that initiators derive from `scsi_id`.
    pub(super) fn of_id(scsi_id: &str, naa: &str) -> Self {
        Self { key: format!("id-{naa}"), text: format!("scsi_id {scsi_id}"), bytes: 0..u64::MAX }
    }
}

/// A LUN that was served under a name.
pub(super) struct Holder {
    link: PathBuf,
    pub(super) naa: Naa,
    /// Where its state was then.
    pub(super) folder: PathBuf,
    /// Where that is now, unless it was moved or deleted.
    pub(super) state: Option<(PathBuf, LunIdentity)>,
    pub(super) mark: PathBuf,
}

impl Holder {
    pub(super) fn has_registrations(&self) -> bool {
        match &self.state {
            // They may have changed through `serve`, or on another host.
            Some((folder, _)) => LunFolder::registered_in(folder).is_some(),
            None => self.mark.exists(),
        }
    }

    pub(super) fn is_served(&self) -> bool {
        self.state.as_ref().is_some_and(|(folder, _)| LunFolder::is_in_use(folder))
    }
}

/// The entries of one name. `root` is tgtd's state directory.
pub(super) struct Index<'a> {
    pub(super) root: &'a Path,
    pub(super) name: &'a Name,
}

impl Index<'_> {
    pub(super) fn folder(&self) -> PathBuf {
        self.root.join("index").join(&self.name.key)
    }

    fn link(&self, stem: &str) -> PathBuf {
        self.folder().join(format!("{stem}-{:x}-{:x}", self.name.bytes.start, self.name.bytes.end))
    }

    /// Those that had any of the name's bytes.
    pub(super) fn holders(&self) -> io::Result<Vec<Holder>> {
        let entries = match self.folder().read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
        };
        let entries = entries.map_err(|error| within(&self.folder(), &error))?;
        Ok(entries.into_iter().filter_map(|entry| self.holder(entry.path())).collect())
    }

    fn holder(&self, link: PathBuf) -> Option<Holder> {
        let mut parts = link.file_name()?.to_str()?.split('-');
        let naa: Naa = parts.next()?.parse().ok()?;
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let (start, end) = (number()?, number()?);
        let folder =
            link.read_link().ok().filter(|_| start < self.name.bytes.end && self.name.bytes.start < end)?;
        let state_in = |folder: &Path| LunFolder::state_in(folder).filter(|(_, found)| found.naa == naa);
        let state = state_in(&folder).or_else(|| state_in(&aside_of(&folder, naa)));
        Some(Holder { link, naa, folder, state, mark: mark_of(self.root, naa) })
    }

    /// Whether `disk`, with the state `naa`, had the name last.
    pub(super) fn was_last(&self, disk: &str, naa: Naa) -> bool {
        self.link("last").read_link().is_ok_and(|last| last == last_of(disk, naa))
    }

    /// Records that `disk` has the name, with the state `naa` in `folder`.
    pub(super) fn record(&self, disk: &str, naa: Naa, folder: &Path) -> io::Result<()> {
        self.prune();
        set_link(self.root, &self.link(&naa.to_string()), folder)?;
        set_link(self.root, &self.link("last"), &last_of(disk, naa))
    }

    /// Removes the entries that protect nothing.
    pub(super) fn prune(&self) {
        let Ok(mut holders) = self.holders() else { return };
        holders.retain(|it| it.has_registrations() || it.is_served() || fs::remove_file(&it.link).is_err());
        if holders.is_empty() {
            drop(fs::remove_file(self.link("last")));
            drop(fs::remove_dir(self.folder()));
        }
    }
}

fn last_of(disk: &str, naa: Naa) -> PathBuf {
    format!("{disk}-{naa}").into()
}

/// Creates or replaces a symbolic link below `root`, atomically and durably.
pub(super) fn set_link(root: &Path, link: &Path, to: &Path) -> io::Result<()> {
    if link.read_link().is_ok_and(|now| now == to) {
        return Ok(());
    }
    let folder = link.parent().unwrap_or(link);
    let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let new = root.join(format!("new-{random:x}"));
    symlink(to, &new).map_err(|error| within(link, &error))?;
    let place = || {
        make_folder(&HostFiles, folder).map_err(io::Error::other)?;
        fs::rename(&new, link)
    };
    let placed = (1..LINK_ATTEMPTS_MAX).fold(place(), |placed, _| placed.or_else(|_| place()));
    let placed = placed.inspect_err(|_| drop(fs::remove_file(&new)));
    placed.and_then(|()| File::open(folder)?.sync_all()).map_err(|error| within(link, &error))
}
