//! Checks a change before anything is touched.

use std::collections::{BTreeMap, HashSet};

use super::{Change, Origin};
use crate::manager::gateway::rbd::check_group_logins;
use crate::manager::refusal::ApiError;
use crate::refusal::{Code, Remedy};
use crate::settings::access::{AccessRules, credentials};
use crate::settings::io::Cache;
use crate::settings::model::{LunSource, RULE_FLAGS, needs_rule};
use crate::settings::part::by_name;
use crate::settings::spec::LunAddress;
use crate::settings::spec::{Credential, UserSecrets};
use crate::volume::open::server_config::login_policy;

impl Change<'_> {
    pub(super) async fn check(&mut self) -> Result<(), ApiError> {
        self.check_targets()?;
        self.check_secrets()?;
        self.check_luns()?;
        self.check_exports()?;
        self.check_images(self.proposal.mode.dry_run || self.is_reload()).await?;
        self.check_numbers().await?;
        self.check_losses()?;
        let saving = self.check_saving().await;
        if saving.is_err() {
            // An image that cannot be served is the better reason, and opening it would have come later.
            self.check_images(true).await?;
        }
        saving
    }

    fn check_targets(&self) -> Result<(), ApiError> {
        let manager = self.manager;
        for (name, target) in &self.plan.added_targets {
            // A file has been checked as a whole, and the group may have targets of an earlier release.
            if let Some(portal) =
                self.wanted.network_portal().filter(|_| !self.is_reload() && !target.access.has_rule())
            {
                return Err(ApiError::conflict(Code::NeedsRule, needs_rule(Some(name), portal, RULE_FLAGS)));
            }
            if manager.server.ports_in(name, &target.portal_groups).is_empty() {
                return Err(ApiError::invalid(format!(
                    "target {name}: no portal is in any of its portal groups"
                )));
            }
        }
        for target in self.plan.added_targets.values().chain(self.plan.changed_targets.values()) {
            login_policy(&target.access, &target.login, &self.wanted.settings)
                .map_err(ApiError::malformed)?;
        }
        for (name, target) in &self.plan.changed_targets {
            check_group_logins(&manager.inventory, &self.old, &self.plan, name, &target.access)?;
        }
        Ok(())
    }

    /// Whether the change brings a CHAP credential that its target, or discovery, did not have.
    pub(super) fn adds_secrets(&self) -> bool {
        fn all(rules: &AccessRules) -> HashSet<(&str, &[u8])> {
            credentials(rules).map(|Credential { name, secret }| (name.as_str(), secret.bytes())).collect()
        }
        let gains = |old: &AccessRules, new: &AccessRules| !all(new).is_subset(&all(old));
        let mut targets = self.plan.added_targets.iter().chain(&self.plan.changed_targets);
        gains(&self.old.discovery_access(), &self.wanted.discovery_access())
            || targets.any(|(name, new)| gains(&self.old.access(Some(name)).unwrap_or_default(), &new.access))
    }

    /// Checks the mutual CHAP secrets against the users that will be in force, including those of other changes.
    pub(super) fn check_secrets(&self) -> Result<(), ApiError> {
        let running = self.manager.configuration.running();
        let mut targets: BTreeMap<_, _> = by_name(&running);
        targets.retain(|name, _| !self.plan.removed_targets.contains(*name));
        targets.extend(self.plan.added_targets.iter().chain(&self.plan.changed_targets));
        let is_same = self.old.discovery == self.wanted.discovery;
        let discovery = if is_same { &running.discovery } else { &self.wanted.discovery };
        let all = || targets.values().flat_map(|target| target.access.authentications()).chain([discovery]);
        let users = UserSecrets::of(all());
        all().try_for_each(|authentication| users.check_mutual(authentication)).map_err(ApiError::invalid)
    }

    /// The checks of LUNs that read no file.
    fn check_luns(&self) -> Result<(), ApiError> {
        let manager = self.manager;
        for named in self.leaving_luns() {
            // With `force`, this fails only while the LUN is being erased.
            manager.server.may_replace_content(&named.target, named.number, true)?;
        }
        for (_, image) in self.plan.added_images() {
            self.wanted.check_faults(image).map_err(ApiError::invalid)?;
        }
        for source in self.plan.added_luns.values() {
            if let LunSource::SameAs(origin) = source
                && !self.is_reload()
            {
                manager.open_same(origin)?;
            }
        }
        for (lun, image) in self.plan.updated_images() {
            let uses_qemu = manager.inventory.at(lun).is_ok_and(|named| named.lun.format.builtin().is_none());
            let had_cache = self.old.image(lun).is_some_and(|old| old.cache != Cache::None);
            if uses_qemu && had_cache && image.cache == Cache::None {
                let cause = format!("LUN {lun} is served through QEMU, and cannot use cache=none");
                return Err(ApiError::conflict(Code::Unsupported, cause));
            }
        }
        Ok(())
    }

    /// Fails if a target would treat two LUNs of one disk differently. An initiator has one I_T nexus for both, so the
    /// disk cannot tell them apart.
    fn check_exports(&self) -> Result<(), ApiError> {
        for (name, target) in by_name(&self.wanted) {
            let AccessRules { read_only_luns, offline_luns, .. } = &target.access;
            if read_only_luns.is_empty() && offline_luns.is_empty() {
                continue;
            }
            let settings = |number: u16| [read_only_luns.contains(&number), offline_luns.contains(&number)];
            let mut disks = BTreeMap::new();
            for (&number, source) in &target.luns {
                let origin = match source {
                    LunSource::Image(_) => LunAddress { target: name.clone(), number },
                    LunSource::SameAs(origin) => origin.clone(),
                };
                if let Some(twin) =
                    disks.insert(origin, number).filter(|twin| settings(*twin) != settings(number))
                {
                    let cause = format!(
                        "LUNs {twin} and {number} of {name} are one disk, and one target cannot treat them differently"
                    );
                    return Err(ApiError::conflict(Code::Unsupported, cause)
                        .advise("put them into different targets"));
                }
            }
        }
        Ok(())
    }

    /// Fails if an initiator would get another disk under a LUN number that it knows.
    async fn check_numbers(&self) -> Result<(), ApiError> {
        if self.proposal.force || matches!(self.proposal.origin, Origin::Retry(_)) {
            return Ok(());
        }
        let checked = self.manager.numbers.check_plan(&self.plan, &self.wanted).await;
        checked.map_err(|error| self.with_number_advice(error))
    }

    pub(super) fn with_number_advice(&self, mut error: ApiError) -> ApiError {
        if error.refusal.code != Code::LunNumberKnown {
            return error;
        }
        if self.is_reload() {
            error = error.advise("give each LUN its present number with `number = N`");
        } else if !self.plan.added_luns.is_empty() {
            error = error.advise("choose another number");
        }
        error.or(Remedy::force("remove the old disk on the initiators and go on"))
    }
}
