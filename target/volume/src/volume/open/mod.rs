//! Opens a LUN in three steps.
//!
//! ```text
//! settings ─ inspect ─▶ Found ─ admit ─▶ Plan ─ commit ─▶ StartingLun ─ begin ─▶ PreparedLun
//!            reads, locks       pure            creates, records       syncs
//!               │                 │                 │
//!          PrepareError        Refusal         PrepareError, after a rollback
//! ```
//!
//! [`Opener::open_all`] opens the LUNs of a start, and those that a change adds to a running server. [`check`] stops
//! before `commit`. A served LUN that opens an image again passes the same two steps, through
//! [`admit_medium`].

mod batch;
pub mod check;
mod commit;
pub mod duplicates;
pub(super) mod inspect;
pub(super) mod interrupted;
pub(super) mod medium;
mod missing;
pub mod nbd;
#[cfg(feature = "cli")]
pub mod numbers;
pub mod probe;
#[cfg(feature = "cli")]
pub mod rbd;
pub mod recovery;
pub mod sector_size;
pub mod server_config;
pub(crate) mod start;

use std::path::Path;
use std::sync::Arc;

use self::commit::StartingLun;
use self::duplicates::Seen;
use self::inspect::Locks;
use self::recovery::recover;
use crate::backend::file::ParentFolders;
use crate::server::ServerHandle;
use crate::settings::lun::LunSettings;
use crate::settings::paths::real_name;
use crate::settings::spec::LunSpec;
use crate::store::StateLocation;
use crate::store::lun_folder::refuse_reserved_name;
use crate::volume::create::child::recover_parent;
use crate::volume::create::created::CreatedImage;
use crate::volume::error::{LunError, PrepareError, VolumeError};
use crate::volume::images;
use crate::volume::lun::PreparedLun;
use crate::volume::rules::refusal::Refusal;
use crate::volume::rules::{Plan, Purpose, admit};

/// Opens LUNs, and remembers what they use.
pub struct Opener<'a> {
    state: &'a StateLocation,
    parents: Arc<ParentFolders>,
    seen: Seen,
    /// Warnings for the operator.
    notes: Vec<String>,
    /// Whether a new image may take the name that another disk has left. Unlike an old configuration, a request
    /// that creates an image means a new disk.
    reuses_names: bool,
}

impl<'a> Opener<'a> {
    pub fn new(state: &'a StateLocation, parents: &Arc<ParentFolders>, seen: Seen) -> Self {
        Self { state, parents: parents.clone(), seen, notes: Vec::new(), reuses_names: false }
    }

    #[must_use]
    pub fn reusing_names(self, reuses_names: bool) -> Self {
        Self { reuses_names, ..self }
    }

    /// Runs all three steps. `place` names the LUN in error messages.
    fn open(&mut self, settings: &LunSettings, place: &str) -> Result<StartingLun, LunError> {
        let (plan, locks) = self.recover_and_plan(settings, place)?;
        Ok(self.commit(settings, place, plan, locks)?)
    }

    /// Like [`Self::open`], but a missing image is only checked, and gives `None`.
    fn open_existing(
        &mut self,
        settings: &LunSettings,
        place: &str,
    ) -> Result<Option<StartingLun>, LunError> {
        let (plan, locks) = self.recover_and_plan(settings, place)?;
        if locks.file.is_some() {
            return Ok(Some(self.commit(settings, place, plan, locks)?));
        }
        // Making the clone repeats this, and reports a failure.
        settings.golden().iter().for_each(|golden| drop(recover_parent(&golden.path)));
        self.check_new(settings, place, images::validate_new).map(|_| None)
    }

    fn recover_and_plan(&mut self, settings: &LunSettings, place: &str) -> Result<(Plan, Locks), LunError> {
        let was_moving = interrupted::recover(&settings.path, self.state)?;
        if recover(&settings.path, &self.parents)? || was_moving {
            // Directory scans for earlier LUNs may list files that recovery has removed or renamed.
            self.seen.dependents = Default::default();
        }
        self.plan(settings, place)
    }

