//! Records the state directories that `tgtd` has used for each disk name (such as a `scsi_id`). Otherwise,
//! serving the same name with a different state directory would let fenced initiators regain access.
//! `serve` records the block devices that it serves in the same way, in its own state directory.
//!
//! `index/NAME/NAA-START-END` is a symbolic link to the state directory of the LUN with that stored
//! designator. The link stays while the LUN is served or has registrations, even if another disk has taken
//! the name. `index/NAME/last-START-END` says which disk had the name last.

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::process::geteuid;
use sha2::{Digest as _, Sha256};

use crate::backend::file::extent::{self, Extent};
use crate::settings::paths::{absolute, real_name};
use crate::store::files::HostFiles;
use crate::store::files::followed::current_path;
use crate::store::lun_folder::make_folder;
use crate::store::lun_folder::retired_name;
use crate::store::mounts::{self, Unmounted};
use crate::store::record::hex;
use crate::store::registered::mark_of;
use crate::store::runtime::within;
use crate::store::{LunFolder, LunIdentity, Naa, StoreError, stat};

/// Creating a link is retried, because another request may remove the link's directory meanwhile.
const LINK_ATTEMPTS_MAX: u32 = 3;

/// The start of a link to state within the index's own state directory, which can be moved as a whole.
const TO_ROOT: &str = "../..";

const DISK_PREFIX: &str = "device-";

/// The directory [`root`], or its nearest ancestor that existed when this process first used it.
static OPEN: OnceLock<File> = OnceLock::new();

/// A key of the index: either a name by which initiators know a disk, or a byte range of a file or device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name {
    /// The subdirectory of the index that holds the entries for this name.
    pub(crate) key: String,
    /// The name as shown in messages.
    pub(crate) text: String,
    pub(crate) bytes: Range<u64>,
}

impl Name {
    pub(crate) fn of_lun(target: &str, number: u16) -> Self {
        let key = format!("lun-{number}-{}", target.to_ascii_lowercase());
        Self { key, text: format!("LUN {number} of {target}"), bytes: 0..u64::MAX }
    }

    /// The key for whichever file has the canonical `path`.
    pub(super) fn of_path(path: &Path) -> Self {
        Self { key: key_of(&format!("path {}", path.display())), text: "it".into(), bytes: 0..u64::MAX }
    }

    /// Builds the index key for a `scsi_id`. `naa` is the designator that initiators derive from the
    /// `scsi_id`.
    pub(crate) fn of_id(scsi_id: &str, naa: &str) -> Self {
        Self { key: format!("id-{naa}"), text: format!("scsi_id {scsi_id}"), bytes: 0..u64::MAX }
    }
}

/// An index entry: a LUN that was served under a given `Name`.
pub(crate) struct Holder {
    pub(crate) link: PathBuf,
    pub(crate) naa: Naa,
    /// The LUN's state directory at the time it was served.
    pub(crate) folder: PathBuf,
    /// The current path of the LUN's state directory, and the identity stored there. `None` if the directory
    /// was moved away or deleted, or cannot be read.
    pub(crate) state: Option<(PathBuf, LunIdentity)>,
    /// The I/O error that reading the state has caused.
    pub(super) error: Option<StoreError>,
    pub(crate) mark: PathBuf,
}

impl Holder {
    pub(crate) fn has_registrations(&self) -> bool {
        match &self.state {
            // Prefer the state directory to the `mark` file, because `serve` or another host may have changed
            // the registrations.
            Some((folder, _)) => LunFolder::registered_in(folder).is_some(),
            None => self.error.is_some() || stat::exists(&self.mark).unwrap_or(true),
        }
    }

    /// Whether the state was not deleted, but its identity is unreadable or missing, as after an unmount.
    pub(super) fn is_unavailable(&self) -> bool {
        self.error.is_some() || self.state.is_none() && LunFolder::unavailable_in(&self.folder).is_some()
    }

    pub(crate) fn is_served(&self) -> bool {
        self.state.as_ref().is_some_and(|(folder, _)| LunFolder::is_in_use(folder))
    }
}

/// The index entries for one `Name`. `root` is a server's state directory.
pub(crate) struct Index<'a> {
    pub(crate) root: &'a Path,
    pub(crate) name: &'a Name,
}

