//! An in-process server with stallable media and configurable targets and portal groups.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use lunkeep_target::image::Disk;
use lunkeep_target::server::config::IoConfig;
use lunkeep_target::server::config::{LunConfig, ReservationConfig, ServerConfig, Settings, UnitConfig};
use lunkeep_target::store::{FileState, MemoryParameters, Naa};
use lunkeep_tests::gated_disk::GatedDisk;
use lunkeep_tests::in_process::{InProcess, memory_disk, portal_config, server_config, target_config};
use lunkeep_tests::unit;
use lunkeep_tests::wire::Peer;
use tokio::runtime::Builder;

use super::{GOOD, persistent_out};

/// The first target.
pub(super) const TARGET: &str = "iqn.2024-01.invalid.lunkeep:fence";
/// The second target, which exports the same logical units.
pub(super) const OTHER: &str = "iqn.2024-01.invalid.lunkeep:other";
pub(super) const BLOCK: usize = 512;

/// The configuration of a `FencingServer` test server.
pub(super) struct Setup {
    pub(super) settings: Settings,
    /// The targets. Each exports both LUNs, the second target in reverse order.
    pub(super) targets: &'static [&'static str],
    /// The portal group tags. The server gets one portal in each group.
    pub(super) groups: &'static [u16],
    /// The reservation store of LUN 0. The default is a file.
    pub(super) reservations: Option<ReservationConfig>,
    /// The disk that LUN 0's `GatedDisk` wraps. The default is a new memory disk.
    pub(super) medium: Option<Arc<dyn Disk>>,
    /// The parameter store of LUN 0. The default is a new in-memory one.
    pub(super) parameters: Option<Arc<MemoryParameters>>,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            settings: Settings::default(),
            targets: &[TARGET],
            groups: &[1],
            reservations: None,
            medium: None,
            parameters: None,
        }
    }
}

/// A test server on which writes to LUN 0 stall until its `GatedDisk` is opened. LUN 1 does not stall. The
/// server has two I/O threads, so two stalled writes occupy both.
pub(super) struct FencingServer {
    server: InProcess,
    pub(super) folder: tempfile::TempDir,
}

impl FencingServer {
    pub(super) fn new() -> Self {
        Self::of(Setup::default())
    }

    pub(super) fn with(change: impl FnOnce(&mut Settings)) -> Self {
        let mut setup = Setup::default();
        change(&mut setup.settings);
        Self::of(setup)
    }

    pub(super) fn of(setup: Setup) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .max_blocking_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let folder = tempfile::tempdir().unwrap();
        let disks = [setup.medium.unwrap_or_else(memory_disk), memory_disk()];
        let disks: Vec<_> = disks.into_iter().map(|disk| Arc::new(GatedDisk::new(disk))).collect();
        disks[1].open();
        let mut units: Vec<_> =
            (0..2).map(|number| unit_of(number, disks[usize::from(number)].clone(), folder.path())).collect();
        if let Some(reservations) = setup.reservations {
            units[0].reservations = reservations;
        }
        if let Some(parameters) = setup.parameters {
            units[0].parameters = parameters;
        }
        let units: Vec<_> = units.into_iter().map(Arc::new).collect();
        let target = |(turned, name): (bool, &&str)| {
            let lun = |number| LunConfig::new(number, units[usize::from(number ^ u16::from(turned))].clone());
            target_config(name, (0..2).map(lun).collect())
        };
        let config = ServerConfig {
            portals: setup.groups.iter().copied().map(portal_config).collect(),
            settings: setup.settings,
            ..server_config([false, true].into_iter().zip(setup.targets).map(target).collect())
        };
        Self { server: InProcess::start(runtime, config, IoConfig::default(), disks), folder }
    }

    /// The texts of the events about reservations.
    pub(super) fn reservation_events(&self) -> Vec<String> {
        let events = self.handle().events().after(0).into_iter();
        events.filter(|event| event.holder.is_some()).map(|event| event.text).collect()
    }

    /// Logs in and waits only for this LUN to become ready.
    pub(super) fn login_to(&self, isid: u16, lun: u8) -> Peer {
        let mut peer = Peer::login(self.portals[0], TARGET, isid);
        assert!(peer.is_ready(lun));
        peer
    }

    /// Two peers that are registered with the keys 1 and 2.
    pub(super) fn registered(&self) -> (Peer, Peer) {
        let (mut one, mut two) = (self.login(1), self.login(2));
        assert_eq!(persistent_out(&mut one, 0, 0, 0, 0, 1).status, GOOD);
        assert_eq!(persistent_out(&mut two, 0, 0, 0, 0, 2).status, GOOD);
        (one, two)
    }
}

impl Deref for FencingServer {
    type Target = InProcess;

    fn deref(&self) -> &InProcess {
        &self.server
    }
}

fn unit_of(number: u8, disk: Arc<GatedDisk>, folder: &Path) -> UnitConfig {
    let naa = Naa::from_random([number; 8]);
    let device = unit::device(&*disk, naa.to_bytes().to_vec(), format!("TEST{number}"));
    let store = Arc::new(FileState::new(folder.join(format!("{number}.json")), naa));
    let reservations = ReservationConfig { store, ..ReservationConfig::in_memory() };
    UnitConfig { device, disk, reservations, parameters: Arc::new(MemoryParameters::default()) }
}
