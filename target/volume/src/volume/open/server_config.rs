//! Builds the engine's configuration from the opened disks.

use std::sync::Arc;

use lunkeep_common::login::ChapCredentials;
use lunkeep_common::login::chap::ChapPolicy;
use lunkeep_common::login::target_side::Authentication as LoginAuthentication;

use crate::backend::SwappableDisk;
use crate::device::identity::{PRODUCT, REVISION, VENDOR};
use crate::device::{CommandLimits, Identity, LogicalUnitConfig, TaskLimits};
use crate::image::{Disk, Geometry};
use crate::server::config::{
    LoginPolicy, ReservationConfig, ServerConfig, Settings, TargetConfig, UnitConfig,
};
use crate::server::shape_of;
use crate::settings::access::AccessRules;
use crate::settings::error::SettingError;
use crate::settings::login::LoginKeys;
use crate::settings::model::ServeSpec;
use crate::settings::spec::{Authentication, Credential};
use crate::store::known_disks::KnownDisks;
use crate::store::{AlwaysOwner, LunFolder, LunStateStore as _, Naa};
use crate::volume::lun::{Prepared, PreparedTarget};

/// The engine's configuration for serving `prepared` with the settings of `spec`.
pub fn server_config(
    spec: &ServeSpec,
    prepared: &Prepared,
    known: KnownDisks,
) -> Result<ServerConfig, SettingError> {
    let targets = prepared.targets.iter().map(|target| target_config(target, &spec.settings));
    Ok(ServerConfig {
        portals: spec.listeners(),
        targets: targets.collect::<Result<_, _>>()?,
        discovery_authentication: authentication(&spec.discovery),
        discovery_sources: spec.discovery_sources.clone(),
        settings: spec.settings.clone(),
        port_numbers: prepared.port_numbers.clone(),
        single_path: spec.single_path.clone(),
        chap_algorithms: spec.chap_algorithms.clone(),
        known,
        tracks_ejected: false,
    })
}

pub fn target_config(target: &PreparedTarget, settings: &Settings) -> Result<TargetConfig, SettingError> {
    Ok(TargetConfig {
        name: target.name.clone(),
        alias: target.alias.clone(),
        luns: target.luns.iter().map(|(number, lun)| lun.config(*number)).collect(),
        logins: login_policy(&target.access, &target.login, settings)?,
        portal_groups: target.portal_groups.clone(),
        redirect: target.redirect.clone(),
    })
}

/// The engine's form of a target's access rules and login keys.
pub fn login_policy(
    access: &AccessRules,
    keys: &LoginKeys,
    settings: &Settings,
) -> Result<LoginPolicy, SettingError> {
    Ok(LoginPolicy { access: access.map(authentication), offer: Some(keys.offer(&settings.offer)?) })
}

/// Builds the engine's configuration of a logical unit. Reservations and mode parameters are stored in
/// `folder`, even after the medium is changed.
pub(crate) fn unit_config(
    disk: &Arc<SwappableDisk>,
    folder: &LunFolder,
    (naa, serial): (Naa, &str),
    removable: bool,
) -> UnitConfig {
    let device = device_config(disk.geometry(), (naa, serial), removable);
    let store = folder.reservations();
    // Decide now whether writes were lost: a start that fails later would close the disk, and with it the
    // evidence. An error recurs when the server loads the unit.
    match store.attachments() {
        Some(record) if disk.geometry().read_only => drop(record.recover_read_only()),
        Some(record) => drop(record.recover(disk.write_cache().as_ref())),
        None => {}
    }
    let reservations = ReservationConfig {
        store: Arc::new(store),
        ownership: Arc::new(AlwaysOwner),
        audit: Some(Arc::new(folder.audit_trail())),
    };
    let parameters = Arc::new(folder.parameters());
    UnitConfig { device, disk: disk.clone(), reservations, parameters }
}

pub fn device_config(geometry: Geometry, (naa, serial): (Naa, &str), removable: bool) -> LogicalUnitConfig {
    LogicalUnitConfig {
        identity: Identity {
            naa: naa.to_bytes().to_vec(),
            serial: serial.to_owned(),
            vendor: VENDOR.into(),
            product: PRODUCT.into(),
            revision: REVISION.into(),
        },
        medium: shape_of(geometry),
        commands: CommandLimits::default(),
        // Set no task limits: the sessions' command windows already bound the number of tasks, without
        // rejecting commands.
        tasks: TaskLimits { per_nexus: usize::MAX, total: usize::MAX },
        task_aborted_status: false,
        removable,
        saved: None,
    }
}

/// Converts to the engine's login policy.
pub fn authentication(authentication: &Authentication) -> LoginAuthentication {
    match authentication {
        Authentication::None => LoginAuthentication::NotRequired,
        Authentication::Chap { users, mutual } => {
            let users: Vec<_> = users.iter().map(credentials).collect();
            LoginAuthentication::Chap(ChapPolicy::new(users, mutual.as_ref().map(credentials)))
        }
    }
}

fn credentials(credential: &Credential) -> ChapCredentials {
    ChapCredentials { name: credential.name.clone(), secret: credential.secret.for_login() }
}
