//! Checks each change of a gateway's LUN numbers against their [history](numbers), and records the change
//! before initiators can see it. A server that is not a gateway keeps no history.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use super::config_store::call_ceph;
use crate::gateway::history::Binding;
use crate::manager::configuration::Configuration;
use crate::manager::inventory::{DiskId, Disks, Inventory};
use crate::manager::refusal::ApiError;
use crate::settings::access::AccessRules;
use crate::settings::model::ServeSpec;
use crate::settings::paths::is_rbd;
use crate::settings::spec::LunAddress;
use crate::volume::lun::{PreparedLun, gateway_of};
use crate::volume::open::numbers::{self, Recording, View};

type Served = BTreeMap<u16, Arc<PreparedLun>>;

fn unavailable(target: &IscsiName, refusal: ApiError) -> ApiError {
    let reason = format!("cannot use the history of the LUN numbers of {target}: {}", refusal.reason);
    ApiError { reason, ..refusal }
}

/// The history of this gateway's LUN numbers. It is read from Ceph for each change.
#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) configuration: Arc<Configuration>,
}

impl History {
    /// Reads which disks the initiators of `target` may have seen under each LUN number. `paths` are the
    /// images about to be added, and `view` gives the LUN numbers under which initiators will see them.
    async fn read(
        &self,
        target: &IscsiName,
        mut paths: Vec<PathBuf>,
        view: View,
    ) -> Result<Vec<Binding>, ApiError> {
        paths.extend(self.inventory.luns_of(target).values().map(|lun| lun.path.clone()));
        let config = self.configuration.active();
        let Some(history) = numbers::history(&config.ceph, target, paths) else { return Ok(Vec::new()) };
        call_ceph(move || view.read(&config, history)).await.map_err(|refusal| unavailable(target, refusal))
    }

    /// Checks whether the access rules `access` would show one of `luns` to an initiator under a LUN number
    /// that previously belonged to another disk. If so, returns the old disk's history entry and the new
    /// LUN's image path.
    async fn replaced_disk(
        &self,
        target: &IscsiName,
        access: &AccessRules,
        luns: &Disks,
    ) -> Result<Option<(Binding, PathBuf)>, ApiError> {
        let recorded = luns.iter().filter(|(_, lun)| is_rbd(&lun.path)).map(|(number, _)| *number);
        let paths = luns.values().map(|lun| lun.path.clone()).collect();
        let known = self.read(target, paths, View::new(access, recorded)).await?;
        let mut earlier = View::new(access, luns.keys().copied()).predecessors(&known);
        Ok(luns.iter().find_map(|(number, new)| {
            let old = earlier.remove(number)?.into_iter().find(|old| !old.is(new.naa, new.block))?;
            Some((old, new.path.clone()))
        }))
    }

    /// Fails if one of `luns` would [take another disk's LUN number](Self::replaced_disk). Appends `advice`
    /// to the error message.
    pub(crate) async fn check(
        &self,
        target: &IscsiName,
        access: &AccessRules,
        luns: &Disks,
        advice: &str,
    ) -> Result<(), ApiError> {
        match self.replaced_disk(target, access, luns).await? {
            Some((old, new)) => Err(ApiError::conflict(format!("{}. {advice}", old.conflict(target, &new)))),
            None => Ok(()),
        }
    }

    /// As [`Self::check`], for a configured LUN that is being opened after an earlier attempt failed.
    pub(crate) async fn check_configured(&self, at: &LunAddress, lun: &PreparedLun) -> Result<(), ApiError> {
        let access = self.inventory.access(Some(&at.target))?;
        let luns = Disks::from([(at.number, DiskId::of(lun))]);
        let replaced = self.replaced_disk(&at.target, &access, &luns).await?;
        replaced.map_or(Ok(()), |(old, new)| Err(ApiError::conflict(old.refusal(&at.target, &new))))
    }

    /// The LUN numbers of `target` that previously belonged to a disk other than `disk`, and that
    /// [`Self::check`] would therefore refuse.
    pub(crate) async fn retired_numbers(
        &self,
        target: &IscsiName,
        disk: &DiskId,
    ) -> Result<BTreeSet<u16>, ApiError> {
        let access = self.inventory.access(Some(target))?;
        let known = self.read(target, vec![disk.path.clone()], View::new(&access, [])).await?;
        let masked = access.entries.values().flat_map(|entry| &entry.grant.luns).flat_map(BTreeMap::values);
        let candidates = known.iter().map(|old| old.number).chain(masked.copied());
        let mut earlier = View::new(&access, candidates).predecessors(&known);
        earlier.retain(|_, old| old.iter().any(|old| !old.is(disk.naa, disk.block)));
        Ok(earlier.into_keys().collect())
    }

    /// Whether the new access rules `access` could show an initiator a LUN of `target` under a number that
    /// the current rules do not. If not, callers skip the LUN number history, so that revoking access does
    /// not wait for Ceph.
    pub(crate) fn extends_view(&self, target: &IscsiName, access: &AccessRules) -> bool {
        let view = |access: &AccessRules| View::new(access, self.inventory.luns_of(target).into_keys());
        self.inventory.access(Some(target)).is_ok_and(|old| view(access).extends(&view(&old)))
    }

    /// Updates the history of LUN numbers in Ceph before `luns` are removed, and recreates the history if it
    /// was deleted. Errors are only logged, so that the removal continues.
    pub(crate) async fn record_removal(&self, target: &IscsiName, luns: Vec<u16>) {
        let config = self.configuration.active();
        let served = self.inventory.luns_of(target);
        let mut removed = luns.iter().filter_map(|lun| gateway_of(served.get(lun)?));
        let is_seen = removed.any(|lun| numbers::may_redirect(&config) || lun.has_initiators());
        let (true, Ok(access)) = (is_seen, self.inventory.access(Some(target))) else { return };
        if let Err(refusal) =
            record(&config, target, &access, served, Recording::Refresh { removed: luns }).await
        {
            tracing::warn!("{}", refusal.reason);
        }
    }

    /// Records the LUN numbers of every served target.
    pub(crate) async fn record_all(&self, config: &ServeSpec) -> Result<(), ApiError> {
        let targets = self.inventory.targets().clone();
        for (name, target) in targets {
            record(config, &name, &target.access, target.luns, Recording::Refresh { removed: Vec::new() })
                .await?;
        }
        Ok(())
    }

    /// Records `luns` before initiators can see them in `target` under the rules `access`.
    pub(crate) async fn record_export(
        &self,
        target: &IscsiName,
        access: &AccessRules,
        luns: Served,
    ) -> Result<(), ApiError> {
        record(&self.configuration.active(), target, access, luns, Recording::Export).await
    }
}

/// Adds the `luns` of `target`, as exported under the access rules `access`, to the LUN number history in
/// Ceph. Does nothing unless `config` makes this server a gateway.
async fn record(
    config: &ServeSpec,
    target: &IscsiName,
    access: &AccessRules,
    luns: Served,
    reason: Recording,
) -> Result<(), ApiError> {
    if config.ceph.gateway.is_none() {
        return Ok(());
    }
    let (config, name, access) = (config.clone(), target.clone(), access.clone());
    let recording = call_ceph(move || numbers::record(&config, (&name, &access), &luns, reason));
    recording.await.map_err(|refusal| unavailable(target, refusal))
}
