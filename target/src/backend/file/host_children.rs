//! Which differencing disks beside an image are its children: only the children know their parent.
//!
//! Nothing is locked for that, so nobody who wants to open one of these files meanwhile is refused.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use super::host_file::HostFile;
use super::host_parents::NAMES_MAX;
use crate::image::{BlockFile, Format};
use crate::store::replace::probe;

/// The images in the folder of `path` that are children of `file` as long as that has this name, in the order of their names. What cannot be read
/// is left out.
#[must_use]
pub fn beside(path: &Path, format: Format, file: &Arc<dyn BlockFile>) -> Vec<PathBuf> {
    let (Some(name), Ok(id)) = (path.file_name(), format.identity(file)) else {
        return Vec::new();
    };
    let name = name.to_string_lossy().to_lowercase();
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let is_child = |path: &PathBuf| {
        fs::symlink_metadata(path).is_ok_and(|file| file.is_file())
            && made_of(path, format).is_some_and(|(names, ids)| names.contains(&name) && ids.contains(&id))
    };
    let names = fs::read_dir(folder).into_iter().flatten().take(NAMES_MAX);
    let paths = names.filter_map(|entry| Some(path.with_file_name(entry.ok()?.file_name())));
    let mut found: Vec<PathBuf> = paths.filter(is_child).collect();
    found.sort();
    found
}

/// The last parts of the names that the image at `path` has for its parent, in lower case, and the identities that this may have.
fn made_of(path: &Path, format: Format) -> Option<(Vec<String>, Vec<Uuid>)> {
    let file: Arc<dyn BlockFile> = Arc::new(HostFile::unlocked(probe(path).ok()?, path));
    let link = format.link(&file).ok()??;
    let last = |name: &String| name.rsplit(['/', '\\']).next().map(str::to_lowercase);
    Some((link.names.iter().filter_map(last).collect(), link.ids))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::file::{HostEnvironment, host_parents};
    use crate::image::{Access, ChildOptions, CreateOptions};

    const SIZE: u64 = 4 << 20;

    fn child_of(parent: &Path, format: Format, child: &Path) {
        let file: Arc<dyn BlockFile> = Arc::new(HostFile::open(parent, Access::ReadOnly).unwrap());
        let id = format.identity(&file).unwrap();
        let options = ChildOptions {
            parent: host_parents::record(parent, child.parent().unwrap(), id).unwrap(),
            size: SIZE,
            block_size: None,
            logical_sector: 512,
            physical_sector: 4096,
        };
        format.create_child(&HostFile::create_new(child).unwrap(), &options, &HostEnvironment).unwrap();
    }

    #[test]
    fn the_children_of_a_file_under_its_name_are_found() {
        for format in [Format::Vhd, Format::Vhdx] {
            let folder = tempfile::tempdir().unwrap();
            let path = |name: &str| folder.path().join(name);
            format
                .create(
                    &HostFile::create_new(&path("Base")).unwrap(),
                    &CreateOptions::dynamic(SIZE),
                    &HostEnvironment,
                )
                .unwrap();
            fs::copy(path("Base"), path("copy")).unwrap();
            fs::write(path("text"), "of no format").unwrap();
            for (parent, child) in [("Base", "b"), ("Base", "a"), ("copy", "of copy"), ("a", "grandchild")] {
                child_of(&path(parent), format, &path(child));
            }
            let base: Arc<dyn BlockFile> =
                Arc::new(HostFile::open(&path("Base"), Access::ReadWrite).unwrap());
            assert_eq!(beside(&path("Base"), format, &base), [path("a"), path("b")], "{format}");
        }
    }
}
