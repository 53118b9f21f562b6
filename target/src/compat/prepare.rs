//! Backward-compatible types for targets and LUNs with open disks. A converted LUN shares the disk, the
//! logical unit and the state directory with the original.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lunkeep_common::name::IscsiName;

use super::images::builtin;
use super::spec::{LunSpec, ServeSpec};
use crate::backend::SwappableDisk;
use crate::backend::file::ParentFolders;
use crate::device::Properties;
use crate::image::Format;
use crate::server::config::{PortalGroups, Redirect, UnitConfig};
use crate::settings::spec::{Access, Authentication};
use crate::store::{LunFolder, Naa, PortNumbers, StateLocation, StoreError};
use crate::volume::create::created::CreatedImage;
use crate::volume::error::LunError;
pub use crate::volume::error::{CloseError, PrepareError};
use crate::volume::lun as current;
use crate::volume::open::{self, PendingLun};

pub type LunImage = current::LunImage<Format>;

pub fn check(spec: &ServeSpec) -> Result<(), Vec<PrepareError>> {
    let checked = open::check::check(&spec.clone().current(), &mut Vec::new());
    checked.map_err(|errors| errors.into_iter().map(frozen).collect())
}

fn frozen(error: LunError) -> PrepareError {
    let refusal = match error {
        LunError::Failed(error) => return error,
        LunError::Refused(refusal) => refusal,
    };
    let source = std::io::Error::other(refusal.to_string());
    PrepareError::Store(StoreError::Host { action: "serve", path: refusal.first.image, source })
}

#[derive(Debug)]
pub struct Prepared {
    pub targets: Vec<PreparedTarget>,
    pub port_numbers: PortNumbers,
    pub notes: Vec<String>,
    pub parents: Arc<ParentFolders>,
}

#[derive(Debug)]
pub struct PreparedTarget {
    pub name: IscsiName,
    pub alias: Option<String>,
    pub luns: BTreeMap<u16, Arc<PreparedLun>>,
    pub authentication: Authentication,
    pub access: Access,
    pub portal_groups: PortalGroups,
    pub redirect: Option<Redirect>,
}

#[derive(Debug)]
pub struct PreparedLun {
    pub path: PathBuf,
    pub format: Format,
    pub image: Mutex<LunImage>,
    pub created: bool,
    pub naa: Naa,
    pub serial: String,
    pub removable: bool,
    pub disk: Arc<SwappableDisk>,
    pub unit: Arc<UnitConfig>,
    pub folder: LunFolder,
}

#[derive(Debug)]
pub enum OpenLun {
    New(Arc<PreparedLun>, Option<CreatedImage>),
    Shared(Arc<PreparedLun>),
}

/// Converts `luns`. `done` caches the results, so that a LUN shared by several targets stays shared.
fn convert<T, U>(
    luns: &BTreeMap<u16, Arc<T>>,
    done: &mut HashMap<*const T, Arc<U>>,
    one: impl Fn(&T) -> U,
) -> BTreeMap<u16, Arc<U>> {
    let mut once = |lun: &Arc<T>| done.entry(Arc::as_ptr(lun)).or_insert_with(|| Arc::new(one(lun))).clone();
    luns.iter().map(|(number, lun)| (*number, once(lun))).collect()
}

impl Prepared {
    pub fn open(spec: &ServeSpec) -> Result<Self, PrepareError> {
        let (prepared, _) = current::Prepared::open_all(&spec.clone().current()).map_err(frozen)?;
        let mut luns = prepared.targets.iter().flat_map(|target| target.luns.values());
        luns.try_for_each(|lun| builtin(lun.format, &lun.path).map(drop))
            .inspect_err(|_| drop(prepared.close()))?;
        let current::Prepared { targets, port_numbers, notes, parents } = prepared;
        let mut done = HashMap::new();
        let targets = targets.iter().map(|target| PreparedTarget {
            name: target.name.clone(),
            alias: target.alias.clone(),
            luns: convert(&target.luns, &mut done, PreparedLun::frozen),
            authentication: target.authentication.clone(),
            access: target.access.clone(),
            portal_groups: target.portal_groups.clone(),
            redirect: target.redirect.clone(),
        });
        Ok(Self { targets: targets.collect(), port_numbers, notes, parents })
    }

    #[must_use]
    pub fn first_state(&self) -> Option<&Path> {
        self.luns().next().map(|lun| lun.folder.path())
    }

    #[must_use]
    pub fn close(&self) -> Vec<(PathBuf, CloseError)> {
        let mut seen = HashSet::new();
        let once = self.luns().filter(|lun| seen.insert(Arc::as_ptr(lun)));
        once.filter_map(|lun| lun.close().err().map(|error| (lun.path.clone(), error))).collect()
    }

    fn luns(&self) -> impl Iterator<Item = &Arc<PreparedLun>> {
        self.targets.iter().flat_map(|target| target.luns.values())
    }

