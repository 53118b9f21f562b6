//! Remembers which file each open differencing disk uses as its parent, so that the health monitor can watch
//! those files.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::host_file::HostFile;
use crate::image::FileKey;

/// Weak references to the open parents.
#[derive(Debug, Default)]
pub struct OpenParents(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// The opened files, oldest first.
    files: Vec<(FileKey, Weak<HostFile>)>,
    /// Each child's parent, and the handle that was opened for that child. It is closed again if the child
    /// shares an open disk, which has the oldest handle.
    parent_of: HashMap<FileKey, (FileKey, Weak<HostFile>)>,
    /// Each image, paired with each parent or extent that was opened for it.
    references: HashSet<(FileKey, FileKey)>,
}

impl OpenParents {
    /// Records a file that was opened as a possible parent or extent of `image`.
    pub(super) fn opened(&self, image: FileKey, key: FileKey, file: &Arc<HostFile>) {
        let Inner { files, parent_of, references } = &mut *self.0.lock();
        let before = files.len();
        files.retain(|(_, file)| file.strong_count() > 0);
        if files.len() < before {
            let open: HashSet<_> = files.iter().map(|(key, _)| key).collect();
            parent_of.retain(|_, (parent, _)| open.contains(parent));
            references.retain(|(_, file)| open.contains(file));
        }
        references.insert((image, key));
        files.push((key, Arc::downgrade(file)));
    }

    /// Records that `parent` is the parent of `child`.
    pub(super) fn link(&self, child: FileKey, parent: FileKey) {
        let mut inner = self.0.lock();
        let newest = inner.files.iter().rfind(|(key, _)| *key == parent).map(|(_, file)| file.clone());
        inner.parent_of.insert(child, (parent, newest.unwrap_or_default()));
    }

    /// Returns `image` followed by its open parents, up to `depth` files in total.
    pub fn chain(&self, image: &Arc<HostFile>, depth: usize) -> Vec<Arc<HostFile>> {
        std::iter::successors(Some(image.clone()), |file| self.of(file.key().ok()?)).take(depth).collect()
    }

    /// The open parents and extents of `image`, at any depth.
    pub fn dependencies(&self, image: FileKey) -> Vec<Arc<HostFile>> {
        let (inner, mut found, mut next) = (self.0.lock(), HashSet::new(), vec![image]);
        while let Some(image) = next.pop() {
            let named = inner.references.iter().filter(|(from, _)| *from == image).map(|(_, to)| *to);
            next.extend(named.filter(|key| found.insert(*key)));
        }
        inner
            .files
            .iter()
            .filter(|(key, _)| found.contains(key))
            .filter_map(|(_, file)| file.upgrade())
            .collect()
    }

    /// Every open handle of the parent `key`.
    pub(super) fn handles(&self, key: FileKey) -> Vec<Arc<HostFile>> {
        self.0
            .lock()
            .files
            .iter()
            .filter(|(known, _)| *known == key)
            .filter_map(|(_, file)| file.upgrade())
            .collect()
    }

    /// The open parent of `child`.
    pub fn of(&self, child: FileKey) -> Option<Arc<HostFile>> {
        let inner = self.0.lock();
        let (parent, own) = inner.parent_of.get(&child)?;
        let mut handles = inner.files.iter().filter(|(key, _)| key == parent);
        own.upgrade().or_else(|| handles.find_map(|(_, file)| file.upgrade()))
    }
}
