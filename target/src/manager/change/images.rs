//! Checks the images of a change without creating or changing any.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::Change;
use super::open::served_child;
use super::update::changes_access;
use crate::backend::file::ParentFolders;
use crate::manager::leaving::Leaving;
use crate::manager::locks::Scope;
use crate::manager::refusal::ApiError;
use crate::refusal::{Code, Explain as _, Refusal};
use crate::server::ServerHandle;
use crate::settings::ceph::CephSpec;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{is_rbd, is_remote, real_name};
use crate::settings::plan::Plan;
use crate::settings::spec::LunAddress;
use crate::store::StateLocation;
use crate::tasks;
use crate::volume::change::online;
use crate::volume::change::writable::may_write;
use crate::volume::error::PrepareError;
use crate::volume::lun::{FailedLun, FailedLuns, PreparedLun};
use crate::volume::open::check::check_images;
use crate::volume::open::duplicates::Seen;
use crate::volume::open::{Context, Opener, admit_again, rbd};

/// Time allowed for looking at the images of a change: there may be many, and a disk may hang.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `look` on another thread, and gives up if its storage hangs.
pub(super) async fn within_timeout<T: Send + 'static>(
    look: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::time::timeout(CHECK_TIMEOUT, tasks::spawn_blocking(look)).await {
        Ok(found) => Ok(found?),
        Err(_) => Err(ApiError::conflict(
            Code::NoResponse,
            "the storage of a new or changed image does not respond",
        )),
    }
}

/// The images that `plan` opens.
pub(super) async fn scopes_of(plan: &Plan) -> Result<Vec<Scope>, ApiError> {
    let paths: Vec<_> = plan.added_images().map(|(_, image)| image.path.clone()).collect();
    if paths.is_empty() {
        return Ok(Vec::new());
    }
    within_timeout(move || paths.iter().map(|path| Scope::image(path)).collect()).await
}

/// How a LUN that the change removes uses an image that is to be served. The image is opened once it is released.
pub(super) enum Use {
    /// The image is the LUN's loaded medium.
    Medium(Arc<PreparedLun>),
    /// The LUN was created with this image and still uses its state directory, but has another medium loaded.
    State,
}

/// A served LUN that has an image, as its medium or as its own.
struct User {
    address: LunAddress,
    lun: Arc<PreparedLun>,
}

/// What is to be checked on another thread.
struct Survey {
    /// The images that no served LUN has open. `optional` says whether one may fail.
    new: Vec<(LunAddress, LunSettings)>,
    /// Whether to try the `new` images. Otherwise opening them makes the same checks.
    tries_new: bool,
    /// Served images that are closed, and opened with other settings.
    reopened: Vec<(LunAddress, Use, LunSettings)>,
    /// Served images that become read-only or writable in place.
    switched: Vec<(LunAddress, Arc<PreparedLun>, LunSettings)>,
    /// The LUNs whose images stay open or are opened again.
    served: Vec<(String, Arc<PreparedLun>)>,
    reuses_names: bool,
    state: StateLocation,
    fallback_state: Option<PathBuf>,
    parents: Arc<ParentFolders>,
    ceph: CephSpec,
    leaving: Leaving,
    server: ServerHandle,
}

