//! The server's part of a backup: it captures LUNs of all targets at one instant, and sends their content.
//!
//! The LUNs are locked against other changes only until that instant. A LUN that has failed or hangs is left out,
//! and the client reports it after it has stored the others.

mod describe;
mod rbd;
pub(crate) mod session;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;

use self::describe::{Candidate, Selection};
use super::inventory::Named;
use super::locks::Lock;
use super::model::Nothing;
use super::refusal::ApiError;
use super::state::Manager;
use crate::backend::changed_blocks::Checkpoint;
use crate::backend::file::{HostEnvironment, bounded};
use crate::image::Environment as _;
use crate::lun::capture::{Capture, FrozenDisk, ScratchOptions};
use crate::refusal::Code;
use crate::server::{HoldError, LunToCapture};
use crate::settings::model::ServeSpec;
use crate::settings::spec::LunAddress;
use crate::store::snapshots::{Catalog, is_backup};
use crate::volume::backup::config;
use crate::volume::backup::directory::random_tag;
use crate::volume::backup::golden::{self, Goldens};
use crate::volume::backup::model::{CaptureRequest, Captured, CapturedLun};
use crate::volume::backup::rebuild::Layout;
use crate::volume::lun::PreparedLun;
use crate::volume::parallel::parallel_map;

/// How long a backup waits for other changes to its LUNs, such as a snapshot.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// What the server keeps for one running backup.
struct Running {
    luns: Vec<RunningLun>,
    goldens: Arc<Goldens>,
    capture: Capture,
}

struct RunningLun {
    address: LunAddress,
    lun: Weak<PreparedLun>,
    /// `None` once it has been read.
    disk: Option<FrozenDisk>,
    _snapshot: Option<rbd::Snapshot>,
}

/// Deduplicates `luns`, so that a logical unit exported by several targets appears once.
fn units(luns: &[Named]) -> Vec<Named> {
    let mut seen = BTreeSet::new();
    luns.iter().filter(|named| seen.insert(named.lun.naa)).cloned().collect()
}

fn left_out(lun: &LunAddress, reason: impl std::fmt::Display) -> String {
    format!("LUN {lun} was not backed up: {reason}")
}

