//! The active configuration, and how to reread it.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::Weak;

use lunkeep_common::name::IscsiName;
use parking_lot::{Mutex, MutexGuard};

use crate::settings::error::SettingError;
use crate::settings::lun::{Effect, LunOption, LunSettings};
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::paths::absolute;
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::volume::lun::PreparedLun;

/// Rereads the flags and the configuration file.
pub(crate) type Reader = Box<dyn Fn() -> Result<ServeSpec, SettingError> + Send + Sync>;

/// The active configuration.
pub(crate) struct Configuration {
    /// The configuration that was last applied.
    in_force: Mutex<Arc<ServeSpec>>,
    /// Targets that still have sessions which the configuration no longer allows.
    unsettled: Mutex<BTreeSet<IscsiName>>,
    additions: Mutex<Additions>,
    /// Held while the file is read or written, so that it is seen together with the matching active configuration.
    pub(super) file: tokio::sync::Mutex<()>,
    /// Rereads the configuration.
    pub(crate) read: Reader,
    /// The name to use for an unnamed target. A target defined by command-line flags can omit its name, which
    /// then comes from the stored state.
    kept: Option<IscsiName>,
}

impl Configuration {
    pub(crate) fn new(spec: ServeSpec, read: Reader, kept: Option<IscsiName>) -> Self {
        Self {
            in_force: Mutex::new(Arc::new(spec)),
            unsettled: Mutex::default(),
            additions: Mutex::default(),
            file: tokio::sync::Mutex::default(),
            read,
            kept,
        }
    }

    pub(crate) fn unsettled(&self) -> MutexGuard<'_, BTreeSet<IscsiName>> {
        self.unsettled.lock()
    }

    pub(crate) fn additions(&self) -> MutexGuard<'_, Additions> {
        self.additions.lock()
    }

    pub(crate) fn active(&self) -> Arc<ServeSpec> {
        self.in_force.lock().clone()
    }

    pub(crate) fn change(&self, change: impl FnOnce(&mut ServeSpec)) {
        change(Arc::make_mut(&mut self.in_force.lock()));
    }

    /// A copy of the active configuration, in which every target has a name.
    pub(crate) fn current(&self) -> ServeSpec {
        self.named(ServeSpec::clone(&self.active()))
    }

    /// Whether a group of gateways shares the targets.
    pub(super) fn is_shared(&self) -> bool {
        self.active().ceph.group.is_some()
    }

    /// Fills in the name of an unnamed target.
    pub(crate) fn named(&self, mut spec: ServeSpec) -> ServeSpec {
        for target in &mut spec.targets {
            target.name = target.name.take().or_else(|| self.kept.clone());
        }
        spec
    }
}

impl std::fmt::Debug for Configuration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Configuration").field("in_force", &self.in_force).finish_non_exhaustive()
    }
}

/// The options of served LUNs, where they may differ from those of the active configuration.
#[derive(Clone, Debug, Default)]
pub(crate) struct Additions {
    /// The options that can be updated in place, by the address in memory that the `Weak` keeps unique.
    updated: BTreeMap<usize, (Weak<PreparedLun>, LunSettings)>,
    /// The LUNs that are added but not saved, with their settings, which are `None` for a `same_as` LUN.
    luns: BTreeMap<LunAddress, (Weak<PreparedLun>, Option<LunSettings>)>,
    /// The paths that disks have left, each with the disk's present path; `None` if it is deleted.
    left: BTreeMap<PathBuf, Option<PathBuf>>,
}

impl Additions {
    pub(crate) fn add_lun(
        &mut self,
        address: &LunAddress,
        lun: &Arc<PreparedLun>,
        image: Option<LunSettings>,
    ) {
        self.luns.retain(|_, (lun, _)| lun.strong_count() > 0);
        if let Some(image) = &image {
            self.set_options(lun, image);
            self.left.remove(&absolute(&image.path));
        }
        self.luns.insert(address.clone(), (Arc::downgrade(lun), image));
    }

    /// Takes note that the disk at `from` has moved `to` another path, or is deleted.
    pub(super) fn leave(&mut self, from: &Path, to: Option<&Path>) {
        let (from, to) = (absolute(from), to.map(Path::to_owned));
        self.left.values_mut().filter(|now| now.as_ref() == Some(&from)).for_each(|now| now.clone_from(&to));
        self.left.insert(from, to);
    }

    /// Where the disk that has left `path` is: `Some(None)` if it is deleted, and `None` if it has not left.
    pub(super) fn successor(&self, path: &Path) -> Option<Option<PathBuf>> {
        self.left.get(&absolute(path)).cloned()
    }

    pub(super) fn set_options(&mut self, lun: &Arc<PreparedLun>, options: &LunSettings) {
        self.updated.retain(|_, (lun, _)| lun.strong_count() > 0);
        self.updated.insert(Arc::as_ptr(lun).addr(), (Arc::downgrade(lun), options.clone()));
    }

    pub(super) fn options_of(&self, lun: &Arc<PreparedLun>) -> Option<&LunSettings> {
        self.updated.get(&Arc::as_ptr(lun).addr()).map(|(_, options)| options)
    }

    /// The LUN that is being added at `address`.
    pub(super) fn opened(&self, address: &LunAddress) -> Option<Arc<PreparedLun>> {
        self.luns.get(address)?.0.upgrade()
    }

    /// The settings with which `ctl` added `lun` at `address`: `Some(None)` for a `same_as` LUN, and `None`
    /// if `ctl` did not add it.
    pub(crate) fn lun(&self, address: &LunAddress, lun: &Arc<PreparedLun>) -> Option<Option<&LunSettings>> {
        let (added, image) = self.luns.get(address)?;
        added.ptr_eq(&Arc::downgrade(lun)).then_some(image.as_ref())
    }

    /// Forgets the added LUNs that `saved` describes.
    pub(super) fn forget_saved(&mut self, saved: &ServeSpec) {
        let is_live = |option: &LunOption| matches!(option.effect, Effect::Update | Effect::Online);
        self.luns.retain(|address, (_, image)| match (image, saved.lun(address)) {
            (Some(own), Some(LunSource::Image(saved))) => own.with_options(saved, is_live) != *saved,
            (None, Some(LunSource::SameAs(_))) => false,
            _ => true,
        });
    }

    /// After a reload, forgets the `ctl` additions that the configuration now defines, since they are saved.
    pub(crate) fn adopt(&mut self, plan: &Plan) {
        self.luns.retain(|lun, _| plan.added_targets.iter().all(|(name, _)| lun.target != *name));
        plan.added_luns.iter().for_each(|(lun, _)| drop(self.luns.remove(lun)));
    }
}
