//! Keeps the temporary changes through a reload, in which the file has gone from `base` to `loaded`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use crate::image::Disk as _;
use crate::manager::inventory::Inventory;
use crate::manager::locks::{Lock, Scope};
use crate::manager::refusal::ApiError;
use crate::refusal::{Code, Remedy};
use crate::settings::lun::{Effect, LunSettings};
use crate::settings::model::{LunSource, ServeSpec};
use crate::settings::part::{Part, by_name, merge};
use crate::settings::paths::{absolute, real_name};
use crate::settings::spec::LunAddress;
use crate::tasks;
use crate::volume::lun::PreparedLun;

/// Turns `running` into the configuration that the reload wants.
pub(super) fn merge_into(running: &mut ServeSpec, base: &ServeSpec, loaded: &ServeSpec) {
    let before = running.clone();
    remove_unsaved_grants(running, base, loaded);
    merge(base, loaded, running);
    keep_exports(running, &before, base, loaded);
    // The settings that belong to no target cannot be temporary, apart from the access rules of discovery.
    let discovery = running.discovery_access();
    *running = ServeSpec { targets: std::mem::take(&mut running.targets), ..loaded.clone() };
    running.set_access(None, discovery);
}

fn path_of(spec: &ServeSpec, lun: &LunAddress) -> Option<PathBuf> {
    spec.image(lun).map(|image| absolute(&image.path))
}

/// The unsaved grants of a disk go when it leaves its number.
fn remove_unsaved_grants(running: &mut ServeSpec, base: &ServeSpec, loaded: &ServeSpec) {
    let mut gone: BTreeMap<_, Vec<u16>> = BTreeMap::new();
    for part in Part::between(base, loaded) {
        if let Part::Lun(lun) = part
            && running.lun(&lun).is_some()
            && path_of(running, &lun) != path_of(loaded, &lun)
        {
            gone.entry(lun.target).or_default().push(lun.number);
        }
    }
    for (name, numbers) in gone {
        if let (Some(target), Some(saved)) = (running.target_mut(&name), base.target(&name))
            && target.access != saved.access
        {
            target.access.remove_unsaved_grants(
                &saved.access,
                &numbers,
                &Vec::from_iter(target.luns.keys().copied()),
            );
        }
    }
}

/// A temporary `same_as` LUN keeps the disk that it had `before`, even if the file takes that from the LUN it names.
fn keep_exports(merged: &mut ServeSpec, before: &ServeSpec, base: &ServeSpec, loaded: &ServeSpec) {
    let mut holders = BTreeMap::new();
    let mut exports = Vec::new();
    for (name, target) in by_name(merged) {
        for (&number, source) in &target.luns {
            let lun = LunAddress { target: name.clone(), number };
            match source {
                LunSource::Image(image) => drop(holders.insert(absolute(&image.path), lun)),
                LunSource::SameAs(_)
                    if base.lun(&lun) != Some(source) && loaded.lun(&lun) != Some(source) =>
                {
                    exports.push(lun)
                }
                LunSource::SameAs(_) => {}
            }
        }
    }
    for lun in exports {
        let Some(image) = before.image(&lun).filter(|_| path_of(merged, &lun) != path_of(before, &lun))
        else {
            continue;
        };
        let holder = holders.entry(absolute(&image.path)).or_insert_with(|| lun.clone());
        let source =
            if *holder == lun { LunSource::Image(image.clone()) } else { LunSource::SameAs(holder.clone()) };
        merged.put_lun(&lun, Some(source));
    }
}

/// The temporary LUNs that the file now has too, each with the entry that says in the file's words what it serves.
///
/// # Errors
/// Fails if the file has something else in the place of a temporary LUN or target.
pub(super) async fn adopted_luns(
    inventory: &Inventory,
    lock: &Lock<'_>,
    running: &ServeSpec,
    base: &ServeSpec,
    loaded: &ServeSpec,
) -> Result<Vec<(LunAddress, LunSource)>, ApiError> {
    let mut adopted = Vec::new();
    let mut errors = other_origins(running, base, loaded);
    for part in Part::between(base, loaded) {
        // What looks temporary may be a removal that is under way.
        if matches!(part, Part::Target(_) | Part::Lun(_)) {
            lock.extend(vec![Scope::of(&part)])?;
        }
        match part {
            Part::Target(name) if base.target(&name).is_none() => {
                if running.target(&name).is_some_and(|own| Some(own) != loaded.target(&name)) {
                    errors.push(
                        ApiError::conflict(
                            Code::Temporary,
                            format!("target {name} was added by `ctl` already"),
                        )
                        .or(Remedy::control(
                            "remove it first",
                            &["target", "remove", "--temporary", name.as_str()],
                        )),
                    );
                }
            }
            Part::Lun(lun) if base.lun(&lun).is_none() && running.lun(&lun) != loaded.lun(&lun) => {
                let (Ok(named), Some(own), Some(wanted)) =
                    (inventory.at(&lun), running.image(&lun), loaded.image(&lun))
                else {
                    continue;
                };
                let settings = wanted.clone();
                if !tasks::spawn_blocking(move || matches_settings(&named.lun, &settings)).await? {
                    let cause = format!(
                        "{lun} was added by `ctl` with a different image or options than in the configuration"
                    );
                    let remove = Remedy::control(
                        "remove it first",
                        &["lun", "remove", "--temporary", &lun.to_string()],
                    );
                    errors.push(ApiError::conflict(Code::Temporary, cause).or(remove));
                } else if let (Some(LunSource::Image(_)), Some(LunSource::Image(_))) =
                    (running.lun(&lun), loaded.lun(&lun))
                {
                    let is_applied = |effect| matches!(effect, Effect::Online | Effect::Update);
                    adopted.push((
                        lun,
                        LunSource::Image(wanted.with_options(own, |option| is_applied(option.effect))),
                    ));
                }
            }
            _ => {}
        }
    }
    ApiError::refuse_all(errors)?;
    Ok(adopted)
}

/// An error for each new `same_as` LUN of the file whose origin has temporarily lost the image that the file gives it.
fn other_origins(running: &ServeSpec, base: &ServeSpec, loaded: &ServeSpec) -> Vec<ApiError> {
    let mut errors = Vec::new();
    for (name, target) in by_name(loaded) {
        for (&number, source) in &target.luns {
            let LunSource::SameAs(origin) = source else { continue };
            let lun = LunAddress { target: name.clone(), number };
            let path = path_of(loaded, origin);
            if base.lun(&lun) != Some(source)
                && path_of(base, origin) == path
                && path_of(running, origin) != path
            {
                let cause =
                    format!("{lun} is `same_as` {origin}, which temporarily has a different image or none");
                errors.push(ApiError::conflict(Code::Temporary, cause).advise("undo that change"));
            }
        }
    }
    errors
}

/// Whether the running `lun` has the image and options that `wanted` specifies, so that restarting with `wanted`
/// would not change it. Blocks.
fn matches_settings(lun: &PreparedLun, wanted: &LunSettings) -> bool {
    let now = lun.image().spec.clone();
    let path = real_name(&wanted.path);
    let block = lun.disk.geometry().logical_block;
    now.path == wanted.medium.as_deref().map_or_else(|| path.clone(), real_name)
        && *lun.path == path
        && lun.properties_by(wanted) == lun.properties()
        && wanted.format.is_none_or(|format| format.name() == lun.format.name())
        && (wanted.driver.is_none() || lun.format.builtin().is_none())
        && wanted.block_size.is_none_or(|wanted| wanted == block)
        && wanted.read_only == now.read_only
        && wanted.read_only == lun.read_only.load(Ordering::Relaxed)
}