impl Change<'_> {
    /// Fails with every image that could not be served. An optional one is left out of the plan instead. See
    /// [`Survey::tries_new`].
    pub(super) async fn check_images(&mut self, tries_new: bool) -> Result<(), ApiError> {
        let manager = self.manager;
        let mut updated = Vec::new();
        for (lun, image) in self.plan.updated_images() {
            if self.old.image(lun).is_some_and(|old| old.needs_update(image)) {
                updated.push((manager.inventory.at(lun)?, image));
            }
        }
        if updated.is_empty() && self.plan.added_images().next().is_none() {
            return Ok(());
        }

        let mut errors = Vec::new();
        let mut survey = Survey {
            new: Vec::new(),
            tries_new,
            reopened: Vec::new(),
            switched: Vec::new(),
            served: manager.inventory.served_where(|lun| self.plan.keeps(lun)),
            reuses_names: self.reuses_names(),
            state: manager.state.clone(),
            fallback_state: manager.fallback_state.clone(),
            parents: manager.parents.clone(),
            ceph: self.old.ceph.clone(),
            leaving: manager.leaving.clone(),
            server: manager.server.clone(),
        };
        let mut unchanged = survey.served.clone();
        unchanged.retain(|(_, lun)| !updated.iter().any(|(named, _)| Arc::ptr_eq(&named.lun, lun)));
        let mut seen = Seen::of(unchanged);
        let mut staying = Vec::new();
        for (named, image) in updated {
            errors.extend(
                seen.properties(&named.name(), &named.lun.properties_by(image)).err().map(ApiError::from),
            );
            staying.push((named.name(), named.lun.clone()));
            if changes_access(&named.lun, image) {
                survey.switched.push((named.address(), named.lun, image.clone()));
            }
        }
        let mut uses = self.uses_of_new_images(&mut errors).await?;
        for (lun, image) in self.plan.added_images() {
            let Some(found) = uses.remove(lun) else { continue };
            if let Some(Use::Medium(user)) = &found {
                errors.extend(
                    seen.properties(&lun.to_string(), &user.properties_by(image)).err().map(ApiError::from),
                );
                staying.push((lun.to_string(), user.clone()));
                survey.served.push((lun.to_string(), user.clone()));
            } else {
                survey.new.push((
                    lun.clone(),
                    LunSettings { optional: self.may_fail(lun, image), ..image.clone() },
                ));
            }
            survey.reopened.extend(found.map(|found| (lun.clone(), found, image.clone())));
        }

        let (more, broken) = within_timeout(move || survey.run(seen.stored(&staying))).await?;
        errors.extend(more);
        ApiError::refuse_all(errors)?;
        self.leave_out(broken);
        Ok(())
    }

    /// For each new image, the LUN that has it now and is removed. An image of a LUN that stays goes to `errors`.
    pub(super) async fn uses_of_new_images(
        &self,
        errors: &mut Vec<ApiError>,
    ) -> Result<BTreeMap<LunAddress, Option<Use>>, ApiError> {
        let paths: Vec<_> = self.plan.added_images().map(|(_, image)| image.path.clone()).collect();
        let paths = within_timeout(move || Vec::from_iter(paths.iter().map(|path| real_name(path)))).await?;
        let mut users: HashMap<&Path, Vec<User>> =
            paths.iter().map(|path| (path.as_path(), Vec::new())).collect();
        for (address, lun) in self.manager.inventory.luns() {
            let loaded = lun.image().spec.path.clone();
            // An RBD image may have been renamed, and another may have its former name.
            let own = Some(&*lun.path).filter(|own| **own != loaded && !is_rbd(own));
            for path in own.into_iter().chain([&loaded]) {
                if let Some(found) = users.get_mut(path.as_path()) {
                    found.push(User { address: address.clone(), lun: lun.clone() });
                }
            }
        }
        let mut uses = BTreeMap::new();
        for ((lun, image), path) in self.plan.added_images().zip(&paths) {
            match self.use_of(lun, image, path, &users[path.as_path()]) {
                Ok(found) => drop(uses.insert(lun.clone(), found)),
                Err(error) => errors.push(error),
            }
        }
        Ok(uses)
    }

    fn use_of(
        &self,
        to: &LunAddress,
        wanted: &LunSettings,
        path: &Path,
        users: &[User],
    ) -> Result<Option<Use>, ApiError> {
        let mut found = None;
        for User { address, lun } in users {
            let stays = self.plan.keeps(address);
            let image = lun.image().clone();
            let is_loaded = image.spec.path == path;
            let is_closed = is_loaded && image.file.is_none() && !is_remote(&lun.path);
            if stays && wanted.may_share_image() && lun.may_share_image() || is_closed && address != to {
                continue;
            }
            if stays {
                return Err(self.same_image(path, address, to));
            }
            found = Some(if is_loaded { Use::Medium(lun.clone()) } else { Use::State });
        }
        Ok(found)
    }

    fn same_image(&self, path: &Path, first: &LunAddress, second: &LunAddress) -> ApiError {
        if is_rbd(path) {
            let cause = format!("{} is given twice, as {first} and as {second}", path.display());
            return ApiError::conflict(Code::SameImage, cause).and("an RBD image can back only one LUN");
        }
        let path = path.to_owned();
        if self.is_reload() {
            PrepareError::SameImage { path, first: first.to_string(), second: second.to_string() }.into()
        } else {
            PrepareError::ServedImage { path, lun: first.to_string() }.into()
        }
    }

    /// Whether `lun` may be added as failed. A working LUN is never replaced by an image that fails to open.
    pub(super) fn may_fail(&self, lun: &LunAddress, image: &LunSettings) -> bool {
        self.is_reload() && image.optional && self.manager.inventory.at(lun).is_err()
    }

    /// Takes the `failed` LUNs out of the plan, together with the LUNs that are `same_as` them.
    pub(super) fn leave_out(&mut self, failed: FailedLuns) {
        for (lun, failed) in failed {
            for (left_out, _) in self.plan.leave_out(&lun) {
                self.broken.insert(left_out, failed.clone());
            }
        }
    }
}

