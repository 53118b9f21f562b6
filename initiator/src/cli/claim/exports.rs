//! The NBD exports and block devices through which COMMAND reaches the claimed disks.

use std::ffi::OsString;
use std::io;
use std::sync::Arc;

use futures_util::future::{join_all, select_all};
use tokio::task::JoinError;

use super::super::failure::Failure;
use super::super::place::Place;
use super::Arguments;
use super::device::Device;
use super::report::Access;
use crate::api::open_set::OpenSet;
use crate::block::BlockDevice as _;
use crate::cluster::claim::driver::Claimed;
use crate::nbd::claimed::{self, ExportedDisk};

/// One export for each disk, in the order of the URLs.
pub(super) struct Exports(Vec<Exported>);

struct Exported {
    lun: Claimed,
    export: ExportedDisk,
    /// Keeps the socket's temporary directory.
    _place: Place,
    device: Option<Device>,
}

/// Why an export can no longer be used.
pub(super) enum Fault {
    /// The target has lost writes that could not be replayed.
    WritesLost,
    Device(Failure),
}

impl Exports {
    pub(super) fn start(arguments: &Arguments, set: &OpenSet) -> Result<Self, Failure> {
        let mut exports = Self(Vec::new());
        for (index, (disk, lun)) in arguments.disks.iter().zip(set.disks()).enumerate() {
            let (place, socket) = Place::bind(arguments.socket.get(index).map(AsRef::as_ref))?;
            let description = format!("{} at {}", lun.geometry().identity, disk.url.portal);
            let export =
                ExportedDisk::start(arguments.name(index), socket, description, Arc::new(lun.clone()))?;
            exports.0.push(Exported { lun: lun.clone(), export, _place: place, device: None });
        }
        Ok(exports)
    }

    /// Provides the block devices of `--device`. After a failure, those that exist must still be detached.
    pub(super) async fn attach(&mut self, arguments: &Arguments) -> Result<(), Failure> {
        for (disk, link) in self.0.iter_mut().zip(&arguments.device) {
            let device = Device::start(link, disk.export.socket(), arguments.patience().as_secs())?;
            disk.device.insert(device).ready().await?;
        }
        Ok(())
    }

    /// The environment variables that lead COMMAND to the disks.
    pub(super) fn variables(&self) -> Vec<(String, OsString)> {
        let exports: Vec<_> = self.0.iter().map(|disk| &disk.export).collect();
        let mut variables = claimed::variables(&exports);
        for (index, disk) in self.0.iter().enumerate() {
            if let Some(device) = &disk.device {
                let name = disk.export.name();
                variables.extend(claimed::disk_variable("LUNKEEP_DEVICE", index, name, device.link().into()));
            }
        }
        variables
    }

    pub(super) fn access(&self) -> Vec<Access> {
        let access = |disk: &Exported| Access {
            name: disk.export.name().to_owned(),
            status: disk.lun.status(),
            socket: disk.export.socket().display().to_string(),
            uri: disk.export.uri(),
            device: disk.device.as_ref().map(|device| device.link().display().to_string()),
        };
        self.0.iter().map(access).collect()
    }

    /// Waits until any export fails. Cancel-safe.
    pub(super) async fn fault(&mut self) -> Fault {
        select_all(self.0.iter_mut().map(|disk| Box::pin(disk.fault()))).await.0
    }

    pub(super) fn has_lost_writes(&self) -> bool {
        self.0.iter().any(|disk| disk.export.has_lost_writes())
    }

    /// Fails all pending and later I/O of the block devices.
    pub(super) fn abort_devices(&mut self) {
        self.devices().for_each(Device::abort);
    }

    /// Flushes and removes the block devices, and returns the first failure.
    pub(super) async fn detach(&mut self) -> Result<(), Failure> {
        join_all(self.devices().map(Device::detach)).await.into_iter().collect()
    }

    /// Ends the NBD servers, and returns the first failure.
    pub(super) async fn stop(&mut self) -> Result<io::Result<()>, JoinError> {
        join_all(self.0.iter_mut().map(|disk| disk.export.stop())).await.into_iter().collect()
    }

    fn devices(&mut self) -> impl Iterator<Item = &mut Device> {
        self.0.iter_mut().filter_map(|disk| disk.device.as_mut())
    }
}

impl Exported {
    async fn fault(&mut self) -> Fault {
        let failed = async {
            match &mut self.device {
                Some(device) => device.failed().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            true = self.export.loses_writes() => Fault::WritesLost,
            failure = failed => Fault::Device(failure),
        }
    }
}
