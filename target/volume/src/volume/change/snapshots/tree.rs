//! The parent-child relationships between an image's snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::Volume;
use crate::backend::file::host_children;
use crate::limits::MAX_CHAIN_DEPTH;
use crate::store::snapshots::{file_of, name_of};

pub struct Tree {
    /// Maps each snapshot's name to the name of its parent snapshot.
    parents: BTreeMap<String, Option<String>>,
    /// The snapshots that the image is based on, or that branch off its chain; `None` during a merge.
    ancestors: Option<BTreeSet<String>>,
}

impl Tree {
    /// Builds the tree from the parent links in the snapshots' files.
    pub fn of(Volume { image, format, chain, depth, catalog, .. }: &Volume) -> Self {
        let parent_of = |name: &str| {
            let link = host_children::link_at(&file_of(image, name), *format).ok()??;
            let files = link
                .names
                .iter()
                .filter_map(|name| Some(image.with_file_name(name.rsplit(['/', '\\']).next()?)));
            files
                .filter(|file| {
                    host_children::identity_at(file, *format).is_ok_and(|id| link.ids.contains(&id))
                })
                .find_map(|file| name_of(image, &file))
        };
        // `lun reset` drops implicit snapshots from the image's parent chain. Treat them as belonging to this
        // image anyway, because they share its golden image.
        let is_branch = |name: &&String| {
            let is_parent =
                |file: &_| host_children::is_child(&file_of(image, name), file, *format).unwrap_or(false);
            catalog.is_implicit(image, &file_of(image, name))
                && chain.iter().map(PathBuf::as_path).any(is_parent)
        };
        let branches = catalog.snapshots.iter().map(|entry| &entry.name).filter(is_branch).cloned();
        let ancestors = chain.iter().filter_map(|file| name_of(image, file)).chain(branches).collect();
        Self {
            parents: catalog
                .snapshots
                .iter()
                .map(|entry| (entry.name.clone(), parent_of(&entry.name)))
                .collect(),
            ancestors: (chain.len() + 1 == *depth).then_some(ancestors),
        }
    }

    pub fn parent(&self, name: &str) -> Option<&str> {
        self.parents.get(name)?.as_deref()
    }

    /// Whether the snapshot shares no history with the image. If so, it belongs to another disk that used to
    /// have the image's file name.
    pub fn is_foreign(&self, name: &str) -> bool {
        let mut line = std::iter::successors(Some(name), |name| self.parent(name)).take(MAX_CHAIN_DEPTH);
        self.parents.contains_key(name)
            && self.ancestors.as_ref().is_some_and(|ancestors| !line.any(|name| ancestors.contains(name)))
    }
}
