//! In-memory image chains, in which children find their parents by file name.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use lunkeep_target::image::{
    BlockFile, ChildOptions, Disk, Environment, FileKey, Format, Lineage, MemoryFile, ParentFile,
    ParentFiles, ParentRecord, ParentSource, chain::own_ancestor,
};

/// An in-memory directory of image files. Any file in it can serve as the parent of any other.
#[derive(Clone, Debug, Default)]
pub struct Folder {
    files: Arc<Mutex<BTreeMap<String, Arc<dyn BlockFile>>>>,
}

impl Folder {
    /// Adds or replaces the file `name`.
    pub fn put(&self, name: &str, file: Arc<dyn BlockFile>) {
        self.files.lock().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned(), file);
    }

    fn find(&self, name: &str) -> Option<(u64, Arc<dyn BlockFile>)> {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let last = name.rsplit(['/', '\\']).next()?;
        let place = files.keys().position(|known| known == last)?;
        Some((place as u64, Arc::clone(files.get(last)?)))
    }

    /// The file `name`, if it is there.
    #[must_use]
    pub fn file(&self, name: &str) -> Option<Arc<dyn BlockFile>> {
        self.find(name).map(|(_, file)| file)
    }

    /// Returns the `Lineage` through which the image `name` finds its parents in this directory. If `name`
    /// does not exist, it gets a `FileKey` that matches no existing file.
    #[must_use]
    pub fn lineage(&self, name: &str) -> Lineage {
        let inode = self.find(name).map_or(u64::MAX, |(place, _)| place);
        Lineage::new(Arc::new(Source { folder: self.clone(), child: FileKey { device: 1, inode } }))
    }

    /// Creates an empty child of the file `parent`.
    ///
    /// # Panics
    /// If the parent is missing or invalid.
    #[must_use]
    pub fn child_of(
        &self,
        format: Format,
        parent: &str,
        block_size: Option<u64>,
        env: &Arc<dyn Environment>,
    ) -> MemoryFile {
        let (_, file) = self.find(parent).expect("the parent image is missing");
        let disk: Arc<dyn Disk> = format
            .open_in(Arc::clone(&file), lunkeep_target::image::Access::ReadOnly, env, &self.lineage(parent))
            .expect("the parent opens");
        let geometry = disk.geometry();
        let options = ChildOptions {
            parent: ParentRecord {
                id: format.identity(&file).expect("an identity"),
                relative: parent.to_owned(),
                absolute: format!("/images/{parent}"),
                modified: 1_800_000_000,
            },
            size: geometry.size,
            block_size,
            logical_sector: geometry.logical_block,
            physical_sector: geometry.physical_block,
        };
        let child = MemoryFile::default();
        format.create_child(&child, &options, &**env).expect("a child");
        child
    }
}

struct Source {
    folder: Folder,
    child: FileKey,
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("child", &self.child).finish_non_exhaustive()
    }
}

impl ParentSource for Source {
    fn child(&self) -> Option<FileKey> {
        Some(self.child)
    }

    fn find<'a>(&'a self, name: &str, below: &'a [FileKey]) -> ParentFiles<'a> {
        let found = self.folder.find(name).map(|(inode, file)| {
            let key = FileKey { device: 1, inode };
            if below.contains(&key) {
                return Err(own_ancestor(name));
            }
            let parents = Arc::new(Self { folder: self.folder.clone(), child: key });
            Ok(ParentFile { file, key, label: name.to_owned(), parents })
        });
        Box::new(found.into_iter())
    }
}