impl Manager {
    /// Checks a request, before its connection is upgraded.
    pub(crate) async fn check_capture(&self, request: CaptureRequest) -> Result<Nothing, ApiError> {
        if request.series.len() != 8 || !request.series.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(ApiError::malformed("`series` must be eight hexadecimal digits"));
        }
        Selection::of(&self.inventory, &request)?;
        if let Some(folder) = request.scratch {
            let unusable = |reason| ApiError::malformed(format!("--scratch {}: {reason}", folder.display()));
            if folder.is_relative() {
                return Err(unusable("the path is not absolute".into()));
            }
            let created = bounded::call(&folder, |it| tempfile::tempfile_in(it));
            created
                .flatten()
                .map_err(|error| unusable(format!("the server cannot create a file there: {error}")))?;
        }
        Ok(Nothing {})
    }

    /// Waits until no other change involves the LUNs that `find` returns, then begins a `Change` on those
    /// LUNs.
    async fn wait_for(&self, find: impl Fn() -> Vec<Named>) -> Result<(Vec<Named>, Lock<'_>), ApiError> {
        let scopes = |luns: &[Named]| luns.iter().flat_map(Named::touched).collect::<Vec<_>>();
        let deadline = tokio::time::Instant::now() + WAIT_TIMEOUT;
        loop {
            let wanted = scopes(&find());
            match self.locks.begin(wanted.clone()) {
                Ok(change) => {
                    let luns = find();
                    if scopes(&luns) == wanted {
                        return Ok((luns, change));
                    }
                }
                Err(busy) => self.locks.wait_out(busy, deadline).await?,
            }
        }
    }

    /// Leaves out the selected LUNs that cannot be read, and says why.
    fn readable(
        &self,
        selection: &Selection,
        notes: &mut Vec<String>,
        skipped: &mut Vec<String>,
    ) -> Vec<Named> {
        let failed = self.inventory.failed_luns().into_iter().filter(|(at, _)| selection.has(at));
        skipped
            .extend(failed.map(|(at, lun)| left_out(&at, format_args!("it is not served: {}", lun.refusal))));
        let (loaded, empty): (Vec<_>, Vec<_>) = units(&selection.luns(&self.inventory))
            .into_iter()
            .partition(|named| self.server.has_medium(&named.target, named.number));
        notes.extend(empty.iter().map(|named| left_out(&named.address(), "it has no medium")));
        let check = |named: Named| match describe::check(&self.inventory, &self.parents, &named) {
            Ok(()) => Ok(named),
            Err(error) => Err(left_out(&named.address(), error)),
        };
        let checked = parallel_map(loaded, check).into_iter();
        checked.filter_map(|result| result.map_err(|reason| skipped.push(reason)).ok()).collect()
    }

    async fn capture(&self, request: CaptureRequest) -> Result<(Captured, Running), ApiError> {
        let selection = Selection::of(&self.inventory, &request)?;
        let (mut notes, mut skipped) = (Vec::new(), Vec::new());
        let readable = self.readable(&selection, &mut notes, &mut skipped);
        for named in &readable {
            notes.extend(self.delete_leftovers(named, &request.series).await);
        }
        let wanted: BTreeSet<_> = readable.iter().map(|named| named.lun.naa).collect();
        let find = || {
            Vec::from_iter(
                selection.luns(&self.inventory).into_iter().filter(|it| wanted.contains(&it.lun.naa)),
            )
        };
        let (exports, _under_way) = self.wait_for(find).await?;
        let candidates = describe::candidates(units(&exports), &self.server, &mut skipped);
        let scratch = ScratchOptions {
            chosen: request.scratch,
            candidates: candidates.iter().map(|it| it.disk.state_directory.clone()).collect(),
            len_max: request.scratch_size,
        };
        let capture = self.server.begin_capture(scratch).map_err(ApiError::storage)?;
        let token =
            [random_tag(), random_tag()].into_iter().collect::<Result<_, _>>().map_err(ApiError::failed)?;
        let checkpoint = Checkpoint { token, series: request.series, kept: request.tokens };
        let (candidates, luns): (Vec<_>, Vec<_>) = self
            .freeze_candidates(&capture, candidates, &checkpoint, &mut skipped)
            .await?
            .into_iter()
            .unzip();
        let created = HostEnvironment.unix_time();
        if candidates.is_empty() {
            let reasons = skipped.iter().chain(&notes).take(2).map(|reason| format!("\n{reason}"));
            return Err(ApiError::conflict(
                Code::NotServed,
                format!("there is no LUN to back up{}", String::from_iter(reasons)),
            ));
        }
        notes.extend(describe::notes(&candidates));
        let spec = ServeSpec::clone(&self.configuration.running());
        let spec = describe::restorable(&self.inventory, spec, &exports, &candidates, &selection)?;
        let config = config::save(&spec)
            .map_err(|error| ApiError::invalid(format!("the configuration cannot be saved: {error}")))?;
        notes.extend(
            spec.web.map(|_| "the backup lacks [web], because the server does not keep its tokens".into()),
        );
        let prepared = Vec::from_iter(candidates.iter().map(|it| it.named.lun.clone()));
        let goldens = Arc::new(golden::find(&prepared, &self.parents));
        let describe =
            |(index, (Candidate { named, disk }, running)): (usize, (Candidate, &RunningLun))| CapturedLun {
                disk,
                path: named.lun.path.to_path_buf(),
                format: Layout::of_lun(&named.lun, &self.parents).map(|it| it.format),
                since: running.disk.as_ref().map(|disk| disk.since.clone()).unwrap_or_default(),
                golden: goldens.of(index),
            };
        let captured = Captured {
            created,
            token: checkpoint.token,
            config,
            luns: candidates.into_iter().zip(&luns).enumerate().map(describe).collect(),
            goldens: goldens.described.clone(),
            notes,
            skipped,
            lab: describe::lab(&self.inventory, &self.configuration.running()),
        };
        Ok((captured, Running { luns, goldens, capture }))
    }

    /// Freezes as many of the candidates as possible at one instant.
    async fn freeze_candidates(
        &self,
        capture: &Capture,
        mut candidates: Vec<Candidate>,
        checkpoint: &Checkpoint,
        skipped: &mut Vec<String>,
    ) -> Result<Vec<(Candidate, RunningLun)>, ApiError> {
        let mut snapshots = Vec::new();
        // Each round but the last leaves out a LUN.
        let disks = loop {
            let luns = Vec::from_iter(candidates.iter().map(|Candidate { named, .. }| LunToCapture {
                target: named.target.clone(),
                number: named.number,
                is_tracked: describe::is_tracked(&named.lun),
            }));
            let take = candidates.iter().map(|it| rbd::Snapshot::take(&it.named.lun, checkpoint));
            let while_held = join_all(take).map(|taken| snapshots = taken).boxed();
            match self.server.freeze_luns(capture, &luns, checkpoint, while_held).await {
                Ok(disks) => break disks,
                Err(ref error @ HoldError::Late(ref late)) => {
                    let late = late.iter().rev().map(|index| candidates.remove(*index));
                    skipped.extend(late.map(|it| left_out(&it.named.address(), error)));
                }
                Err(error) => return Err(ApiError::storage(error)),
            }
        };
        // Release the RBD LUNs' own captures at once, since their snapshots take their place.
        let sources = disks.into_iter().zip(snapshots).map(|(disk, snapshot)| snapshot.ok_or(disk));
        let mut frozen = Vec::new();
        for (mut candidate, source) in candidates.into_iter().zip(sources.collect::<Vec<_>>()) {
            let (address, lun) = (candidate.named.address(), Arc::downgrade(&candidate.named.lun));
            let (disk, snapshot) = match source {
                Err(disk) => (disk, None),
                Ok(taken) => match rbd::Snapshot::open(taken).await {
                    Ok((disk, snapshot)) => (capture.unchanging(address.to_string(), &disk), Some(snapshot)),
                    Err(error) => {
                        skipped.push(left_out(&address, error));
                        continue;
                    }
                },
            };
            candidate.disk.size = disk.size();
            frozen.push((candidate, RunningLun { address, lun, disk: Some(disk), _snapshot: snapshot }));
        }
        Ok(frozen)
    }

    /// Deletes the snapshots that earlier releases kept for their backups, and the RBD snapshots of backups whose
    /// server was killed. Returns a note for each that stays.
    async fn delete_leftovers(&self, named: &Named, series: &str) -> Vec<String> {
        let stays = |error: ApiError| {
            format!(
                "LUN {} keeps a snapshot of an earlier backup until the next one: {}",
                named.name(),
                error
            )
        };
        if named.lun.is_rbd() {
            return Vec::from_iter(rbd::delete_leftovers(&named.lun, series).await.err().map(stays));
        }
        let mut notes = Vec::new();
        let entries = Catalog::load(&named.lun.path).ok().flatten().unwrap_or_default().snapshots;
        // The newest first, because a snapshot on a side branch must be deleted before its parent.
        for entry in entries.iter().rev().filter(|entry| is_backup(&entry.name)) {
            let delete = async {
                let (_, change) = self.wait_for(|| vec![named.clone()]).await?;
                self.delete_own_snapshot(self.inventory.still(named.clone())?, &change, &entry.name).await
            };
            notes.extend(delete.await.err().map(stays));
        }
        notes
    }
}
