//! Changes the options of a LUN in place. Its tasks, reservations and mode parameters stay.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Change, describe};
use crate::backend::file::ParentFolders;
use crate::device::{MediumChange, Properties};
use crate::image::{Disk as _, DiskFormat};
use crate::lun::health::State;
use crate::manager::inventory::Named;
use crate::manager::refusal::ApiError;
use crate::manager::state::Manager;
use crate::settings::lun::{Effect, LunSettings};
use crate::settings::model::LunSource;
use crate::settings::spec::LunAddress;
use crate::tasks;
use crate::telemetry::events::EventKind;
use crate::volume::change::online;
use crate::volume::lun::PreparedLun;
use crate::volume::open::duplicates::Seen;

/// Whether the `new` options change the write protection of the LUN's medium. A medium that was inserted
/// read-only stays so unless the option itself changes.
pub(super) fn changes_access(lun: &PreparedLun, new: &LunSettings) -> bool {
    new.read_only != lun.read_only.load(Ordering::Relaxed) && new.read_only != lun.image().spec.read_only
}

impl Change<'_> {
    /// Gives a LUN that keeps its disk the entry `source`.
    pub(super) async fn update_lun(&self, lun: &LunAddress, source: &LunSource) -> Result<(), ApiError> {
        let manager = self.manager;
        let record =
            |source| manager.configuration.change_running(|running| running.put_lun(lun, Some(source)));
        let (Ok(named), Some(old), LunSource::Image(new)) =
            (manager.inventory.at(lun), self.old.image(lun), source)
        else {
            record(source.clone());
            return Ok(());
        };
        if old.needs_update(new) {
            manager.update(&named, new).await.map_err(|error| named.refused(error))?;
            record(LunSource::Image(old.with_options(new, |option| option.effect == Effect::Update)));
        }
        if old.io().limits != new.io().limits {
            manager.server.set_io_limits(&lun.target, lun.number, new.io().limits)?;
        }
        if old.cache != new.cache {
            record(LunSource::Image(LunSettings { cache: old.cache, ..new.clone() }));
            let cache = new.cache;
            tasks::spawn_blocking(move || named.lun.set_cache(cache)).await?.map_err(ApiError::refused)?;
        }
        record(source.clone());
        if let Some(text) = describe::lun_options(old, new) {
            manager.server.events().record(EventKind::Configuration, lun, "", text);
        }
        Ok(())
    }
}

impl Manager {
    /// Checks that a LUN can get the `new` options without being removed. Does not block.
    pub(in crate::manager) fn may_update(
        &self,
        named: &Named,
        new: &LunSettings,
    ) -> Result<(), &'static str> {
        let (lun, image) = (&named.lun, named.lun.image().spec.clone());
        let changes_access = changes_access(lun, new);
        let has_failed =
            || self.inventory.health_of(named).is_ok_and(|health| health.report().state == State::Failed);
        let is_ejected = || self.server.may_load(&named.target, named.number).is_ok();
        if lun.is_rbd() {
            Err("the gateways of an RBD LUN share its options; remove the LUN and add it again")
        } else if *lun.format == DiskFormat::Nbd && (changes_access || new.removable) {
            Err("it is an NBD export; remove the LUN and add it again")
        } else if image.path != *lun.path {
            Err("another medium is loaded")
        } else if new.physical_block.is_some_and(|physical| physical < lun.disk.geometry().logical_block) {
            Err("the physical block size must be at least the logical one")
        } else if !new.removable && is_ejected() && self.fallback_state.is_none() {
            // Only `tgtd` has fixed disks that are offline.
            Err("its medium is ejected")
        } else if changes_access && !lun.folder.is_authoritative() {
            // A LUN that was opened read-only must not become writable. It may be using a stale copy of its
            // state, which does not show the initiators fenced since.
            Err("it was opened read-only; remove the LUN and add it again")
        } else if changes_access && has_failed() {
            // Do not change `read_only` on a failed LUN, because reopening the image would clear the failed
            // state.
            Err("it has failed")
        } else if changes_access && !new.read_only && new.break_children {
            Err("`break_children` applies only to a LUN that is added")
        } else {
            Ok(())
        }
    }

    /// Applies the `new` options, which [`Self::may_update`] has accepted.
    async fn update(&self, named: &Named, new: &LunSettings) -> Result<(), ApiError> {
        let old = named.lun.properties();
        let properties = named.lun.properties_by(new);
        let read_only = new.read_only;
        if changes_access(&named.lun, new) {
            let (server, target, number) = (self.server.clone(), named.target.clone(), named.number);
            let context = self.context(&named.lun.path);
            let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
                online::set_read_only(lun, &context, parents, read_only)?;
                server.follow_access(&target, number);
                Ok(())
            };
            let event = if read_only { "made read-only" } else { "made writable" };
            self.maintenance.change(named, MediumChange::Same, event, work).await?;
        }
        named.lun.read_only.store(read_only, Ordering::Relaxed);
        let (physical_block, no_unmap) = (new.physical_block, new.no_unmap);
        if (physical_block, no_unmap) != (named.lun.disk.chosen_physical_block(), named.lun.disk.no_unmap()) {
            let (server, at) = (self.server.clone(), named.address());
            let work = move |lun: &PreparedLun, _: &Arc<ParentFolders>| {
                lun.disk.set_physical_block(physical_block);
                lun.disk.set_no_unmap(no_unmap);
                server.follow_geometry(&at.target, at.number);
                Ok(())
            };
            self.maintenance.change(named, MediumChange::Same, "geometry changed", work).await?;
        }
        if properties != old {
            let _one_at_a_time = self.additions.lock().await;
            self.refuse_taken(named, &properties)?;
            self.server.set_properties(&named.target, named.number, &properties)?;
            named.lun.set_properties(properties);
        }

        if new.write_through && !old.write_through {
            // Flush the cached writes now, since initiators stop sending flushes once they see no write
            // cache.
            let flush = |lun: &PreparedLun, _: &Arc<ParentFolders>| Ok(lun.disk.flush()?);
            self.maintenance.change(named, MediumChange::Same, "flushed", flush).await?;
        }
        Ok(())
    }

    /// Checks that no other LUN uses any of the identifiers in `properties`.
    fn refuse_taken(&self, named: &Named, properties: &Properties) -> Result<(), ApiError> {
        let mut others = self.inventory.served();
        others.retain(|(_, other)| !Arc::ptr_eq(other, &named.lun));
        Ok(Seen::of(others).properties(&named.name(), properties)?)
    }
}
