//! `ctl lun clone`.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::device::DeviceType;
use crate::image::Disk as _;
use crate::manager::gateway::rbd;
use crate::manager::inventory::Named;
use crate::manager::model::{LunChanged, NewLun, Options};
use crate::manager::model::{Mode, Outcome};
use crate::manager::refusal::ApiError;
use crate::manager::snapshots::refuse_format;
use crate::manager::state::Manager;
use crate::manager::status::listing::LunsQuery;
use crate::refusal::{Code, Remedy};
use crate::settings::lun::LunSettings;
use crate::settings::paths::{folder_of, is_nbd, is_rbd, real_name};

/// Maximum number of clones in one request, which holds all of them open before it serves any.
const COUNT_MAX: u16 = 256;

/// Clones to create and serve. Set exactly one of `source` and the option `from`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct CloneLun {
    /// The LUN to clone, as `TARGET/NUMBER` or `NUMBER`. A writable one is snapshotted first.
    pub(crate) source: Option<String>,
    /// Clone this snapshot of `source` instead of taking a new one.
    pub(crate) snapshot: Option<String>,
    /// The clone's path, number and options.
    pub(crate) lun: NewLun,
    /// Make this many clones, up to 256. For the path `vm.vhdx` they are `vm-1.vhdx`, `vm-2.vhdx` and so on, after
    /// the highest such number in the directory.
    pub(crate) count: Option<u16>,
    /// The target; absent: that of `source`, or the only one.
    pub(crate) target: Option<String>,
    /// Allow reusing a LUN number under which a logged-in initiator has seen a different disk.
    #[serde(default)]
    pub(crate) force: bool,
}

/// New clones. `lun`, `path` and `size` describe the first.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Cloned {
    #[serde(flatten)]
    first: LunChanged,
    /// All clones.
    pub(crate) clones: Vec<LunChanged>,
    /// The snapshot that was taken of the source, if the clones need it.
    pub(crate) snapshot: Option<String>,
    /// Says that the clones do not fit their file system once hosts have filled them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

impl Manager {
    pub(crate) async fn clone_lun(&self, request: CloneLun, mode: Mode) -> Result<Outcome<Cloned>, ApiError> {
        // Make all checks before the source gets a snapshot.
        if request.source.is_some() && request.snapshot.is_none() && !mode.dry_run {
            self.make_clones(request.clone(), Mode { dry_run: true, ..mode }).await?;
        }
        self.make_clones(request, mode).await
    }

    async fn make_clones(&self, request: CloneLun, mode: Mode) -> Result<Outcome<Cloned>, ApiError> {
        let CloneLun { source, snapshot, mut lun, count, target, force } = request;
        let from = lun.options.values().find(|(option, _)| option.key == "from").map(|(_, from)| from);
        let path = lun.path.clone().filter(|_| source.is_some() != from.is_some());
        let path = path.filter(|_| source.is_some() || snapshot.is_none()).ok_or_else(|| {
            ApiError::malformed("specify `path`, and either `from` or `source`; `snapshot` needs `source`")
        })?;
        let source = source.map(|source| self.inventory.named(&source)).transpose()?;
        let target = target.or_else(|| Some(source.as_ref()?.target.to_string()));
        let target = self.target_to_extend(target.as_deref(), mode)?;
        let paths = new_paths(&path, count)?;
        from.map_or(Ok(()), |from| self.refuse_served(from.as_ref()))?;

        let mut taken = None;
        let mut snapshot_preview = None;
        if let Some(source) = &source {
            let golden = self.golden_of(source, snapshot, &path, mode).await?;
            let mut settings = inherited(source);
            match golden {
                Outcome::Done((from, name)) => {
                    settings.from = Some(from);
                    settings.from_format = source.lun.image().format.name().parse().ok();
                    taken = name;
                }
                // The snapshot does not exist, so empty disks of its size are checked in place of its clones.
                Outcome::DryRun(preview) => {
                    settings.size = Some(source.changed().size);
                    lun.options.remove("from_format");
                    snapshot_preview = Some(preview);
                }
            }
            lun.options = Options::from(&settings).with(lun.options);
        }
        let new = |(index, path): (u16, PathBuf)| NewLun {
            number: lun.number.map(|first| first.saturating_add(index)),
            path: Some(path),
            ..lun.clone()
        };
        let luns = Vec::from_iter((0..).zip(paths).map(new));
        let space = self.space_before();
        let mut added = self.add_luns(&target, &luns, force, mode).await;
        // A copy does not need the snapshot.
        let needs_snapshot = |clone: &Named| clone.lun.is_rbd() || clone.lun.disk.chain_depth() > 1;
        if let Some((source, name)) = source.zip(taken.clone())
            && !matches!(&added, Ok(Outcome::Done(added)) if added.iter().any(needs_snapshot))
        {
            match self.discard(&source, &name).await {
                Ok(()) => taken = None,
                Err(_) => {
                    added = added.map_err(|error| error.and(format_args!("the snapshot {name} remains")))
                }
            }
        }
        match added {
            Ok(Outcome::Done(added)) => {
                let clones = Vec::from_iter(added.iter().map(Named::changed));
                let warning = space.warning(&added);
                Ok(Outcome::Done(Cloned { first: clones[0].clone(), clones, snapshot: taken, warning }))
            }
            Ok(Outcome::DryRun(mut preview)) => {
                if let Some(snapshot) = snapshot_preview {
                    preview.disks.extend(snapshot.disks);
                    preview.created.extend(snapshot.created);
                }
                Ok(Outcome::DryRun(preview))
            }
            Err(error) if count.is_some() && error.status.is_client_error() => {
                Err(error.and("none of the clones was added"))
            }
            Err(error) => Err(error),
        }
    }

