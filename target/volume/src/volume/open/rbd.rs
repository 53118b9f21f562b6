//! RBD LUNs: recognising them in a configuration, and opening them as members of a gateway group.
//!
//! Their identity and reservations are in RADOS. A local state directory holds only this server's audit trail
//! and control socket.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use super::server_config::device_config;
use crate::backend::SwappableDisk;
use crate::ceph::{Client, ImageName};
use crate::device::Properties;
use crate::gateway::history::Binding;
use crate::gateway::{GatewayError, GatewayLun, LunConfig, bounded};
use crate::image::{Disk as _, DiskFormat, Format};
use crate::server::config::{ReservationConfig, UnitConfig};
use crate::settings::access::AccessRules;
use crate::settings::ceph::{CephSpec, image_of, refused, snapshot_of};
use crate::settings::lun::LunSettings;
use crate::settings::name;
use crate::settings::paths::{is_rbd, local_state};
use crate::settings::spec::{Authentication, LunSpec};
use crate::store::{LunFolder, Naa, StateLocation, StoreError};
use crate::tasks;
use crate::topology::access::{Grant, Others, Selector};
use crate::volume::error::PrepareError;
use crate::volume::lun::{LunImage, PreparedLun, Storage};
use crate::volume::parallel::parallel_map;

/// The time limit for probing an RBD image, needed because calls to OSDs have no timeout of their own.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The target, LUN number and logins with which an RBD image is exported.
#[derive(Clone)]
pub struct Export {
    pub target: Option<IscsiName>,
    pub number: u16,
    pub logins: Logins,
    /// The disks previously exported under the same LUN number; see [`LunConfig::predecessors`]. Empty for a
    /// LUN added at runtime, because the manager then checks for LUN number reuse itself.
    pub predecessors: Vec<Binding>,
}

/// A target's login settings, which must be equal on all gateways. Secrets are left out, since this is stored
/// in RADOS.
#[derive(Clone)]
pub struct Logins {
    settings: BTreeMap<String, String>,
    grants: Vec<(Selector, Grant)>,
}

impl Logins {
    /// Describes `access` as text. Gateways compare these texts, so the text for existing rules must never
    /// change.
    pub fn new(access: &AccessRules) -> Self {
        let list = |mut names: Vec<String>| {
            names.sort_unstable();
            format!("[{}]", names.join(", "))
        };
        let users = |own: &Authentication| list(own.users().iter().map(|user| user.name.clone()).collect());
        let mutual = |own: &Authentication| list(own.mutual().iter().map(|own| own.name.clone()).collect());
        let entries = access.entries.iter().map(|(selector, entry)| match &entry.authentication {
            None => selector.to_string(),
            Some(own) => format!("{selector} as {} with {}", users(own), mutual(own)),
        });
        let allowed = match access.others {
            Others::Allow | Others::Unset if access.entries.is_empty() => "everyone".into(),
            Others::Deny => list(entries.collect()),
            others => format!("{}, others {}", list(entries.collect()), others.name()),
        };
        let own = &access.authentication;
        let settings =
            [("CHAP users", users(own)), ("mutual CHAP user", mutual(own)), ("allowed initiators", allowed)];
        let grants = access.entries.iter().map(|(selector, entry)| (selector.clone(), entry.grant.clone()));
        Self {
            settings: settings.map(|(key, value)| (key.to_owned(), value)).into(),
            grants: grants.collect(),
        }
    }

    pub fn admits_the_same(&self, other: &Self) -> bool {
        self.settings == other.settings
    }

    /// Hashes the LUN masking of `lun`: the numbers under which each initiator sees the LUN. Gateways compare
    /// this digest, so its computation must never change.
    pub fn masks(&self, lun: u16) -> String {
        let mut digest = Sha256::new();
        for (selector, grant) in &self.grants {
            let number =
                |seen: u16| format!("{seen}{}", if grant.protects(seen) { " read-only" } else { "" });
            let seen = grant.view(&BTreeMap::from([(lun, ())])).into_keys().map(number);
            let seen = seen.collect::<Vec<_>>().join(",");
            let name = match &selector.name {
                Some(name) if selector.from.is_empty() => name.to_string(),
                _ => selector.to_string(),
            };
            if seen != lun.to_string() {
                digest.update(format!("{name}\0{seen}\0"));
            }
        }
        data_encoding::HEXLOWER.encode(&digest.finalize())
    }
}

