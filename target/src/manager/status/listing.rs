//! `ctl lun list` and `ctl target list`: the files behind each LUN, and the space that they use.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::image::{BlockFile as _, Disk as _};
use crate::lun::health::State;
use crate::manager::inventory::Named;
use crate::manager::locks::Job;
use crate::manager::model::Nothing;
use crate::manager::refusal::{ApiError, Reason};
use crate::manager::state::Manager;
use crate::manager::status::actions::{clone_refusal, only_copy, size_max};
use crate::settings::part::by_name;
use crate::store::snapshots::{Catalog, file_of, name_of};
use crate::tasks;
use crate::volume::change::names::{check_unmodified, stale_name};
use crate::volume::host::disk_usage;
use crate::volume::lun::PreparedLun;

/// How long a listing waits for a file system.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Which LUNs to list.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunsQuery {
    /// List only this target's LUNs.
    pub(crate) target: Option<String>,
}

/// LUNs and their golden images.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunList {
    /// The LUNs, sorted by target and number.
    pub(crate) luns: Vec<ListedLun>,
    /// The images from which the listed LUNs were cloned.
    pub(crate) golden_images: Vec<GoldenImage>,
}

/// A LUN and its files.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ListedLun {
    /// The target.
    pub(crate) target: String,
    /// LUN number.
    pub(crate) number: u16,
    /// The image.
    pub(crate) path: PathBuf,
    /// `ok`, `low_space`, `stalled` or `failed`.
    pub(crate) state: String,
    /// Whether the LUN rejects writes.
    pub(crate) read_only: bool,
    /// Size in bytes; null if the LUN could not be opened.
    pub(crate) size: Option<u64>,
    /// The LUN's `physical_block` option, if set.
    pub(crate) physical_block: Option<u32>,
    /// Host disk space used by the image, in bytes; null for a block device, an RBD image, or unresponsive
    /// storage.
    pub(crate) disk_usage: Option<u64>,
    /// Host disk space used by the LUN's snapshots, in bytes; null in the same cases as `disk_usage`.
    pub(crate) snapshot_usage: Option<u64>,
    /// For read-only LUNs: the path of an image, backing file or extent file that was moved, deleted or
    /// replaced while open, or of the image if one of them was overwritten.
    pub(crate) stale_name: Option<PathBuf>,
    /// The image from which the LUN was cloned.
    pub(crate) golden: Option<PathBuf>,
    /// Progress of a running `ctl lun convert` or `detach`, from 0 to 1.
    pub(crate) progress: Option<f64>,
    /// The largest size that the image's format allows, in bytes; null if no limit is known.
    pub(crate) size_max: Option<u64>,
    /// Why cloning the LUN would be refused; null if nothing is known against it.
    pub(crate) clone_refusal: Option<String>,
    /// Why the LUN is not served or, with the code `only-copy`, why its data must be rescued; otherwise null.
    pub(crate) trouble: Option<Reason>,
}

/// An image from which served LUNs were cloned.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct GoldenImage {
    /// The file.
    pub(crate) path: PathBuf,
    /// The LUNs cloned from this image, as `TARGET/NUMBER`.
    pub(crate) clones: Vec<String>,
}

/// The targets.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetList {
    /// The targets, sorted by name.
    pub(crate) targets: Vec<ListedTarget>,
}

/// A target, with the totals of its LUNs.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ListedTarget {
    /// iSCSI name.
    pub(crate) name: String,
    /// Human-readable alias.
    pub(crate) alias: Option<String>,
    /// Number of sessions.
    pub(crate) sessions: usize,
    /// Number of LUNs.
    pub(crate) luns: usize,
    /// Total size of the LUNs in bytes.
    pub(crate) size: u64,
    /// Host disk space used by the LUNs' images and snapshots, in bytes. Files with unknown usage are not
    /// counted.
    pub(crate) disk_usage: u64,
}

/// Returns the disk usage of `image` and the total disk usage of its snapshots. The snapshots are the files
/// in the snapshot catalog plus those in `parents`.
fn usage(image: &Path, parents: Vec<PathBuf>) -> (Option<u64>, Option<u64>) {
    let listed = Catalog::load(image).ok().flatten().unwrap_or_default().snapshots;
    let files: BTreeSet<_> = listed.iter().map(|entry| file_of(image, &entry.name)).chain(parents).collect();
    (disk_usage(image).ok(), Some(files.iter().flat_map(|file| disk_usage(file)).sum()))
}

