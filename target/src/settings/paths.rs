//! The paths in settings.

use std::path::{Path, PathBuf};

pub(crate) use crate::backend::file::new_file::folder_of;

/// Makes a path absolute, since `ctl` may run in another directory.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The canonical path of an image, which need not exist yet.
pub(crate) fn real_name(path: &Path) -> PathBuf {
    if is_rbd(path) {
        return path.into();
    }
    path.canonicalize().unwrap_or_else(|_| {
        let folder = folder_of(path).canonicalize().unwrap_or_default();
        folder.join(path.file_name().unwrap_or_default())
    })
}

/// Whether `path` names an RBD image. An existing file whose name starts with `rbd:` remains a file.
pub(crate) fn is_rbd(path: &Path) -> bool {
    path.to_str().is_some_and(|text| text.starts_with(crate::ceph::ImageName::PREFIX)) && !path.exists()
}

/// `path` as seen from `folder`, so that it stays valid when both are moved together. Both are canonical.
pub(crate) fn relative(path: &Path, folder: &Path) -> PathBuf {
    let common = path.components().zip(folder.components()).take_while(|(a, b)| a == b).count();
    let up = folder.components().skip(common).map(|_| std::path::Component::ParentDir);
    up.chain(path.components().skip(common)).collect()
}
