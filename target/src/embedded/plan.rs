//! What an embedded target serves, in the terms of the settings model that `serve` uses too.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use lunkeep_common::name::{IscsiName, PortalGroupTag};

use super::luns::PlannedLun;
use crate::server::config::{LunConfig, PortalConfig, ServerConfig};
use crate::settings::access::AccessRules;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::spec::Control;
use crate::store::known_disks::KnownDisks;
use crate::volume::lun::Prepared;
use crate::volume::open::server_config::server_config;

/// Everything that a start needs. It outlives each server, and so do the memory LUNs in it.
#[derive(Debug)]
pub(super) struct Plan {
    spec: ServeSpec,
    /// The settings model knows only images.
    memory_luns: Vec<LunConfig>,
}

impl Plan {
    /// One target, whose `luns` are numbered from 0. Without a `name`, it has the one stored with LUN 0.
    pub(super) fn new(
        name: Option<IscsiName>,
        luns: Vec<PlannedLun>,
        access: AccessRules,
        addresses: &[SocketAddr],
    ) -> Self {
        let mut memory_luns = Vec::new();
        let mut images = BTreeMap::new();
        for (number, lun) in (0..=u16::MAX).zip(luns) {
            match lun {
                PlannedLun::Memory(unit) => memory_luns.push(LunConfig::new(number, unit)),
                PlannedLun::Image(settings) => {
                    images.insert(number, LunSource::Image(*settings));
                }
            }
        }
        let mut portals = Vec::new();
        for (group, &listen) in (1..=u16::MAX).zip(addresses) {
            portals.push(PortalConfig { listen, announce: None, group: PortalGroupTag(group) });
        }
        let spec = ServeSpec {
            portals,
            default_portals: false,
            targets: vec![TargetSpec { name, luns: images, access, ..TargetSpec::default() }],
            control: Control::Absent,
            faults: true,
            ..ServeSpec::default()
        };
        Self { spec, memory_luns }
    }

    /// Opens the images. Pass the result to [`Self::close`] afterwards.
    pub(super) fn open(&self) -> io::Result<Prepared> {
        let (prepared, failed) = Prepared::open_all(&self.spec).map_err(io::Error::other)?;
        // A server would go on without a LUN that lacks space, but a test needs all that it has asked for.
        if let Some(lun) = failed.values().next() {
            drop(self.close(&prepared));
            return Err(io::Error::other(format!("{}: {}", lun.path.display(), lun.refusal)));
        }
        Ok(prepared)
    }

    pub(super) fn server_config(&self, prepared: &Prepared) -> io::Result<ServerConfig> {
        let mut config =
            server_config(&self.spec, prepared, KnownDisks::default()).map_err(io::Error::other)?;
        config.targets[0].luns.extend(self.memory_luns.iter().cloned());
        Ok(config)
    }

    /// Flushes every disk, and closes the images. Logs each failure, and returns the last.
    pub(super) fn close(&self, prepared: &Prepared) -> io::Result<()> {
        let mut outcome = Ok(());
        for lun in &self.memory_luns {
            if let Err(error) = lun.unit.disk.flush() {
                tracing::error!(lun = lun.number, %error, "cannot flush the disk");
                outcome = Err(io::Error::other(error));
            }
        }
        for (path, error) in prepared.close() {
            tracing::error!(image = %path.display(), %error, "cannot close the image");
            outcome = Err(io::Error::other(format!("cannot close {}: {error}", path.display())));
        }
        outcome
    }
}
