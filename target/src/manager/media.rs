//! Ejects and inserts removable media.

use std::sync::Arc;

use super::changes::Scope;
use super::model;
use super::monitor::{Writer, is_local};
use super::refusal::ApiError;
use super::requests::medium_spec;
use super::state::Manager;
use crate::backend::file::ParentFolders;
use crate::device::MediumChange;
use crate::image::{FileState, Format};
use crate::lun::ejected::SinceEject;
use crate::lun::health::{Block, Health};
use crate::server::ChangeError;
use crate::volume::lun::{LunImage, PreparedLun};
use crate::volume::media::{self, InsertContext};

impl Manager {
    /// Ejects the medium of a LUN.
    pub(crate) async fn eject_medium(
        self: Arc<Self>,
        request: model::ForceLun,
    ) -> Result<model::LunChanged, ApiError> {
        let (named, _under_way) = self.begin(&request.lun)?;
        let health = self.health_of(&named)?;
        let (was_loaded, checked) = (self.server.has_medium(&named.target, named.number), health.clone());
        let since = blocking(move || checked.ejected.compare()).await?;
        let (lun, requests) = (named.lun.clone(), health.write_version());
        match self.server.eject(&named.target, named.number, request.force).await {
            // The image may be closed, but has had no write since its last flush.
            Err(ChangeError::Work { .. }) if health.ejected.is_stale() => return Ok(named.changed()),
            ejected => ejected?,
        }
        // The flush may have missed a write that ran meanwhile.
        if let Some(version) = Writer::new(&lun, &health).version()
            && requests.is_some_and(|before| health.write_version() == Some(before))
        {
            let so_far = if was_loaded { SinceEject::Unchanged } else { since };
            blocking(move || track(&lun, &health, version, so_far)).await?;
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
            let since = health.ejected.compare();
            if finding.block == Block::Everything && since != SinceEject::Overwritten {
                return Err(ApiError::conflict(format!("{}; use `ctl lun reopen` first", finding.reason)));
            }
            let path = wanted.as_ref().map_or_else(|| lun.image().spec.path.clone(), |it| it.path.clone());
            let state = manager.state.clone().or_fallback(&path, manager.fallback_state.as_deref());
            let context = InsertContext { state, server: manager.server.clone(), since };
            media::find(&lun, &manager.parents, wanted, &context).map_err(ApiError::conflict)
        };
        let found = blocking(find).await??;
        let health = self.health_of(&named)?;
        let work = move |lun: &PreparedLun, parents: &Arc<ParentFolders>| {
            if health.ejected.is_stale() && lun.image().file.is_none() {
                // Otherwise the monitor could detach the new disk in place of the discarded one.
                health.reset();
            }
            media::load(lun, parents, found)
        };
        self.change(&named, MediumChange::Loaded, "medium changed", work).await?;
        self.health_of(&named)?.ejected.set_loaded();
        Ok(named.changed())
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work).await.map_err(|error| ApiError::failed(error.to_string()))
}

/// Records the state of the flushed files. `version` is the present [`Writer::version`], and `so_far` is the
/// result of the comparisons until a file changes. Blocks.
fn track(lun: &PreparedLun, health: &Arc<Health>, version: u64, so_far: SinceEject) -> Option<()> {
    let LunImage { spec, format, file } = lun.image().clone();
    let mut is_strict = !spec.read_only && format != Format::Raw;
    let mut files = Vec::new();
    for file in [file?].into_iter().chain(lun.extents()) {
        let open = file.descriptor().upgrade()?;
        is_strict &= is_local(&open);
        files.push((file.descriptor(), FileState::of(&open).ok()?));
    }
    let (owner, disk) = (Arc::downgrade(health), Arc::downgrade(&lun.disk));
    let compare = move || {
        let mut since = so_far;
        for (file, before) in &files {
            if FileState::of(&*file.upgrade()?).ok()? != *before {
                since = SinceEject::Overwritten;
            }
        }
        // Read the counter last, so that it covers every write that has changed a file.
        (Writer { health: owner.upgrade()?, disk: disk.clone() }.version()? == version).then_some(since)
    };
    health.ejected.track(Arc::new(move || compare().unwrap_or(SinceEject::Unknown)), is_strict);
    Some(())
}

/// Whether the image's own checks find an overwrite, which the monitor may not have seen yet. Blocks.
fn is_damaged(lun: &PreparedLun) -> bool {
    let file = lun.image().file.clone();
    file.is_some_and(|file| file.try_check_header().is_err())
        || lun.disk.with_nbd(|it| it.check_files().is_err()) == Some(true)
}
