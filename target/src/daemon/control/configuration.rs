//! The active configuration, and how to reread it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lunkeep_common::name::IscsiName;

use super::temporary::Additions;
use crate::daemon::io::IoSpec;
use crate::daemon::spec::ServeSpec;

/// Rereads the flags and the configuration file.
pub type Reader = Box<dyn Fn() -> Result<ServeSpec, String> + Send + Sync>;

/// A [`Reader`] that also gives the I/O settings.
pub(crate) type IoReader = Box<dyn Fn() -> Result<(ServeSpec, IoSpec), String> + Send + Sync>;

/// The active configuration.
pub struct Configuration {
    /// The configuration that was last applied.
    pub(super) in_force: Mutex<Arc<ServeSpec>>,
    io: Mutex<IoSpec>,
    /// Targets that still have sessions which the configuration no longer allows.
    unsettled: Mutex<BTreeSet<IscsiName>>,
    additions: Mutex<Additions>,
    /// Where changes are saved.
    pub(super) file: Option<PathBuf>,
    /// Reads it again.
    pub(super) read: IoReader,
    /// The name for an unnamed target: flags serve one target, whose name may come from the stored state.
    kept: Option<IscsiName>,
}

impl Configuration {
    pub(super) fn new((spec, io): (ServeSpec, IoSpec), read: IoReader, kept: Option<IscsiName>) -> Self {
        Self {
            in_force: Mutex::new(Arc::new(spec)),
            io: Mutex::new(io),
            unsettled: Mutex::default(),
            additions: Mutex::default(),
            file: None,
            read,
            kept,
        }
    }

    pub(super) fn io(&self) -> MutexGuard<'_, IoSpec> {
        self.io.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn unsettled(&self) -> MutexGuard<'_, BTreeSet<IscsiName>> {
        self.unsettled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn additions(&self) -> MutexGuard<'_, Additions> {
        self.additions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A copy of the active configuration, in which every target has a name.
    pub(super) fn current(&self) -> ServeSpec {
        let in_force = self.in_force.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.named(ServeSpec::clone(&in_force))
    }

    /// Fills in the name of an unnamed target.
    pub(super) fn named(&self, mut spec: ServeSpec) -> ServeSpec {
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