impl Index<'_> {
    pub(crate) fn folder(&self) -> PathBuf {
        self.root.join("index").join(&self.name.key)
    }

    pub(super) fn link(&self, stem: &str) -> PathBuf {
        self.folder().join(format!("{stem}-{:x}-{:x}", self.name.bytes.start, self.name.bytes.end))
    }

    /// Lists the LUNs recorded under `self.name` whose byte range overlaps the range of `self.name`.
    pub(crate) fn holders(&self) -> io::Result<Vec<Holder>> {
        let entries = match self.folder().read_dir() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>),
        };
        let entries = entries.map_err(|error| within(&self.folder(), &error))?;
        // Copying the index with `cp -L` leaves such entries.
        if let Some(entry) = entries.iter().find(|it| it.file_type().is_ok_and(|kind| !kind.is_symlink())) {
            let reason = "this index entry is not a symbolic link; restore it, or delete it to do without its \
                          reservations";
            return Err(within(&entry.path(), &io::Error::other(reason)));
        }
        entries.into_iter().filter_map(|entry| self.holder(entry.path()).transpose()).collect()
    }

    /// The LUN that the entry `link` names, if its range overlaps that of `self.name`.
    fn overlapping_lun(&self, link: &Path) -> Option<Naa> {
        let mut parts = link.file_name()?.to_str()?.split('-');
        let naa = parts.next()?.parse().ok()?;
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let (start, end) = (number()?, number()?);
        (start < self.name.bytes.end && self.name.bytes.start < end).then_some(naa)
    }

    fn holder(&self, link: PathBuf) -> io::Result<Option<Holder>> {
        let Some(naa) = self.overlapping_lun(&link) else { return Ok(None) };
        let Some(folder) = stat::optional(&link, link.read_link())? else { return Ok(None) };
        let folder = folder.strip_prefix(TO_ROOT).map(|inside| self.root.join(inside)).unwrap_or(folder);
        let state_in = |folder: &Path| {
            LunFolder::state_in(folder).map(|state| state.filter(|(_, it)| it.naa == naa)).transpose()
        };
        let (state, error) =
            match state_in(&folder).or_else(|| state_in(&retired_name(&folder, naa))).transpose() {
                Ok(state) => (state, None),
                Err(error) => (None, error.failed_path().is_some().then_some(error)),
            };
        Ok(Some(Holder { link, naa, folder, state, error, mark: mark_of(self.root, naa) }))
    }

    /// Whether `disk`, with the designator `naa`, was the last disk served under this name.
    pub(crate) fn was_last(&self, disk: &str, naa: Naa) -> bool {
        self.link("last").read_link().is_ok_and(|last| last == last_of(disk, naa))
    }

    /// Whether the LUN `naa` has an entry for exactly this name and range.
    pub(super) fn contains(&self, naa: Naa) -> bool {
        self.link(&naa.to_string()).is_symlink()
    }

    /// Lists the entries of the LUN `naa` for other storage than `self.name`.
    pub(super) fn other_extents(&self, naa: Naa) -> io::Result<Vec<PathBuf>> {
        let entries = |folder: &Path, prefix: &str| -> io::Result<Vec<PathBuf>> {
            let all = stat::entries(folder)?.into_iter();
            Ok(all
                .filter(|it| it.file_name().to_string_lossy().starts_with(prefix))
                .map(|it| it.path())
                .collect())
        };
        let (own, mut links) = (self.link(&naa.to_string()), Vec::new());
        for disk in entries(&self.root.join("index"), DISK_PREFIX)? {
            links.extend(entries(&disk, &format!("{naa}-"))?.into_iter().filter(|link| *link != own));
        }
        Ok(links)
    }

    /// Adds the LUN `naa`, which has its state in `folder`.
    pub(super) fn add(&self, naa: Naa, folder: &Path) -> io::Result<()> {
        self.prune();
        let relative = folder.strip_prefix(self.root).map(|inside| Path::new(TO_ROOT).join(inside));
        set_link(self.root, &self.link(&naa.to_string()), relative.as_deref().unwrap_or(folder))
    }

    /// Records that `disk` is served under this name, with the designator `naa` and its state in `folder`.
    pub(crate) fn record(&self, disk: &str, naa: Naa, folder: &Path) -> io::Result<()> {
        self.add(naa, folder)?;
        set_link(self.root, &self.link("last"), &last_of(disk, naa))
    }

    /// Removes the entries of LUNs that are not served and are known to have no registrations.
    pub(crate) fn prune(&self) {
        let Ok(mut holders) = self.holders() else { return };
        let is_needed = |it: &Holder| it.has_registrations() || it.is_served() || it.is_unavailable();
        holders.retain(|it| is_needed(it) || fs::remove_file(&it.link).is_err());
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
pub(crate) fn set_link(root: &Path, link: &Path, to: &Path) -> io::Result<()> {
    if link.read_link().is_ok_and(|now| now == to) {
        return Ok(());
    }
    let folder = link.parent().unwrap_or(link);
    let random = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
    let new = root.join(format!("new-{random:x}"));
    make_folder(&HostFiles, root).map_err(io::Error::other)?;
    symlink(to, &new).map_err(|error| within(link, &error))?;
    let place = || {
        make_folder(&HostFiles, folder).map_err(io::Error::other)?;
        fs::rename(&new, link)
    };
    let placed = (1..LINK_ATTEMPTS_MAX).fold(place(), |placed, _| placed.or_else(|_| place()));
    let placed = placed.inspect_err(|_| drop(fs::remove_file(&new)));
    placed.and_then(|()| File::open(folder)?.sync_all()).map_err(|error| within(link, &error))
}

/// The path of this user's `tgtd` state directory, which need not exist.
pub(crate) fn root() -> Option<PathBuf> {
    // `tgtd` changes its working directory after the first call.
    static ROOT: OnceLock<Option<PathBuf>> = OnceLock::new();
    ROOT.get_or_init(|| configured_root().map(|root| absolute(&root))).clone()
}

fn configured_root() -> Option<PathBuf> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    variable("LUNKEEP_TGTD_STATE").or_else(|| {
        if geteuid().is_root() {
            return Some("/var/lib/lunkeep-tgtd".into());
        }
        let home = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
        Some(home?.join("lunkeep-tgtd"))
    })
}

