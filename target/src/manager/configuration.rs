//! The two configurations of a running server.
//!
//! `running` says what is served, and `saved` what a restart would serve. The temporary changes are the difference.
//! Only a [change](super::change) alters either, one applied step at a time.

pub(super) mod file;
pub(super) mod temporary;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use parking_lot::{Mutex, MutexGuard};

use super::refusal::ApiError;
use crate::refusal::Code;
use crate::settings::error::SettingError;
use crate::settings::model::ServeSpec;

/// How long a save waits for another save, a reload, or a running change to the same LUN or target.
pub(super) const SAVE_TIMEOUT: Duration = Duration::from_secs(60);

/// Rereads the flags and the configuration file.
pub(crate) type Reader = Box<dyn Fn() -> Result<ServeSpec, SettingError> + Send + Sync>;

/// A change to a configuration. It is applied to the running one, the saved one and the file, which may all differ,
/// so it sets only what its request names.
pub(super) type Edit<'a> = dyn Fn(&mut ServeSpec) + Sync + 'a;

pub(crate) struct Configuration {
    /// Includes the optional LUNs that could not be opened.
    running: Mutex<Arc<ServeSpec>>,
    /// What was last loaded or saved. The file may have been edited since.
    saved: Mutex<Arc<ServeSpec>>,
    /// Targets that still have sessions which the configuration no longer allows.
    unsettled: Mutex<BTreeSet<IscsiName>>,
    /// The saved paths that disks have left, each with the disk's present path; `None` if it is deleted.
    departed: Mutex<BTreeMap<PathBuf, Option<PathBuf>>>,
    /// Where changes are saved.
    pub(super) file: Option<PathBuf>,
    /// Held while the file is read or written, so that it is seen together with the matching `saved`.
    pub(super) file_lock: tokio::sync::Mutex<()>,
    read: Reader,
    /// The name of a target that flags define without one. It comes from the stored state.
    stored_name: Option<IscsiName>,
}

impl Configuration {
    pub(crate) fn new(
        mut spec: ServeSpec,
        read: Reader,
        file: Option<PathBuf>,
        stored_name: Option<IscsiName>,
    ) -> Self {
        name_targets(&mut spec, stored_name.as_ref());
        let spec = Arc::new(spec);
        Self {
            running: Mutex::new(spec.clone()),
            saved: Mutex::new(spec),
            unsettled: Mutex::default(),
            departed: Mutex::default(),
            file,
            file_lock: tokio::sync::Mutex::default(),
            read,
            stored_name,
        }
    }

    /// What is served. Every target has a name.
    pub(crate) fn running(&self) -> Arc<ServeSpec> {
        self.running.lock().clone()
    }

    /// What a restart would serve. Every target has a name.
    pub(crate) fn saved(&self) -> Arc<ServeSpec> {
        self.saved.lock().clone()
    }

    pub(super) fn change_running(&self, change: impl FnOnce(&mut ServeSpec)) {
        change(Arc::make_mut(&mut self.running.lock()));
    }

    pub(super) fn change_saved(&self, change: impl FnOnce(&mut ServeSpec)) {
        change(Arc::make_mut(&mut self.saved.lock()));
    }

    pub(super) fn unsettled(&self) -> MutexGuard<'_, BTreeSet<IscsiName>> {
        self.unsettled.lock()
    }

    /// Whether a group of gateways shares the targets.
    pub(super) fn is_shared(&self) -> bool {
        self.running().ceph.group.is_some()
    }

    /// Rereads the flags and the file. Blocks.
    pub(super) fn read(&self) -> Result<ServeSpec, SettingError> {
        let mut spec = (self.read)()?;
        name_targets(&mut spec, self.stored_name.as_ref());
        Ok(spec)
    }

    /// The file, for a request that needs one.
    pub(super) fn required_file(&self) -> Result<&Path, ApiError> {
        const NONE: &str = "the server was started without a configuration file, so changes cannot be saved";
        self.file.as_deref().ok_or_else(|| ApiError::conflict(Code::NoFile, NONE))
    }

    /// Waits until no other change or reload uses the file.
    pub(super) async fn lock_file(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, ApiError> {
        const BUSY: &str = "cannot save: another change or a reload still uses the configuration";
        let locked = tokio::time::timeout(SAVE_TIMEOUT, self.file_lock.lock()).await;
        locked.map_err(|_| ApiError::conflict(Code::Busy, BUSY))
    }
}

fn name_targets(spec: &mut ServeSpec, name: Option<&IscsiName>) {
    for target in spec.targets.iter_mut().filter(|target| target.name.is_none()) {
        target.name = name.cloned();
    }
}

impl std::fmt::Debug for Configuration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Configuration").field("running", &self.running).finish_non_exhaustive()
    }
}
