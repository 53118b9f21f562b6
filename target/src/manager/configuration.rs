//! The active configuration, and how to reread it.

use std::collections::BTreeMap;
use std::collections::BTreeSet;

use std::sync::Weak;
use std::sync::{Arc, Mutex, MutexGuard};

use lunkeep_common::name::IscsiName;

use super::refusal::ApiError;
use super::sync::lock;
use crate::iscsi::target::LoginPolicy;
use crate::settings::access::AccessRules;
use crate::settings::login::LoginKeys;
use crate::settings::lun::LunSettings;
use crate::settings::model::ServeSpec;
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::volume::lun::PreparedLun;
use crate::volume::open::server_config::login_policy;

/// Rereads the flags and the configuration file.
pub(crate) type Reader = Box<dyn Fn() -> Result<ServeSpec, String> + Send + Sync>;

/// The active configuration.
pub(crate) struct Configuration {
    /// The configuration that was last applied.
    in_force: Mutex<Arc<ServeSpec>>,
    /// Targets that still have sessions which the configuration no longer allows.
    unsettled: Mutex<BTreeSet<IscsiName>>,
    additions: Mutex<Additions>,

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

            read,
            kept,
        }
    }

    pub(crate) fn unsettled(&self) -> MutexGuard<'_, BTreeSet<IscsiName>> {
        lock(&self.unsettled)
    }

    pub(crate) fn additions(&self) -> MutexGuard<'_, Additions> {
        lock(&self.additions)
    }

    pub(crate) fn active(&self) -> Arc<ServeSpec> {
        lock(&self.in_force).clone()
    }

    pub(crate) fn activate(&self, spec: ServeSpec) {
        *lock(&self.in_force) = Arc::new(spec);
    }

    /// A copy of the active configuration, in which every target has a name.
    pub(crate) fn current(&self) -> ServeSpec {
        self.named(ServeSpec::clone(&self.active()))
    }

    /// Whether a group of gateways shares the targets.
    pub(super) fn is_shared(&self) -> bool {
        self.active().ceph.group.is_some()
    }

    pub(super) fn login_policy(
        &self,
        access: &AccessRules,
        keys: &LoginKeys,
    ) -> Result<LoginPolicy, ApiError> {
        login_policy(access, keys, &self.active().settings).map_err(ApiError::malformed)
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

/// The targets and LUNs that `ctl` has added but that are not in the saved configuration, with their options.
#[derive(Clone, Debug, Default)]
pub(crate) struct Additions {
    pub(crate) targets: BTreeSet<IscsiName>,
    /// Targets for which the next save must write `others = "deny"` explicitly, even if that is the default.
    pub(crate) denials: BTreeSet<IscsiName>,
    /// The added LUNs with their settings, which are `None` for a `same_as` LUN.
    pub(crate) luns: BTreeMap<LunAddress, (Weak<PreparedLun>, Option<LunSettings>)>,
}

impl Additions {
    pub(crate) fn add_lun(
        &mut self,
        address: &LunAddress,
        lun: &Arc<PreparedLun>,
        image: Option<LunSettings>,
    ) {
        self.luns.retain(|_, (lun, _)| lun.strong_count() > 0);
        self.luns.insert(address.clone(), (Arc::downgrade(lun), image));
    }

    /// The settings with which `ctl` added `lun` at `address`: `Some(None)` for a `same_as` LUN, and `None`
    /// if `ctl` did not add it.
    pub(crate) fn lun(&self, address: &LunAddress, lun: &Arc<PreparedLun>) -> Option<Option<&LunSettings>> {
        let (added, image) = self.luns.get(address)?;
        added.ptr_eq(&Arc::downgrade(lun)).then_some(image.as_ref())
    }

    pub(crate) fn forget_target(&mut self, name: &IscsiName) {
        self.targets.remove(name);
        self.denials.remove(name);
        self.luns.retain(|lun, _| lun.target != *name);
    }

    /// After a reload, forgets the `ctl` additions that the configuration now defines, since they are saved.
    pub(crate) fn adopt(&mut self, plan: &Plan) {
        plan.added_targets.iter().for_each(|(name, _)| self.forget_target(name));
        plan.added_luns.iter().for_each(|(lun, _)| drop(self.luns.remove(lun)));
    }
}