/// The error for an index of disks that cannot be used.
pub(super) fn unusable(problem: impl Display) -> io::Error {
    io::Error::other(format!(
        "cannot read the index of disks: {problem}. Correct that; or to do without the fences that it \
         records, set LUNKEEP_TGTD_STATE to another directory"
    ))
}

/// Fails if the file system of [`root`] is known to be unmounted, whatever its mount point contains, or
/// if the directory was moved while this process used it.
pub(crate) fn require_mounted() -> io::Result<()> {
    let Some(root) = root() else { return Ok(()) };
    for path in root.ancestors() {
        if stat::is_symlink(path).map_err(unusable)? && !stat::exists(path).map_err(unusable)? {
            return Err(unusable(format_args!("{} is a broken symbolic link", path.display())));
        }
    }
    let root = real_name(&root);
    let is_present = |open: &&File| current_path(open).is_some_and(|path| path.exists());
    if let Some(open) = OPEN.get().filter(is_present).and_then(|open| open.metadata().ok())
        && !root
            .ancestors()
            .flat_map(Path::metadata)
            .any(|it| (it.dev(), it.ino()) == (open.dev(), open.ino()))
    {
        return Err(unusable(format_args!("{} was moved or unmounted. Put it back", root.display())));
    }
    match mounts::unmounted(&root.join("index")).map_err(unusable)? {
        None => Ok(()),
        Some(Unmounted { point, source }) => Err(unusable(format_args!(
            "{} is not mounted ({} records that mount point). Mount it, or remove that record if the \
             index has been moved off it",
            point.display(),
            source.display()
        ))),
    }
}

/// Makes umount(2) of the index's file system fail while this process runs, and lets [`require_mounted`]
/// detect its loss even if it is not in fstab.
pub(crate) fn keep_mounted(root: &Path) {
    let root = real_name(root);
    if let Some(Ok(folder)) = root.ancestors().find(|it| it.is_dir()).map(File::open) {
        drop(OPEN.set(folder));
    }
    mounts::remember(&root.join("index"));
}

/// The identity of a file or device in the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    /// Identifies the file or device.
    pub(crate) key: String,
    /// False if the kernel provides no identifier for the device, in which case `key` is derived from a path.
    pub(crate) is_identified: bool,
    /// The index name for the disk's byte range in the underlying file or device.
    pub(crate) extent: Name,
    /// The underlying file, if there is one.
    pub(crate) file: Option<PathBuf>,
}

impl Disk {
    pub(crate) fn find(root: &Path, path: &Path) -> io::Result<Self> {
        let found = extent::identify(path)?;
        let is_identified = found.is_some();
        let (key, base, bytes, file) = match found {
            Some(Extent { name, base, bytes, file }) => (key_of(&name), key_of(&base), bytes, file),
            None => {
                let key = key_by_name(root, path, path.metadata()?.rdev())?;
                (key.clone(), key, 0..u64::MAX, None)
            }
        };
        Ok(Self { key, is_identified, extent: Name { key: base, text: "it".into(), bytes }, file })
    }
}

/// Returns the index key for a device that has no kernel-provided identifier: normally a hash of `path`. If
/// the same device (device number `node`) is indexed only under another path, returns that path's key.
fn key_by_name(root: &Path, path: &Path, node: u64) -> io::Result<String> {
    let (names, own) = (root.join("names"), format!("name-{}", hash(path.as_os_str().as_encoded_bytes())));
    if stat::is_symlink(&names.join(&own))? {
        return Ok(own);
    }
    for name in stat::entries(&names)? {
        if stat::metadata(&name.path())?.is_some_and(|found| found.rdev() == node) {
            return Ok(name.file_name().into_string().unwrap_or(own));
        }
    }
    Ok(own)
}

/// Whether `path` is `tgtd`'s link for a device ID, which leads to whichever device last had that ID.
pub(super) fn is_device_link(path: &Path) -> bool {
    let has_prefix = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DISK_PREFIX));
    has_prefix && path.parent().is_some_and(|folder| folder.ends_with("devices"))
}

fn key_of(identity: &str) -> String {
    format!("{DISK_PREFIX}{}", hash(identity.as_bytes()))
}

fn hash(text: &[u8]) -> String {
    hex(&Sha256::digest(text)[..16])
}
