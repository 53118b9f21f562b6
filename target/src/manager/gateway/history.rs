//! Reads the [history](numbers) of a gateway's LUN numbers, and records each change before initiators can
//! see it. A server that is not a gateway keeps no history.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use super::config_store::call_ceph;
use crate::gateway::history::Binding;
use crate::manager::configuration::Configuration;
use crate::manager::inventory::{Disks, Inventory};
use crate::manager::refusal::ApiError;
use crate::settings::access::AccessRules;
use crate::settings::model::ServeSpec;
use crate::settings::paths::is_rbd;
use crate::volume::lun::PreparedLun;
use crate::volume::open::numbers::{self, Recording, View};

type Served = BTreeMap<u16, Arc<PreparedLun>>;

fn unavailable(target: &IscsiName, refusal: ApiError) -> ApiError {
    refusal.about(format_args!("cannot use the history of the LUN numbers of {target}"))
}

/// The history of this gateway's LUN numbers. It is read from Ceph for each change.
#[derive(Clone, Debug)]
pub(crate) struct History {
    pub(crate) inventory: Arc<Inventory>,
    pub(crate) configuration: Arc<Configuration>,
}

impl History {
    /// For each LUN of `target`, the disks that initiators may know under the numbers that `access` gives that
    /// LUN. `luns` and the image `unnumbered` are about to be served.
    pub(crate) async fn predecessors(
        &self,
        target: &IscsiName,
        access: &AccessRules,
        luns: &Disks,
        unnumbered: Option<&Path>,
    ) -> Result<BTreeMap<u16, Vec<Binding>>, ApiError> {
        let served = self.inventory.luns_of(target);
        let new = luns.values().map(|lun| &*lun.path).chain(unnumbered);
        let paths = new.chain(served.values().map(|lun| lun.path.as_path()));
        let config = self.configuration.running();
        let Some(history) = numbers::history(&config.ceph, target, paths) else { return Ok(BTreeMap::new()) };
        let recorded = luns.iter().filter(|(_, lun)| is_rbd(&lun.path)).map(|(number, _)| *number);
        let view = View::new(access, recorded);
        let known = call_ceph(move || view.read(&config, history)).await;
        let known = known.map_err(|refusal| unavailable(target, refusal))?;
        let masked = access.entries.values().flat_map(|entry| &entry.grant.luns).flat_map(BTreeMap::values);
        let candidates = known.iter().map(|old| old.number).chain(masked.copied());
        Ok(View::new(access, candidates).predecessors(&known))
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
        let config = self.configuration.running();
        let served = self.inventory.luns_of(target);
        let mut removed = luns.iter().filter_map(|lun| served.get(lun)?.gateway());
        let is_seen = removed.any(|lun| numbers::may_redirect(&config) || lun.has_initiators());
        let (true, Ok(access)) = (is_seen, self.inventory.access(Some(target))) else { return };
        if let Err(refusal) =
            record(&config, target, &access, served, Recording::Refresh { removed: luns }).await
        {
            tracing::warn!("{refusal}");
        }
    }

    /// Records the LUN numbers of every served target.
    pub(crate) async fn record_all(&self, config: &ServeSpec) -> Result<(), ApiError> {
        if config.ceph.gateway.is_none() {
            return Ok(());
        }
        let targets = self.inventory.targets().clone();
        for (name, luns) in targets {
            let Ok(access) = self.inventory.access(Some(&name)) else { continue };
            record(config, &name, &access, luns, Recording::Refresh { removed: Vec::new() }).await?;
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
        record(&self.configuration.running(), target, access, luns, Recording::Export).await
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
