//! The NBD exports and block devices through which COMMAND reaches the claimed disks.

use std::ffi::OsString;
use std::io;
use std::sync::Arc;

use futures_util::future::{join_all, select_all};
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;

use super::super::failure::Failure;
use super::super::place::Place;
use super::Arguments;
use super::device::Device;
use super::report::Access;
use crate::api::claim_set::ClaimSet;
use crate::block::BlockDevice as _;
use crate::cluster::claim::driver::Claimed;
use crate::nbd::{Export, Server};
use crate::tasks;

/// One export for each disk, in the order of the URLs.
pub(super) struct Exports(Vec<Exported>);

struct Exported {
    name: String,
    lun: Claimed,
    place: Place,
    end: CancellationToken,
    writes_lost: CancellationToken,
    serving: JoinHandle<io::Result<()>>,
    device: Option<Device>,
}

/// Why an export can no longer be used.
pub(super) enum Fault {
    /// The target has lost writes that could not be replayed.
    WritesLost,
    Device(Failure),
}

impl Exports {
    pub(super) fn start(arguments: &Arguments, set: &ClaimSet) -> Result<Self, Failure> {
        let mut exports = Self(Vec::new());
        for (index, (disk, lun)) in arguments.disks.iter().zip(set.disks()).enumerate() {
            let (place, socket) = Place::bind(arguments.socket.get(index).map(AsRef::as_ref))?;
            let geometry = lun.geometry();
            let export = Export {
                name: String::new(),
                description: format!("{} at {}", geometry.identity, disk.url.portal),
                read_only: geometry.read_only,
                device: Arc::new(lun.clone()),
            };
            let server = Server::new(socket, export)?;
            exports.0.push(Exported {
                name: arguments.name(index),
                lun: lun.clone(),
                place,
                end: server.end(),
                writes_lost: server.writes_lost(),
                serving: tasks::spawn(server.run()),
                device: None,
            });
        }
        Ok(exports)
    }

    /// Provides the block devices of `--device`. After a failure, those that exist must still be detached.
    pub(super) async fn attach(&mut self, arguments: &Arguments) -> Result<(), Failure> {
        for (disk, link) in self.0.iter_mut().zip(&arguments.device) {
            disk.device = Some(Device::attach(link, &disk.place.path, arguments.patience().as_secs()).await?);
        }
        Ok(())
    }

    /// The variables of each disk, named as the node daemon names them, and the first disk's without a suffix.
    pub(super) fn variables(&self) -> Vec<(String, OsString)> {
        let names: Vec<_> = self.0.iter().map(|disk| disk.name.as_str()).collect();
        let mut variables = vec![("LUNKEEP_LUNS".to_owned(), names.join(" ").into())];
        for (index, disk) in self.0.iter().enumerate() {
            let device = disk.device.as_ref().map(|device| ("LUNKEEP_DEVICE", device.link().into()));
            for (variable, value) in disk.place.variables("").into_iter().chain(device) {
                if index == 0 {
                    variables.push((variable.to_owned(), value.clone()));
                }
                variables.push((format!("{variable}_{}", disk.name), value));
            }
        }
        variables
    }

    pub(super) fn access(&self) -> Vec<Access> {
        let access = |disk: &Exported| Access {
            name: disk.name.clone(),
            status: disk.lun.status(),
            socket: disk.place.path.display().to_string(),
            uri: disk.place.uri(""),
            device: disk.device.as_ref().map(|device| device.link().display().to_string()),
        };
        self.0.iter().map(access).collect()
    }

    /// Waits until any export fails. Cancel-safe.
    pub(super) async fn fault(&mut self) -> Fault {
        select_all(self.0.iter_mut().map(|disk| Box::pin(disk.fault()))).await.0
    }

    pub(super) fn has_lost_writes(&self) -> bool {
        self.0.iter().any(|disk| disk.writes_lost.is_cancelled())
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
        self.0.iter().for_each(|disk| disk.end.cancel());
        join_all(self.0.iter_mut().map(|disk| &mut disk.serving)).await.into_iter().collect()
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
            () = self.writes_lost.cancelled() => Fault::WritesLost,
            failure = failed => Fault::Device(failure),
        }
    }
}