    /// Runs the first two steps, which change nothing.
    fn plan(&mut self, settings: &LunSettings, place: &str) -> Result<(Plan, Locks), LunError> {
        refuse_reserved_name(&real_name(&settings.path)).map_err(PrepareError::Name)?;
        let shares_image = self.seen.image(place, settings)?;
        let (found, locks) = inspect::lun(settings, self.state, &self.seen, self.reuses_names)?;
        let plan = admit(Purpose::of(settings), found).map_err(|it| Refusal::new(self.state, it))?;
        Ok((Plan { shares_image, ..plan }, locks))
    }
}

/// Where to look for the reservations that an image has as a LUN of its own.
#[derive(Clone)]
pub struct Context {
    pub state: StateLocation,
    /// Has the registrations that were made without APTPL. `None` before the server starts.
    pub server: Option<ServerHandle>,
}

/// Applies the rules to the image that the served `lun` is about to open as `spec`. The result is final only
/// once the image is [locked](crate::volume::images::lock). Blocks.
pub fn admit_medium(lun: &PreparedLun, spec: &LunSpec, context: &Context) -> Result<(), VolumeError> {
    if spec.read_only {
        return Ok(());
    }
    let folder = lun.folder.current_path();
    let purpose = Purpose::Medium { naa: lun.folder.identity().naa, name: &lun.path, folder: &folder };
    let found = inspect::medium(&spec.path, context).map_err(LunError::from)?;
    admit(purpose, found).map_err(|it| LunError::from(Refusal::new(&context.state, it)))?;
    Ok(())
}

/// Applies the rules to a served LUN that is about to be removed and added with `settings`. Blocks.
#[cfg(feature = "cli")]
pub fn admit_again(settings: &LunSettings, state: &StateLocation) -> Result<(), LunError> {
    if crate::settings::paths::is_remote(&settings.path) {
        return Ok(());
    }
    let found = inspect::disk(&settings.path, state, images::access_of(&settings.image()))?;
    admit(Purpose::of(settings), found).map_err(|it| Refusal::new(state, it))?;
    Ok(())
}

/// A LUN that is open and about to be served.
#[derive(Debug)]
pub enum PendingLun {
    /// A newly opened LUN. `CreatedImage` is present if its image was just created.
    New(Arc<PreparedLun>, Option<CreatedImage>),
    /// Already served by another target.
    Shared(Arc<PreparedLun>),
}

impl PendingLun {
    /// Opens one image that has no other LUN beside it.
    #[cfg(test)]
    pub(crate) fn alone(settings: &LunSettings, parents: &Arc<ParentFolders>) -> Result<Self, LunError> {
        let mut opener = Opener::new(&StateLocation::BesideImage, parents, Seen::default());
        let mut opened = opener.open_all(&[("LUN 0".into(), settings)], &mut |_, error| Err(error))?;
        Ok(opened.remove(0).1)
    }

    #[must_use]
    pub const fn lun(&self) -> &Arc<PreparedLun> {
        match self {
            Self::New(lun, _) | Self::Shared(lun) => lun,
        }
    }

    /// Undoes the open: closes the LUN, and removes the image if it was created for it.
    pub fn give_up(self) {
        if let Self::New(lun, made) = self {
            log_close(&lun.path, lun.close());
            // Others may still refer to the LUN, and removing its state needs the lock.
            lun.folder.release_lock();
            drop(lun);
            made.iter().for_each(CreatedImage::remove);
        }
    }
}

fn log_close(path: &Path, result: Result<(), impl std::fmt::Display>) {
    if let Err(error) = result {
        tracing::error!(image = %path.display(), %error, "cannot close the image");
    }
}

#[cfg(test)]
mod tests;