impl Manager {
    pub(crate) async fn list_luns(&self, request: LunsQuery) -> Result<LunList, ApiError> {
        let only = request.target.as_deref().map(|target| self.inventory.target(Some(target))).transpose()?;
        let (mut luns, mut devices) = (BTreeMap::new(), HashMap::<_, Vec<_>>::new());
        let running = self.configuration.running();
        let settings = by_name(&running);
        for (at, lun, health) in self.inventory.with_health() {
            if only.as_ref().is_some_and(|target| *target != at.target) {
                continue;
            }
            let path = lun.image().spec.path.clone();
            let (files, state) = (lun.files(&self.parents), health.report().state);
            let parents = files.iter().skip(1).map(|file| file.path().to_owned());
            let (own, others): (Vec<_>, Vec<_>) = parents.partition(|file| name_of(&path, file).is_some());
            // Skip stalled files: each listing would leave another thread blocked on them.
            let file = files.first().filter(|file| !file.is_device() && state != State::Stalled);
            if let Some(key) = file.and_then(|file| file.key().ok()) {
                // Keep a reference to the LUN only if it is read-only. A writable LUN's files must not be
                // held open, since a snapshot may be replacing them.
                let reader =
                    lun.disk.geometry().read_only.then(|| (lun.clone(), health.finding().overwritten));
                devices.entry(key.device).or_default().push((at.clone(), reader, path.clone(), own));
            }
            let geometry = lun.disk.geometry();
            let is_protected = settings
                .get(&at.target)
                .is_some_and(|target| target.access.read_only_luns.contains(&at.number));
            let named = Named { target: at.target.clone(), number: at.number, lun: lun.clone() };
            let finding = health.finding();
            let format = lun.image().format;
            let listed = ListedLun {
                target: at.target.to_string(),
                number: at.number,
                path,
                state: state.name().into(),
                read_only: geometry.read_only || is_protected,
                size: Some(geometry.size),
                physical_block: lun.disk.chosen_physical_block(),
                golden: others.into_iter().next(),
                progress: self.locks.progress(&Job::Copy(lun.naa)).map(|progress| progress.fraction()),
                size_max: format.builtin().and_then(size_max),
                clone_refusal: clone_refusal(&named, &finding),
                trouble: only_copy(&named, &finding).map(|refusal| refusal.for_lun(&named.name()).into()),
                ..ListedLun::default()
            };
            luns.insert(at, listed);
        }
        let measure = |images: Vec<_>| {
            let parents = self.parents.clone();
            let one = move |(at, lun, path, own): (_, Option<_>, PathBuf, _)| {
                let stale = |(lun, is_overwritten): (Arc<PreparedLun>, bool)| {
                    let is_modified = is_overwritten || check_unmodified(&lun, &parents).is_err();
                    stale_name(&lun, &parents).or_else(|| is_modified.then(|| path.clone()))
                };
                (at, usage(&path, own), lun.and_then(stale))
            };
            let all = move || images.into_iter().map(one).collect::<Vec<_>>();
            tokio::time::timeout(TIMEOUT, tasks::spawn_blocking(all))
        };
        let measured = join_all(devices.into_values().map(measure)).await;
        for (at, used, stale) in measured.into_iter().flatten().flatten().flatten() {
            luns.entry(at)
                .and_modify(|lun| ((lun.disk_usage, lun.snapshot_usage), lun.stale_name) = (used, stale));
        }
        for (at, failed) in self.inventory.failed_luns() {
            let listed = ListedLun {
                target: at.target.to_string(),
                number: at.number,
                path: failed.path,
                state: State::Failed.name().into(),
                read_only: failed.read_only,
                trouble: Some(failed.refusal.for_lun(&at.to_string()).into()),
                ..ListedLun::default()
            };
            luns.extend(only.as_ref().is_none_or(|target| *target == at.target).then_some((at, listed)));
        }
        let mut goldens: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (at, golden) in luns.iter().filter_map(|(at, lun)| Some((at, lun.golden.clone()?))) {
            goldens.entry(golden).or_default().push(at.to_string());
        }
        let golden_images = goldens.into_iter().map(|(path, clones)| GoldenImage { path, clones }).collect();
        Ok(LunList { luns: luns.into_values().collect(), golden_images })
    }

    pub(crate) async fn list_targets(&self, _: Nothing) -> Result<TargetList, ApiError> {
        let all = self.list_luns(LunsQuery { target: None }).await?.luns;
        let targets = self.server.targets().into_iter().map(|target| {
            let luns = || all.iter().filter(|lun| lun.target == target.name.as_str());
            ListedTarget {
                name: target.name.to_string(),
                sessions: target.sessions,
                luns: luns().count(),
                size: luns().filter_map(|lun| lun.size).fold(0, u64::saturating_add),
                disk_usage: luns().flat_map(|lun| [lun.disk_usage, lun.snapshot_usage]).flatten().sum(),
                alias: target.alias,
            }
        });
        Ok(TargetList { targets: targets.collect() })
    }
}