impl Survey {
    fn context(&self, path: &Path) -> Context {
        let state = self.state.clone().or_fallback(path, self.fallback_state.as_deref());
        Context { state, server: Some(self.server.clone()) }
    }

    /// Returns the errors, and the optional LUNs that could not be served. `seen` has the identifiers in use. Blocks.
    fn run(self, seen: Seen) -> (Vec<ApiError>, FailedLuns) {
        let mut errors = Vec::new();
        for (address, found, image) in &self.reopened {
            let context = self.context(&image.path);
            if let Use::Medium(lun) = found {
                let checked = online::may_reopen(lun, &self.parents, &image.image());
                errors.extend(checked.err().map(|error| ApiError::from(error).for_lun(&address.to_string())));
                errors.extend(self.may_write(lun, image, &context).err());
            }
            errors.extend(admit_again(image, &context.state).err().map(ApiError::from));
        }
        for (address, lun, image) in &self.switched {
            let context = self.context(&lun.path);
            let checked = online::may_set_read_only(lun, &context, &self.parents, image.read_only);
            let checked = checked.map_err(ApiError::from).and_then(|_| self.may_write(lun, image, &context));
            errors.extend(checked.err().map(|error| error.for_lun(&address.to_string())));
        }

        let mut new = Vec::new();
        for (address, image) in &self.new {
            match self.leaving.refuse(&image.path) {
                Ok(()) => new.push((address, image)),
                Err(error) => errors.push(error),
            }
        }
        let mut broken = FailedLuns::new();
        if self.tries_new {
            for (image, refusal) in self.try_images(&new, seen) {
                match new.iter().find(|(_, own)| image.optional && std::ptr::eq(*own, image)) {
                    Some((address, _)) => {
                        drop(broken.insert((*address).clone(), FailedLun::new(image, refusal)))
                    }
                    None => errors.push(refusal.into()),
                }
            }
        }
        (errors, broken)
    }

    fn may_write(
        &self,
        lun: &Arc<PreparedLun>,
        image: &LunSettings,
        context: &Context,
    ) -> Result<(), ApiError> {
        Ok(may_write(lun, image, (&context.state, &self.parents), &self.served)?)
    }

    /// A dry run of opening `new`. Returns each image that fails.
    fn try_images<'a>(
        &self,
        new: &[(&LunAddress, &'a LunSettings)],
        seen: Seen,
    ) -> Vec<(&'a LunSettings, Refusal)> {
        let Some(&(_, first)) = new.first() else { return Vec::new() };
        let mut failures = Vec::new();
        let required = new.iter().map(|(_, image)| *image).filter(|image| !image.optional);
        if let Some(first) = required.clone().next() {
            failures.extend(rbd::probe(required, &self.ceph).iter().map(|error| (first, error.explain())));
        }
        for &(_, image) in new.iter().filter(|(_, image)| image.optional) {
            failures.extend(
                rbd::probe(std::iter::once(image), &self.ceph).pop().map(|error| (image, error.explain())),
            );
        }
        let state = self.context(&first.path).state;
        let opener = Opener::new(&state, &self.parents, seen).reusing_names(self.reuses_names);
        let checked = check_images(new.iter().map(|(address, image)| (address.to_string(), *image)), opener);
        for (image, error) in checked {
            let refusal = served_child(&error, &self.served, &self.parents)
                .map_or_else(|| error.explain(), |it| it.refusal);
            failures.push((image, refusal));
        }
        failures
    }
}
