//! RBD LUNs: recognising them in a configuration, and opening them as members of a gateway group.
//!
//! Their identity and reservations are in RADOS. A local state directory holds only this server's audit trail
//! and control socket.

use std::any::Any;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use lunkeep_common::name::IscsiName;

pub(crate) use super::images::is_rbd;
use super::name;
use super::prepare::{LunImage, PrepareError, PreparedLun};
use super::server_config::unit_config;
use super::side_by_side::side_by_side;
use super::spec::{Access, Authentication, LunSource, LunSpec, ServeSpec};
use crate::backend::SwappableDisk;
use crate::ceph::{Client, ClientConfig, ImageName};
use crate::gateway::{self, GatewayError, GatewayLun, LunConfig};
use crate::image::{Allocation, Format};
use crate::server::config::{PortalGroups, ReservationConfig, Settings, UnitConfig};
use crate::store::{LunFolder, StateLocation, StoreError};

const PREFIX: &str = ImageName::PREFIX;
/// Calls to OSDs have no timeout of their own.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// A LUN moves when its owner has no sessions, so a gateway must notice dead connections within seconds.
const GATEWAY_PING: Duration = Duration::from_secs(2);

/// How this server reaches Ceph, and its name in a group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CephSpec {
    pub(crate) client: ClientConfig,
    pub(crate) gateway: Option<String>,
}

impl CephSpec {
    /// Checks `spec` against these settings, and gives a gateway its portal group and timers.
    pub(crate) fn apply(&self, spec: &mut ServeSpec) -> Result<(), String> {
        for source in spec.targets.iter().flat_map(|target| target.luns.values()) {
            match source {
                LunSource::Image(lun) if is_rbd(&lun.path) => {
                    needs_aptpl(&spec.settings)?;
                    image_of(lun).map_err(|error| error.to_string())?;
                }
                LunSource::SameAs(origin) if spec.image(origin).is_some_and(|lun| is_rbd(&lun.path)) => {
                    return Err(no_same_as(origin));
                }
                _ => {}
            }
        }
        let Some(name) = &self.gateway else { return Ok(()) };
        gateway::check_name(name)?;
        if spec.targets.iter().any(|target| target.name.is_none()) {
            return Err("--gateway needs --iqn, with the same name on every gateway".into());
        }
        if spec.targets.iter().any(|target| !matches!(target.portal_groups, PortalGroups::All)) {
            return Err("a gateway has a single portal group; remove `portal_groups`".into());
        }
        spec.portals.iter_mut().for_each(|portal| portal.group = gateway::portal_group(name));
        let (session, default) = (&mut spec.settings.session, Settings::default().session);
        if (session.ping_interval, session.ping_timeout) == (default.ping_interval, default.ping_timeout) {
            (session.ping_interval, session.ping_timeout) = (GATEWAY_PING, GATEWAY_PING);
        }
        Ok(())
    }
}

/// Another gateway may take over at any time, so there is no restart at which reservations could be dropped.
pub(crate) fn needs_aptpl(settings: &Settings) -> Result<(), String> {
    let reason = "RBD LUNs always keep their reservations; remove --no-force-aptpl or `force_aptpl = false`";
    if settings.force_aptpl { Ok(()) } else { Err(reason.into()) }
}

/// The state in RADOS records one target name and LUN number.
pub(crate) fn no_same_as(origin: impl std::fmt::Display) -> String {
    format!("{origin} is an RBD LUN, which only one target can export; `same_as` cannot name it")
}

/// The group membership of an RBD LUN; `None` for a file.
pub(crate) fn gateway_of(lun: &PreparedLun) -> Option<&GatewayLun> {
    lun.unit.reservations.ownership.as_any().and_then(<dyn Any>::downcast_ref)
}

/// Where a LUN is served.
pub(crate) struct Export {
    pub(crate) target: Option<IscsiName>,
    pub(crate) number: u16,
    pub(crate) logins: Logins,
}

/// A target's login settings, which must be equal on all gateways. Secrets are left out, since this is stored
/// in RADOS.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Logins(BTreeMap<String, String>);

impl Logins {
    pub(crate) fn new(authentication: &Authentication, access: &Access) -> Self {
        let (users, mutual) = match authentication {
            Authentication::None => (Vec::new(), None),
            Authentication::Chap { users, mutual } => {
                (users.iter().map(|user| user.name.as_str()).collect(), mutual.as_ref())
            }
        };
        let list = |mut names: Vec<&str>| {
            names.sort_unstable();
            format!("[{}]", names.join(", "))
        };
        let allowed = match access {
            Access::Everyone => "everyone".into(),
            Access::Only(allowed) => {
                // A foreign name may contain the separator.
                let quoted = |name: &IscsiName| {
                    if name.is_standard() { name.to_string() } else { format!("{name:?}") }
                };
                list(allowed.keys().map(quoted).collect::<Vec<_>>().iter().map(String::as_str).collect())
            }
        };
        let mutual = list(mutual.iter().map(|own| own.name.as_str()).collect());
        let settings =
            [("CHAP users", list(users)), ("mutual CHAP user", mutual), ("allowed initiators", allowed)];
        Self(settings.map(|(key, value)| (key.to_owned(), value)).into())
    }
}

fn refused(spec: &LunSpec, reason: impl ToString) -> PrepareError {
    let source = std::io::Error::other(reason.to_string());
    StoreError::Host { action: "serve", path: spec.path.clone(), source }.into()
}

