//! The marks of disks that cannot have `IMAGE.lunkeep`: block devices, and images without a durable place
//! beside them.
//!
//! A mark is a symbolic link `index/KEY/NAA-START-END` to the LUN's state directory. `KEY` identifies the
//! underlying storage, and the two numbers are the disk's byte range in it. There are three such trees:
//!
//! | Below | Written by | Finds the state of a disk that |
//! |---|---|---|
//! | `--state` | `serve` | has another name |
//! | [`root`] | `tgtd`, whose state directory this is | was served by `tgtd` |
//! | `serve` in [`root`] | both | has another `--state` |
//!
//! `serve/luns/NAA.json` distinguishes unmounted state from deleted state.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Once, OnceLock};

use lunkeep_host::{Answer, mounts};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Trace;
use crate::backend::file::bounded::{self, Call};
use crate::backend::file::extent::{self, Extent};
use crate::image::Storage;
use crate::settings::paths::{absolute, folder_of, real_name};
use crate::store::files::HostFiles;
use crate::store::lun_folder::{StoredState, aside_places, make_folder};
use crate::store::mounts::Mount;
use crate::store::record::{self, Record, hex};
use crate::store::runtime::within;
use crate::store::{LunFolder, Naa, StateLocation, stat};

/// Creating a link is retried, because another request may remove the link's directory meanwhile.
const LINK_ATTEMPTS_MAX: u32 = 3;

/// The start of a link to state within the index's own state directory, which can be moved as a whole.
const TO_ROOT: &str = "../..";

pub(crate) const SERVE: &str = "serve";

/// Where a LUN's disk and state were when it was last served.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Location {
    image: PathBuf,
    folder: PathBuf,
    mount: Mount,
}

impl Record for Location {
    const KIND: &'static str = "state location";
    const VERSION: u32 = 1;
}

impl Location {
    fn path(root: &Path, naa: Naa) -> PathBuf {
        root.join(SERVE).join(format!("luns/{naa}.json"))
    }

    fn of(naa: Naa) -> Option<Self> {
        record::load(&HostFiles, &Self::path(&root()?, naa)).ok()?
    }

    fn is_unmounted(&self) -> bool {
        // Its state may then exist, so its mark must neither be ignored nor removed.
        mounts::is_mounted(&self.mount.point) != Answer::Yes
    }
}

/// One mark.
struct Entry {
    link: PathBuf,
    naa: Naa,
    folder: PathBuf,
}

impl Entry {
    fn read(tree: &Path, link: PathBuf) -> Option<Self> {
        let naa = link.file_name()?.to_str()?.split('-').next()?.parse().ok()?;
        let folder = link.read_link().ok()?;
        let folder = folder.strip_prefix(TO_ROOT).map(|inside| tree.join(inside)).unwrap_or(folder);
        Some(Self { link, naa, folder })
    }

    fn remove(&self) {
        drop(fs::remove_file(&self.link).and_then(|()| fs::remove_dir(folder_of(&self.link))));
    }
}

/// The directory for the marks of `image` in `tree`, and the end of their names.
fn place_of(tree: &Path, image: &Path) -> io::Result<(PathBuf, String)> {
    let (key, bytes) = if image.is_file() {
        // A file that replaces the image continues the LUN.
        (key_of(&format!("path {}", image.display())), 0..u64::MAX)
    } else if let Some(Extent { base, bytes, .. }) = extent::identify(image)? {
        (key_of(&base), bytes)
    } else {
        (key_by_name(tree, image)?, 0..u64::MAX)
    };
    Ok((tree.join("index").join(key), format!("-{:x}-{:x}", bytes.start, bytes.end)))
}

/// The marks of `image` in all trees. `state` is the server's state directory.
fn entries(image: &Path, state: Option<&Path>) -> io::Result<Vec<Entry>> {
    let user = root().into_iter().flat_map(|root| [root.join(SERVE), root]);
    let mut found = Vec::new();
    for tree in state.map(real_name).into_iter().chain(user) {
        let (folder, range) = place_of(&tree, image)?;
        let links = stat::entries(&folder)?.into_iter().map(|entry| entry.path());
        let links = links.filter(|link| link.to_string_lossy().ends_with(&range));
        found.extend(links.filter_map(|link| Entry::read(&tree, link)));
    }
    Ok(found)
}

/// Follows the marks of `image`, which has no state in `location`.
pub(crate) fn trace(image: &Path, location: &StateLocation) -> io::Result<Option<Trace>> {
    let own = if let StateLocation::Folder(own) = location { Some(own.as_path()) } else { None };
    let mut entries = entries(image, own)?;
    entries.sort_by_cached_key(|it| !it.folder.exists());
    let traces = entries.into_iter().filter_map(|Entry { naa, folder, .. }| {
        // A device keeps no copy of the state that `image state move` has given to another.
        let [retired, _] = aside_places(&folder, naa);
        let state =
            StoredState::at(&folder).or_else(|| StoredState::at(&retired).filter(|_| !image.is_file()));
        match state.filter(|it| it.identity.naa == naa) {
            Some(state) => Some(Trace::Marked {
                has_registrations: state.has_registrations(),
                state: Box::new(state),
                is_copy: false,
            }),
            None => Location::of(naa)
                .filter(|it| own.is_some_and(|own| folder.starts_with(real_name(own))) && it.is_unmounted())
                .map(|it| Trace::Unmounted(it.mount.point)),
        }
    });
    Ok(traces.min_by_key(|it| matches!(it, Trace::Marked { has_registrations: false, .. })))
}