    pub(super) fn current(&self) -> current::Prepared {
        let mut done = HashMap::new();
        let targets = self.targets.iter().map(|target| current::PreparedTarget {
            name: target.name.clone(),
            alias: target.alias.clone(),
            luns: convert(&target.luns, &mut done, PreparedLun::current),
            authentication: target.authentication.clone(),
            access: target.access.clone(),
            portal_groups: target.portal_groups.clone(),
            redirect: target.redirect.clone(),
        });
        let (port_numbers, notes) = (self.port_numbers.clone(), self.notes.clone());
        current::Prepared { targets: targets.collect(), port_numbers, notes, parents: self.parents.clone() }
    }

    /// Converts to the current type and moves the open files into the result. Otherwise a LUN that the caller
    /// still references would keep its file locked.
    pub(super) fn into_current(self) -> current::Prepared {
        let current = self.current();
        self.luns().for_each(|lun| drop(lun.image().file.take()));
        current
    }
}

impl PreparedLun {
    /// Converts to the backward-compatible type. `lun` must have passed the [`builtin`] check.
    fn frozen(lun: &current::PreparedLun) -> Self {
        let Properties { serial, removable, .. } = lun.properties();
        let current::LunImage { spec, format, file } = lun.image().clone();
        let format = format.known().unwrap_or(Format::Raw);
        Self {
            path: lun.path.clone(),
            format,
            image: Mutex::new(LunImage { spec: spec.builtin(), format, file }),
            created: lun.created,
            naa: lun.naa,
            serial,
            removable,
            disk: lun.disk.clone(),
            unit: lun.unit.clone(),
            folder: lun.folder.share(),
        }
    }

    fn current(&self) -> current::PreparedLun {
        let (serial, removable) = (self.serial.clone(), self.removable);
        let LunImage { spec, format, file } = self.image().clone();
        current::PreparedLun {
            path: self.path.clone(),
            format: self.format.into(),
            read_only: spec.read_only.into(),
            image: Mutex::new(current::LunImage { spec: spec.current(), format: format.into(), file }),
            created: self.created,
            naa: self.naa,
            identifiers: Mutex::default(),
            properties: Mutex::new(Properties { serial, removable, ..Properties::of(&self.unit.device) }),
            disk: self.disk.clone(),
            unit: self.unit.clone(),
            folder: self.folder.share(),
        }
    }

    pub fn image(&self) -> MutexGuard<'_, LunImage> {
        self.image.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_image(&self, image: LunImage) {
        let before = std::mem::replace(&mut *self.image(), image);
        drop(before);
    }

    pub fn keep_image(&self) {
        self.current().keep_image();
    }

    pub fn close(&self) -> Result<(), CloseError> {
        let current = self.current();
        self.image().file = None;
        current.close()
    }
}

impl OpenLun {
    pub fn open(
        spec: &LunSpec,
        state: &StateLocation,
        parents: &Arc<ParentFolders>,
        place: &str,
        served: &[(String, Arc<PreparedLun>)],
    ) -> Result<Self, PrepareError> {
        let served =
            Vec::from_iter(served.iter().map(|(place, lun)| (place.clone(), Arc::new(lun.current()))));
        let opened =
            PendingLun::open_image(&spec.clone().into(), state, parents, place, &served).map_err(frozen)?;
        if let Err(error) = builtin(opened.lun().format, &spec.path) {
            opened.give_up();
            return Err(error.into());
        }
        Ok(match opened {
            PendingLun::New(lun, made) => Self::New(Arc::new(PreparedLun::frozen(&lun)), made),
            PendingLun::Shared(lun) => Self::Shared(Arc::new(PreparedLun::frozen(&lun))),
        })
    }

    #[must_use]
    pub const fn lun(&self) -> &Arc<PreparedLun> {
        match self {
            Self::New(lun, _) | Self::Shared(lun) => lun,
        }
    }

    pub fn give_up(self) {
        if let Self::New(lun, made) = self {
            let current = Arc::new(lun.current());
            lun.image().file = None;
            drop(lun);
            PendingLun::New(current, made).give_up();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_from_legacy_type_keeps_shared_luns_and_moves_locks() {
        let folder = tempfile::tempdir().unwrap();
        let text = "[[target]]\nname = 'iqn.2026-11.org.example:a'\nlun = [{ path = 'a.raw', size = '1M' }]\n\
                    [[target]]\nname = 'iqn.2026-11.org.example:b'\nlun = [{ same_as = 'iqn.2026-11.org.example:a/0' }]";
        let spec = crate::compat::config::parse("x", text, folder.path(), &|_| None).unwrap();
        let prepared = Prepared::open(&spec).unwrap();
        assert!(Prepared::open(&spec).is_err());
        let kept = prepared.targets[0].luns[&0].clone();
        let current = prepared.into_current();
        assert!(Arc::ptr_eq(&current.targets[0].luns[&0], &current.targets[1].luns[&0]));
        assert!(current.close().is_empty());
        kept.folder.release_lock();
        assert!(Prepared::open(&spec).unwrap().close().is_empty());
    }
}