/// Checks that Ceph is reachable and has the RBD images among `luns`, unless they are to be created. Changes
/// nothing. Blocks.
pub fn probe<'a>(luns: impl Iterator<Item = &'a LunSettings>, ceph: &CephSpec) -> Vec<PrepareError> {
    // `image_of` has already reported malformed names.
    let images = luns.filter(|lun| is_rbd(&lun.path)).filter_map(|lun| {
        Some((lun.image(), image_of(&lun.image()).ok()?, lun.from.as_deref().and_then(snapshot_of)))
    });
    let probed = parallel_map(images.collect(), |(lun, name, golden)| {
        let lun = &lun;
        let (config, may_create, block_len) =
            (ceph.client.clone(), lun.create.is_some(), lun.logical_block.unwrap_or(512));
        let look = move || -> Result<(), GatewayError> {
            let client = Client::connect(&config, &name)?;
            match (client.open_image(&name.image, block_len, true), golden) {
                (Err(error), Some((image, snapshot))) if error.is_not_found() => {
                    let snapshots =
                        client.at(&image)?.open_image(&image.image, block_len, true)?.snapshots()?;
                    let missing = || GatewayError::Refused(format!("{image} has no snapshot {snapshot}"));
                    snapshots.iter().find(|it| it.name == snapshot).map(drop).ok_or_else(missing)
                }
                (Err(error), None) if may_create && error.is_not_found() => Ok(()),
                (opened, _) => Ok(opened.map(drop)?),
            }
        };
        bounded(PROBE_TIMEOUT, look).map_err(|error| refused(lun, error))
    });
    probed.into_iter().filter_map(Result::err).map(PrepareError::from).collect()
}

/// The identity of the image at `path`, if it has one that can be read. Blocks.
pub fn peek(path: &Path, ceph: &CephSpec) -> Option<Naa> {
    GatewayLun::peek(ceph.client.clone(), path.to_str()?.parse().ok()?).ok().flatten()
}

/// Moves the RBD LUNs among `luns` to other gateways, while initiators are still connected and can learn the
/// new path.
pub async fn hand_over(mut luns: Vec<Arc<PreparedLun>>) {
    luns.retain(|lun| lun.is_rbd());
    if !luns.is_empty() {
        let hand_over = |lun: Arc<PreparedLun>| lun.gateway().into_iter().for_each(GatewayLun::hand_over);
        drop(tasks::spawn_blocking(move || parallel_map(luns, hand_over)).await);
    }
}

/// Opens the RBD LUNs at startup. `T` is a caller-defined tag that is returned with each LUN's result. LUNs
/// that need a new image or new state are created last, and are skipped if a non-optional LUN failed to open.
/// Blocks.
pub(crate) fn open_all<T: Send>(
    luns: Vec<(T, &LunSettings, Export)>,
    ceph: &CephSpec,
    state: &StateLocation,
) -> Vec<(T, u16, Result<PreparedLun, PrepareError>)> {
    let existing_only = ceph.gateway.is_some() && luns.len() > 1;
    let tried = parallel_map(luns, |(tag, lun, export)| {
        (join(lun, export.clone(), ceph, state, existing_only).transpose(), tag, lun, export)
    });
    let is_refused = tried.iter().any(|(result, _, lun, _)| matches!(result, Some(Err(_))) && !lun.optional);
    let opened = parallel_map(tried, |(result, tag, lun, export)| {
        let number = export.number;
        let result = result.or_else(|| (!is_refused).then(|| open(lun, export, ceph, state)))?;
        Some((tag, number, result))
    });
    let opened: Vec<_> = opened.into_iter().flatten().collect();
    let joined = opened.iter().filter_map(|(_, _, result)| result.as_ref().ok()?.gateway());
    GatewayLun::inherit_drain(&Vec::from_iter(joined));
    opened
}

/// Opens an RBD LUN by joining the group of gateways that serve it. Blocks.
pub fn open(
    settings: &LunSettings,
    export: Export,
    ceph: &CephSpec,
    state: &StateLocation,
) -> Result<PreparedLun, PrepareError> {
    join(settings, export, ceph, state, false)?
        .ok_or_else(|| refused(&settings.image(), GatewayError::New).into())
}

