//! The paths in settings.

use std::path::{Path, PathBuf};

pub use crate::backend::file::new_file::folder_of;
use crate::backend::nbd::NbdUrl;
use crate::store::StateLocation;

/// Makes a path absolute, since `ctl` may run in another directory.
pub fn absolute(path: &Path) -> PathBuf {
    if is_nbd(path) {
        return nbd_url(path, Path::new(""));
    }
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The canonical path of an image. Neither the image nor its directory need exist.
pub fn real_name(path: &Path) -> PathBuf {
    if is_rbd(path) {
        return path.into();
    }
    if is_nbd(path) {
        let url = NbdUrl::parse(&path.to_string_lossy(), Path::new(""));
        return url.map_or_else(|_| path.into(), |url| url.resolved().to_string().into());
    }
    path.canonicalize().unwrap_or_else(|_| {
        let path = absolute(path);
        let resolve = |folder: &Path| Some(folder.canonicalize().ok()?.join(path.strip_prefix(folder).ok()?));
        path.ancestors().skip(1).find_map(resolve).unwrap_or(path)
    })
}

/// The path after which the state of `image` is named. Links to a block device are not resolved.
pub fn state_name(image: &Path) -> PathBuf {
    let is_device = image.metadata().is_ok_and(|it| !it.is_file());
    std::path::absolute(image).ok().filter(|_| is_device).unwrap_or_else(|| real_name(image))
}

/// Whether `path` names an RBD image. An existing file whose name starts with `rbd:` remains a file.
pub fn is_rbd(path: &Path) -> bool {
    path.to_str().is_some_and(|text| text.starts_with(crate::ceph::ImageName::PREFIX)) && !path.exists()
}

/// Whether `path` is the URL of an NBD export.
pub fn is_nbd(path: &Path) -> bool {
    path.to_str().is_some_and(NbdUrl::has_scheme)
}

/// Resolves a relative socket path in the NBD `url` against `directory`. An invalid URL is returned
/// unchanged, for the LUN's validation to report.
pub fn nbd_url(url: &Path, directory: &Path) -> PathBuf {
    NbdUrl::parse(&url.to_string_lossy(), directory).map_or_else(|_| url.into(), |url| url.to_string().into())
}

/// Whether `path` names something other than a file of this host.
pub fn is_remote(path: &Path) -> bool {
    is_nbd(path) || is_rbd(path)
}

/// The local state directory for RBD and NBD LUNs, by default `$XDG_STATE_HOME/lunkeep-target`.
pub(crate) fn local_state(state: &StateLocation) -> Result<PathBuf, &'static str> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    match state {
        StateLocation::Folder(folder) => Ok(folder.clone()),
        StateLocation::BesideImage => variable("XDG_STATE_HOME")
            .or_else(|| Some(variable("HOME")?.join(".local/state")))
            .map(|base| base.join("lunkeep-target"))
            .ok_or("HOME is not set; name a state directory with --state"),
    }
}