/// Removes the marks of `image` from the user's trees.
#[cfg(feature = "cli")]
pub fn forget(image: &Path) -> io::Result<bool> {
    let entries = entries(image, None)?;
    entries.iter().for_each(Entry::remove);
    Ok(!entries.is_empty())
}

/// Marks the disk of the writable LUN whose state is `folder`, if it needs the index. A failure is only
/// logged, because a server must work without a home directory.
pub fn record(folder: &LunFolder) {
    let naa = folder.identity().naa;
    let image = PathBuf::from(&folder.identity().image);
    if !folder_of(folder.path()).ends_with("luns") {
        return;
    }
    let folder = folder.current_path();
    let location = Location { image: image.clone(), mount: Mount::of(&folder), folder };
    if let Err(error) = bounded::call(&root().unwrap_or_default(), move |_| write(naa, &location)).flatten() {
        tracing::warn!(
            image = %image.display(), %error,
            "cannot record where its state is, so another --state will not be refused; set LUNKEEP_TGTD_STATE to a writable directory"
        );
    }
}

fn write(naa: Naa, location: &Location) -> io::Result<()> {
    let Location { image, folder, .. } = location;
    let link = |tree: &Path, to: &Path| {
        let (place, range) = place_of(tree, image)?;
        set_link(tree, &place.join(format!("{naa}{range}")), to)
    };
    let state = folder_of(folder_of(folder));
    link(state, &Path::new(TO_ROOT).join(folder.strip_prefix(state).unwrap_or(folder)))?;
    let root = root().ok_or_else(|| io::Error::other("there is no home directory"))?;
    link(&root.join(SERVE), folder)?;
    let mut others = entries(image, Some(state))?;
    others.retain(|it| it.naa != naa);
    others.iter().for_each(Entry::remove);
    let is_fenced = |it: &&Entry| {
        StoredState::at(&it.folder)
            .is_some_and(|state| state.identity.naa == it.naa && state.has_registrations())
    };
    if let Some(other) = others.iter().find(is_fenced) {
        tracing::warn!(
            image = %image.display(),
            "it was last served with the state in {}, whose reservations no longer apply", other.folder.display()
        );
    }
    if Location::of(naa).as_ref() != Some(location) {
        let path = Location::path(&root, naa);
        let saved = make_folder(&HostFiles, folder_of(&path))
            .and_then(|()| record::save(&HostFiles, &path, location));
        saved.map_err(io::Error::other)?;
        // Other LUNs' storage may hang, so do not wait for this.
        static PRUNED: Once = Once::new();
        PRUNED.call_once(|| drop(Call::start(&root.join(SERVE), Storage::default(), move |_| prune(&root))));
    }
    Ok(())
}

/// Removes the marks whose state was deleted.
fn prune(root: &Path) {
    let tree = root.join(SERVE);
    let list = |folder: &Path| stat::entries(folder).unwrap_or_default().into_iter().map(|it| it.path());
    for entry in list(&tree.join("index")).flat_map(|it| list(&it)).filter_map(|it| Entry::read(&tree, it)) {
        if matches!(entry.folder.try_exists(), Ok(false))
            && let Some(location) = Location::of(entry.naa).filter(|it| !it.is_unmounted())
        {
            entry.remove();
            if location.folder == entry.folder {
                drop(fs::remove_file(Location::path(root, entry.naa)));
            }
        }
    }
}

/// Creates or replaces a symbolic link below `root`, atomically and durably.
pub fn set_link(root: &Path, link: &Path, to: &Path) -> io::Result<()> {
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
pub fn root() -> Option<PathBuf> {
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

/// The key that names `tgtd`'s state directory for the device at `path`, and whether the kernel identifies
/// that device.
#[cfg(feature = "cli")]
pub fn device_key(root: &Path, path: &Path) -> io::Result<(String, bool)> {
    Ok(match extent::identify(path)? {
        Some(found) => (key_of(&found.name), true),
        None => (key_by_name(root, path)?, false),
    })
}

/// Returns the index key for a device that has no kernel-provided identifier: normally a hash of `path`. If
/// the same device is indexed only under another path, returns that path's key.
fn key_by_name(root: &Path, path: &Path) -> io::Result<String> {
    let node = path.metadata()?.rdev();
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

fn key_of(identity: &str) -> String {
    format!("device-{}", hash(identity.as_bytes()))
}

pub(crate) fn hash(text: &[u8]) -> String {
    hex(&Sha256::digest(text)[..16])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_fixture_loads() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/state-location.json");
        let location: Location = record::load(&HostFiles, path.as_ref()).unwrap().unwrap();
        assert_eq!(location.image, Path::new("/srv/volume"));
        assert!(location.is_unmounted());
    }
}