/// With `existing_only`, returns `None` instead of creating anything.
fn join(
    settings: &LunSettings,
    export: Export,
    ceph: &CephSpec,
    state: &StateLocation,
    existing_only: bool,
) -> Result<Option<PreparedLun>, PrepareError> {
    let spec = &settings.image();
    let image = image_of(spec)?;
    let directory = local_directory(spec, ceph, state)?;
    // Fall back to a host-specific target name, since an unnamed target is not shared with other gateways.
    let unnamed =
        || name::proposal(&name::of_host(), &spec.path).parse().map_err(|error| refused(spec, error));
    let chosen = LunSettings { identity: settings.identity.clone(), ..LunSettings::default() };
    let config = LunConfig {
        image,
        client: ceph.client.clone(),
        create: spec.create.map(|create| create.size),
        golden: settings.from.as_deref().and_then(snapshot_of),
        existing_only,
        block_len: spec.logical_block,
        read_only: spec.read_only,
        serial: spec.serial.as_ref().map(|serial| serial.as_str().to_owned()),
        identity: chosen.options().map(|(option, text)| (option.key, text)).collect(),
        gateway: ceph.gateway.clone(),
        group: ceph.group.as_ref().map(ToString::to_string),
        rules: ceph.rules.clone(),
        target: export.target.map_or_else(unnamed, Ok)?,
        number: export.number,
        predecessors: export.predecessors,
        portals: Vec::new(),
        masks: export.logins.masks(export.number),
        settings: export.logins.settings,
    };
    let config = if ceph.has_changed { config.in_group() } else { config };
    let lun = match GatewayLun::join(config) {
        Err(GatewayError::New) => return Ok(None),
        joined => joined.map_err(|error| refused(spec, error))?,
    };
    let (naa, serial) = (lun.naa(), lun.serial());
    let folder = match LunFolder::without_image(directory.clone(), &spec.path, naa) {
        // The local state directory is locked, so use another one. `GatewayLun::join` has ruled out a second
        // user of this image, so the lock belongs to a renamed image that used to have the same name.
        Err(StoreError::InUse { .. }) => {
            LunFolder::without_image(format!("{}+{naa}", directory.display()).into(), &spec.path, naa)
        }
        folder => folder,
    };
    let folder = folder.inspect_err(|_| lun.leave())?;
    let disk = Arc::new(SwappableDisk::new(lun.disk()).physical_block(settings.physical_block));
    let reservations = ReservationConfig {
        store: lun.store(),
        ownership: lun.clone(),
        audit: Some(Arc::new(folder.audit_trail())),
    };
    let device = device_config(disk.geometry(), (naa, &serial), false);
    let parameters = lun.parameters();
    Ok(Some(PreparedLun {
        path: spec.path.clone().into(),
        format: DiskFormat::from(Format::Raw).into(),
        is_linked: false.into(),
        read_only: spec.read_only.into(),
        image: Mutex::new(LunImage { spec: spec.clone(), format: Format::Raw.into(), file: None }),
        created: lun.created(),
        naa,
        identifiers: Mutex::default(),
        properties: Mutex::new(Properties { identity: settings.identity.clone(), ..Properties::of(&device) }),
        unit: Arc::new(UnitConfig { device, disk: lun.disk(), reservations, parameters }),
        storage: Storage::Rbd(lun),
        disk,
        folder,
    }))
}

/// `STATE/rbd/[GATEWAY@]POOL+IMAGE`, where STATE defaults to `$XDG_STATE_HOME/lunkeep-target`.
fn local_directory(spec: &LunSpec, ceph: &CephSpec, state: &StateLocation) -> Result<PathBuf, PrepareError> {
    let base = local_state(state).map_err(|reason| refused(spec, reason))?;
    let image = spec.path.to_string_lossy().replacen(ImageName::PREFIX, "", 1).replace('/', "+");
    Ok(base
        .join("rbd")
        .join(ceph.gateway.as_ref().map_or(image.clone(), |gateway| format!("{gateway}@{image}"))))
}