    /// Fails if `golden` is the image of a writable LUN, and says how to clone that.
    fn refuse_served(&self, golden: &Path) -> Result<(), ApiError> {
        let real = real_name(golden);
        let mut served = self.inventory.named_where(|_| true).into_iter();
        let Some(named) = served.find(|it| *it.lun.path == real && !it.lun.disk.geometry().read_only) else {
            return Ok(());
        };
        refuse_format(&named)?;
        let cause = format!("{} is in use as a writable LUN", golden.display());
        Err(ApiError::conflict(Code::ImageInUse, cause)
            .advise(format!("give {} as the source instead", named.name())))
    }

    /// The image that holds the content of `source` for its `clone`, and the name of the snapshot if one was taken.
    async fn golden_of(
        &self,
        source: &Named,
        snapshot: Option<String>,
        clone: &Path,
        mode: Mode,
    ) -> Result<Outcome<(PathBuf, Option<String>)>, ApiError> {
        let LunChanged { lun, path, .. } = source.changed();
        if is_nbd(&path) {
            refuse_format(source)?;
        }
        let listed = self.list_luns(LunsQuery { target: Some(source.target.to_string()) }).await?.luns;
        if let Some(name) =
            listed.into_iter().find(|it| it.number == source.number).and_then(|it| it.stale_name)
        {
            let name = name.display();
            return Err(ApiError::conflict(
                Code::ImageReplaced,
                format!("{name} no longer leads to the file that LUN {lun} reads"),
            ));
        }
        let stem = clone.file_stem().unwrap_or_default().to_string_lossy();
        let name = match snapshot {
            // A clone between a file and RBD will be refused, so take no snapshot for it.
            _ if is_rbd(&path) != is_rbd(clone) => return Ok(Outcome::Done((path, None))),
            Some(name) if is_rbd(&path) => {
                return Ok(Outcome::Done((format!("{}@{name}", path.display()).into(), None)));
            }
            Some(name) => {
                let all = self.snapshots_of(&source.target)?.into_iter();
                let mut files =
                    all.filter(|it| it.name == name && it.state != "foreign").flat_map(|it| it.files);
                let file = files.find(|file| file.number == source.number);
                let file =
                    file.ok_or_else(|| ApiError::absent(format!("LUN {lun} has no snapshot {name}")))?;
                return Ok(Outcome::Done((file.path, None)));
            }
            None if source.lun.disk.geometry().read_only => return Ok(Outcome::Done((path, None))),
            // Two gateways that create an RBD snapshot with the same name may both succeed.
            None if is_rbd(clone) => {
                format!("for-{stem}-{:08x}", getrandom::u32().map_err(ApiError::failed)?)
            }
            None => {
                // `snapshot delete` removes all snapshots of a name, so no other LUN may have it.
                let used = self.snapshots_of(&source.target)?;
                let mut names =
                    (1u32..).map(|n| if n == 1 { format!("for-{stem}") } else { format!("for-{stem}-{n}") });
                names.find(|name| used.iter().all(|other| other.name != *name)).unwrap_or_default()
            }
        };
        Ok(self
            .snapshot_for_clones(&lun, name.clone(), mode)
            .await?
            .map(|snapshot| (snapshot.parent, Some(name))))
    }

    /// Deletes the snapshot `name` of `source`. A clone that exists after all is safe: the parent of a file is not
    /// deleted, and Ceph keeps a clone's data.
    async fn discard(&self, source: &Named, name: &str) -> Result<(), ApiError> {
        let change = self.locks.begin(source.touched())?;
        let source = self.inventory.still(source.clone())?;
        if source.lun.is_rbd() {
            return rbd::delete_snapshot(vec![source], name, Mode::default()).await.map(drop);
        }
        self.delete_own_snapshot(source, &change, name).await
    }
}

/// The options that a clone takes from `source`.
fn inherited(source: &Named) -> LunSettings {
    let lun = &source.lun;
    // The blocks of a CD-ROM are not those of its image.
    let is_disk = lun.properties().device_type != DeviceType::Cd;
    LunSettings {
        block_size: is_disk.then(|| lun.disk.geometry().logical_block),
        physical_block: lun.disk.chosen_physical_block(),
        ..LunSettings::default()
    }
}

/// The paths of the clones. None of them exists, since that file would be served instead of a clone.
fn new_paths(path: &Path, count: Option<u16>) -> Result<Vec<PathBuf>, ApiError> {
    let Some(count) = count else {
        if !is_rbd(path) && path.exists() {
            let exists = ApiError::conflict(Code::Exists, format!("{} exists already", path.display()));
            return Err(exists.or(Remedy::control("serve it", &["lun", "add", &path.to_string_lossy()])));
        }
        return Ok(vec![path.into()]);
    };
    if !(1..=COUNT_MAX).contains(&count) {
        return Err(ApiError::malformed(format!("the count must be from 1 to {COUNT_MAX}")));
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let dot = name.rfind('.').filter(|at| *at > 0 && !is_rbd(path));
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    // Count snapshots and state too, so that no clone gets the name of a disk that was moved or renamed.
    let number_of =
        |name: &str| name.strip_prefix(stem)?.strip_prefix('-')?.split('.').next()?.parse::<u32>().ok();
    let entries = folder_of(path).read_dir().into_iter().flatten().flatten();
    let last =
        u64::from(entries.filter_map(|entry| number_of(entry.file_name().to_str()?)).max().unwrap_or(0));
    let numbered = |index| path.with_file_name(format!("{stem}-{}{extension}", last + u64::from(index)));
    Ok((1..=count).map(numbered).collect())
}
