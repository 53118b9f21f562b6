//! Ejects and inserts removable media.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::changes::Scope;
use super::model;
use super::monitor::is_local;
use super::refusal::ApiError;
use super::requests::medium_spec;
use super::state::Manager;
use crate::backend::ejected::SinceEject;
use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::lun::health::Block;
use crate::tasks;
use crate::volume::change::online;
use crate::volume::lun::PreparedLun;
use crate::volume::open::Context;

impl Manager {
    pub(crate) async fn eject_medium(&self, request: model::ForceLun) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let loads = self.server.loads(&named.target, named.number);
        self.server.eject(&named.target, named.number, request.force).await?;
        if self.server.loads(&named.target, named.number) > loads {
            return Err(ApiError::conflict(format!(
                "{}: an initiator has loaded the medium again",
                named.name()
            )));
        }
        Ok(named.changed())
    }

    pub(crate) async fn insert_medium(
        self: Arc<Self>,
        request: model::InsertMedium,
    ) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        self.server.may_load(&named.target, named.number)?;
        let wanted = request.path.as_deref().map(|path| medium_spec(path, &request)).transpose()?;
        let written = wanted.iter().filter(|wanted| !wanted.read_only);
        let _opening = self.changes.begin(written.map(|wanted| Scope::image(&wanted.path)).collect())?;
        let (manager, lun, health) = (self.clone(), named.lun.clone(), self.inventory.health_of(&named)?);
        let (address, force) = (named.address(), request.force);
        let find = move || {
            wanted.iter().try_for_each(|wanted| manager.leaving.refuse(&wanted.path))?;
            let finding = health.finding();
            if finding.block != Block::Everything && is_damaged(&lun) {
                lun.disk.ejected.set_stale();
            }
            let since = since_eject(&lun);
            if finding.block == Block::Everything && since != SinceEject::Overwritten {
                return Err(ApiError::conflict(format!("{}; use `ctl lun reopen` first", finding.reason)));
            }
            // An eject that needed no `force`, such as another initiator's, can leave writers behind.
            if !force && (wanted.is_some() || since != SinceEject::Unchanged) {
                manager.server.refuse_writers(&address.target, address.number)?;
            }
            let path = wanted.as_ref().map_or_else(|| lun.image().spec.path.clone(), |it| it.path.clone());
            let state = manager.state.clone().or_fallback(&path, manager.fallback_state.as_deref());
            let context = Context { state, server: manager.server.clone() };
            online::find(&lun, &manager.parents, wanted, since, &context).map_err(ApiError::conflict)
        };
        let found = tasks::spawn_blocking(find).await??;
        let health = self.inventory.health_of(&named)?;
        let (server, address) = (self.server.clone(), named.address());
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
            if lun.disk.ejected.is_stale() {
                // Otherwise the monitor could detach the new disk in place of the discarded one.
                health.reset();
            }
            let ejected = lun.disk.medium_id();
            online::load(lun, parents, found)?;
            // Save this before an initiator can use the medium, in case the server is killed.
            Handle::current().block_on(server.record_medium(&address.target, address.number, ejected));
            Ok(())
        };
        self.maintenance.change(&named, MediumChange::Loaded, "medium changed", work).await?;
        // The first comparison after the load ends the tracking.
        let disk = named.lun.disk.clone();
        tasks::spawn_blocking(move || disk.ejected.check()).await?.map_err(ApiError::conflict)?;
        Ok(named.changed())
    }
}

/// Compares the ejected files. A device or a remote file can be written without a trace. Blocks.
fn since_eject(lun: &PreparedLun) -> SinceEject {
    let file = lun.image().file.clone();
    let mut files = file.into_iter().chain(lun.extents()).filter_map(|file| file.descriptor().upgrade());
    match lun.disk.ejected.compare() {
        SinceEject::Unchanged if !files.all(|file| is_local(&file)) => SinceEject::Unknown,
        since => since,
    }
}

/// Whether the image's own checks find an overwrite, which the monitor may not have seen yet. Blocks.
fn is_damaged(lun: &PreparedLun) -> bool {
    let file = lun.image().file.clone();
    file.is_some_and(|file| file.try_check_header().and_then(|()| file.check_unchanged()).is_err())
        || lun.disk.with_nbd(|it| it.check_files().is_err()) == Some(true)
}
