//! Ejects and inserts removable media.

use std::fs::File;
use std::sync::Arc;

use super::changes::Scope;
use super::model;
use super::monitor::Writer;
use super::refusal::ApiError;
use super::requests::medium_spec;
use super::state::Manager;
use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::lun::ejected::SinceEject;
use crate::lun::health::{Block, Health};
use crate::volume::lun::PreparedLun;
use crate::volume::media::{self, InsertContext};

impl Manager {
    /// Ejects the medium of a LUN.
    pub(crate) async fn eject_medium(
        self: Arc<Self>,
        request: model::ForceLun,
    ) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let health = self.health_of(&named)?;
        // A repeated eject must not take an overwritten file for the original.
        let is_original = self.server.has_medium(&named.target, named.number) || {
            let (lun, health) = (named.lun.clone(), health.clone());
            match blocking(move || since_eject(&lun, &health)).await? {
                SinceEject::Overwritten => return Ok(named.changed()),
                since => since == SinceEject::Unchanged,
            }
        };
        let (lun, requests) = (named.lun.clone(), health.write_version());
        self.server.eject(&named.target, named.number, request.force).await?;
        // The flush may have missed a write that ran meanwhile.
        if let Some(version) = Writer::new(&lun, &health).version()
            && is_original
            && requests.is_some_and(|before| health.write_version() == Some(before))
        {
            blocking(move || descriptor(&lun).iter().for_each(|file| health.ejected.record(file, version)))
                .await?;
        }
        Ok(named.changed())
    }

    /// Puts a medium into a LUN.
    pub(crate) async fn insert_medium(
        self: Arc<Self>,
        request: model::InsertMedium,
    ) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        self.server.may_load(&named.target, named.number)?;
        let wanted = request.path.as_deref().map(|path| medium_spec(path, &request)).transpose()?;
        let written = wanted.iter().filter(|wanted| !wanted.read_only);
        let _opening = self.changes.begin(written.map(|wanted| Scope::image(&wanted.path)).collect())?;
        let (manager, lun, health) = (self.clone(), named.lun.clone(), self.health_of(&named)?);
        let find = move || {
            wanted.iter().try_for_each(|wanted| manager.leaving.refuse(&wanted.path))?;
            let finding = health.finding();
            if finding.block != Block::Everything && is_damaged(&lun) {
                health.ejected.set_overwritten();
            }
            let since = since_eject(&lun, &health);
            if finding.block == Block::Everything && since != SinceEject::Overwritten {
                return Err(ApiError::conflict(format!("{}; use `ctl lun reopen` first", finding.reason)));
            }
            let path = wanted.as_ref().map_or_else(|| lun.image().spec.path.clone(), |it| it.path.clone());
            let state = manager.state.clone().or_fallback(&path, manager.fallback_state.as_deref());
            let context = InsertContext { state, server: manager.server.clone(), since };
            media::find(&lun, &manager.parents, wanted, &context).map_err(ApiError::conflict)
        };
        let found = blocking(find).await??;
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| media::load(lun, parents, found);
        self.change(&named, MediumChange::Loaded, "medium changed", work).await?;
        self.health_of(&named)?.ejected.set_loaded();
        Ok(named.changed())
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| ApiError::failed(error.to_string()))
}

fn descriptor(lun: &PreparedLun) -> Option<Arc<File>> {
    lun.image().file.as_ref()?.descriptor().upgrade()
}

/// Whether the image's own checks find an overwrite, which the monitor may not have seen yet. Blocks.
fn is_damaged(lun: &PreparedLun) -> bool {
    let file = lun.image().file.clone();
    file.is_some_and(|file| file.try_check_header().is_err())
        || lun.disk.with_nbd(|it| it.check_files().is_err()) == Some(true)
}

fn since_eject(lun: &PreparedLun, health: &Arc<Health>) -> SinceEject {
    health.ejected.compare(descriptor(lun).as_deref(), || Writer::new(lun, health).version())
}