/// The image that `spec` names, if its options suit RBD.
pub(crate) fn image_of(spec: &LunSpec) -> Result<ImageName, PrepareError> {
    if spec.removable || spec.format.is_some_and(|format| format != Format::Raw) {
        return Err(refused(spec, "an RBD image is always raw and cannot be removable"));
    }
    if spec.create.is_some_and(|create| create.allocation == Allocation::Fixed) {
        return Err(refused(spec, "RBD images are thin; preallocate with `rbd create --thick-provision`"));
    }
    spec.path.to_string_lossy().parse().map_err(|error| refused(spec, error))
}

/// Checks that Ceph is reachable and has the RBD images among `luns`, unless they are to be created. Changes
/// nothing. Blocks.
pub(crate) fn probe<'a>(luns: impl Iterator<Item = &'a LunSpec>, ceph: &CephSpec) -> Vec<PrepareError> {
    // `image_of` has reported the malformed ones.
    let images = luns.filter(|lun| is_rbd(&lun.path)).filter_map(|lun| Some((lun, image_of(lun).ok()?)));
    let probed = side_by_side(images.collect(), |(lun, name)| {
        let (config, may_create, block_len) =
            (ceph.client.clone(), lun.create.is_some(), lun.logical_block.unwrap_or(512));
        let look = move || match Client::connect(&config, &name)?.open_image(&name.image, block_len, true) {
            Err(error) if may_create && error.is_not_found() => Ok(()),
            opened => opened.map(drop),
        };
        let (sender, result) = mpsc::channel();
        std::thread::Builder::new()
            .spawn(move || drop(sender.send(look())))
            .map_err(|error| refused(lun, error))?;
        let looked = result.recv_timeout(PROBE_TIMEOUT).map_err(|_| refused(lun, GatewayError::Timeout))?;
        looked.map_err(|error| refused(lun, error))
    });
    probed.into_iter().filter_map(Result::err).collect()
}

/// Moves the RBD LUNs among `luns` to other gateways, while initiators are still connected and can learn the
/// new path.
pub(crate) async fn hand_over(mut luns: Vec<Arc<PreparedLun>>) {
    luns.retain(|lun| gateway_of(lun).is_some());
    if !luns.is_empty() {
        let hand_over = |lun: Arc<PreparedLun>| gateway_of(&lun).into_iter().for_each(GatewayLun::hand_over);
        drop(tokio::task::spawn_blocking(move || side_by_side(luns, hand_over)).await);
    }
}

/// Joins the LUN's group. Blocks.
pub(crate) fn open(
    spec: &LunSpec,
    export: Export,
    ceph: &CephSpec,
    state: &StateLocation,
) -> Result<PreparedLun, PrepareError> {
    let image = image_of(spec)?;
    let directory = local_directory(spec, ceph, state)?;
    // Without a name there are no other gateways to agree with.
    let unnamed =
        || name::proposal(&name::of_host(), &spec.path).parse().map_err(|error| refused(spec, error));
    let config = LunConfig {
        image,
        client: ceph.client.clone(),
        create: spec.create.map(|create| create.size),
        block_len: spec.logical_block,
        read_only: spec.read_only,
        serial: spec.serial.as_ref().map(|serial| serial.as_str().to_owned()),
        gateway: ceph.gateway.clone(),
        target: export.target.map_or_else(unnamed, Ok)?,
        number: export.number,
        portals: Vec::new(),
        settings: export.logins.0,
    };
    let lun = GatewayLun::join(config).map_err(|error| refused(spec, error))?;
    let (naa, serial) = (lun.naa(), lun.serial());
    let folder = LunFolder::without_image(directory, &spec.path, naa).inspect_err(|_| lun.leave())?;
    let disk = Arc::new(SwappableDisk::new(lun.disk()));
    let reservations = ReservationConfig {
        store: lun.store(),
        ownership: lun.clone(),
        audit: Some(Arc::new(folder.audit_trail())),
    };
    let device = unit_config(&disk, &folder, (naa, &serial), false).device;
    Ok(PreparedLun {
        path: spec.path.clone(),
        format: Format::Raw,
        image: Mutex::new(LunImage { spec: spec.clone(), format: Format::Raw, file: None }),
        created: lun.created(),
        naa,
        serial,
        removable: false,
        unit: Arc::new(UnitConfig { device, disk: lun.disk(), reservations, parameters: lun.parameters() }),
        disk,
        folder,
    })
}

/// `STATE/rbd/[GATEWAY@]POOL+IMAGE`, where STATE defaults to `$XDG_STATE_HOME/lunkeep-target`.
fn local_directory(spec: &LunSpec, ceph: &CephSpec, state: &StateLocation) -> Result<PathBuf, PrepareError> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = match state {
        StateLocation::Folder(folder) => folder.clone(),
        StateLocation::BesideImage => variable("XDG_STATE_HOME")
            .or_else(|| Some(variable("HOME")?.join(".local/state")))
            .ok_or_else(|| refused(spec, "HOME is not set; name a state directory with --state"))?
            .join("lunkeep-target"),
    };
    let image = spec.path.to_string_lossy().replacen(PREFIX, "", 1).replace('/', "+");
    Ok(base
        .join("rbd")
        .join(ceph.gateway.as_ref().map_or(image.clone(), |gateway| format!("{gateway}@{image}"))))
}
