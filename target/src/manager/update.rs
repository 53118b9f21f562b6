//! Changes the options of a LUN in place. Its tasks, reservations and mode parameters stay.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::inventory::Named;
use super::model;
use super::refusal::ApiError;
use super::requests::lun_settings;
use super::save::Saving;
use super::state::Manager;
use super::temporary::{change_options, origin};
use crate::backend::file::ParentFolders;
use crate::device::{MediumChange, Properties};
use crate::image::Disk as _;
use crate::image::DiskFormat;
use crate::lun::health::State;
use crate::settings::lun::{Effect, LunOption, LunSettings, OPTIONS};
use crate::settings::paths::{absolute, is_remote};
use crate::volume::change::online;
use crate::volume::lun::PreparedLun;
use crate::volume::open::Context;
use crate::volume::open::duplicates::Seen;

/// Whether the `new` options change the write protection of the LUN's medium. A medium that was inserted
/// read-only stays so unless the option itself changes.
pub(super) fn changes_access(lun: &PreparedLun, new: &LunSettings) -> bool {
    new.read_only != lun.read_only.load(Ordering::Relaxed) && new.read_only != lun.image().spec.read_only
}

impl Manager {
    pub(crate) async fn update_lun(
        &self,
        request: model::UpdateLun,
        saving: &Saving,
    ) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let refused = |reason: &str| ApiError::conflict(format!("{}: {reason}", named.name()));
        let origin = origin(&self.inventory, &self.configuration, &named).ok_or_else(|| {
            refused("the LUN that it exports was removed; remove it and add it by its path")
        })?;
        let old = &origin.1;
        let names_access = request.options.contains("read_only");
        let is_cleared =
            |key| request.options.contains(key) && request.options.values().all(|(it, _)| it.key != key);
        if OPTIONS.iter().any(|option| old.implies(option.key) && is_cleared(option.key)) {
            return Err(refused(
                "a CD-ROM is always read-only and removable; add the image as a disk instead",
            ));
        }
        let keys =
            Vec::from_iter(OPTIONS.iter().map(|it| it.key).filter(|key| request.options.contains(key)));
        let is_named = |option: &LunOption| keys.contains(&option.key);
        // A request has absolute paths, which a configuration need not have.
        let whole = |path: &Path| if is_remote(path) { path.into() } else { absolute(path) };
        let base = LunSettings { from: old.from.as_deref().map(whole), ..old.clone() };
        let options = model::Options::from(&base).with(request.options);
        let new = model::NewLun { path: Some(whole(&old.path)), options, ..model::NewLun::default() };
        let new = old.with_options(&lun_settings(&new)?.unwrap_or_default(), is_named);
        if let Some(option) = old.differences(&new).find(|option| option.effect != Effect::Update) {
            return Err(ApiError::malformed(format!("`{}` cannot be updated", option.key)));
        }
        self.may_update(&named, &new).map_err(refused)?;
        if names_access && !old.read_only && !new.read_only && named.lun.image().spec.read_only {
            return Err(refused(
                "its medium was inserted with `--read-only`; insert its path again without that",
            ));
        }
        self.configuration.additions().set_options(&named.lun, old);
        let is_restriction = new.read_only && keys == ["read_only"];
        let edit = |spec: &mut _| change_options(spec, &origin, |image| image.with_options(&new, is_named));
        self.saved(saving, is_restriction, &edit, self.update(&named, &new)).await?;
        Ok(named.changed())
    }

    /// Checks that a LUN can get the `new` options without being removed. Does not block.
    pub(super) fn may_update(&self, named: &Named, new: &LunSettings) -> Result<(), &'static str> {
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
    pub(super) async fn update(&self, named: &Named, new: &LunSettings) -> Result<(), ApiError> {
        let (old, properties) = (named.lun.properties(), named.lun.properties_by(new));
        self.refuse_taken(named, &properties)?;
        let read_only = new.read_only;
        if changes_access(&named.lun, new) {
            let (server, target, number) = (self.server.clone(), named.target.clone(), named.number);
            let (state, fallback) = (self.state.clone(), self.fallback_state.clone());
            let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
                let context = Context { state: state.or_fallback(&lun.path, fallback.as_deref()), server };
                online::set_read_only(lun, &context, parents, read_only)
                    .map(|()| context.server.follow_access(&target, number))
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
        self.configuration.additions().set_options(&named.lun, new);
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
