//! Tells the running guest that a LUN has grown.
//!
//! An NBD connection keeps the size with which it began. So a new connection is made regularly to learn the
//! size, and when that has changed, QEMU gets a new NBD node in place of the old one.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use lunkeep_common::nbd_wire::{Command, Request};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::error::Error;
use super::guest::{Channel, Guest, Lun};
use super::migration;
use super::qmp::{Qmp, RunState};
use crate::cli::output;
use crate::nbd::negotiate;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What QEMU has of one LUN.
struct Disk<'a> {
    lun: &'a Lun,
    /// The number of the NBD node that is in use.
    generation: u32,
    /// The size that the guest was last told. It is unknown at first, because a guest that has migrated here may
    /// have missed a growth, although this QEMU has had the new size from its start.
    announced: Option<u64>,
    /// Whether the last attempt has failed, so that a lasting failure is logged only once.
    is_failing: bool,
}

/// Keeps the guest's disks as large as their LUNs. `resumed` is notified whenever the guest begins to run.
pub(super) async fn follow(guest: &Guest, resumed: &Notify) -> Infallible {
    let mut disks = Vec::new();
    for lun in &guest.luns {
        disks.push(Disk { lun, generation: 0, announced: None, is_failing: false });
    }
    resumed.notified().await;
    loop {
        for disk in &mut disks {
            disk.check(guest).await;
        }
        drop(timeout(CHECK_INTERVAL, resumed.notified()).await);
    }
}

impl Disk<'_> {
    async fn check(&mut self, guest: &Guest) {
        // A LUN that is unavailable is the daemon's concern.
        let Ok(size) = export_size(self.lun).await else { return };
        if self.announced.is_some_and(|announced| announced >= size) {
            return;
        }
        match self.announce(guest, size).await {
            Ok(()) | Err(Error::NotRunning | Error::Closed) => self.is_failing = false,
            Err(_) if self.is_failing => {}
            Err(error) => {
                self.is_failing = true;
                let name = &self.lun.name;
                output::line(format_args!(
                    "cannot resize the guest's disk {name}: {error}. The guest sees the new size after a move"
                ));
            }
        }
    }

    /// Does nothing unless the guest runs and is not migrating.
    async fn announce(&mut self, guest: &Guest, size: u64) -> Result<(), Error> {
        // No migration can begin while this connection is open.
        let mut qmp = Qmp::connect(&guest.socket(Channel::Actions)).await?;
        if migration::query(&mut qmp).await?.is_in_progress() || qmp.run_state().await? != RunState::Running {
            return Ok(());
        }
        let has_grown = self.node_size(&mut qmp).await? < size;
        if has_grown {
            self.replace_connection(&mut qmp).await?;
        }
        // The NBD node has this size by now, so QEMU only notifies the guest.
        qmp.execute_with("block_resize", json!({ "node-name": self.lun.node_name(), "size": size })).await?;
        self.announced = Some(size);
        if has_grown {
            output::line(format_args!("the guest's disk {} has grown to {} MiB", self.lun.name, size >> 20));
        }
        Ok(())
    }

    async fn node_size(&self, qmp: &mut Qmp) -> Result<u64, Error> {
        let name = self.lun.nbd_node_name(self.generation);
        let nodes = qmp.execute_with("query-named-block-nodes", json!({ "flat": true })).await?;
        let node = nodes.as_array().into_iter().flatten().find(|node| node["node-name"] == name);
        Ok(node.and_then(|node| node["image"]["virtual-size"].as_u64()).unwrap_or(0))
    }

    async fn replace_connection(&mut self, qmp: &mut Qmp) -> Result<(), Error> {
        let old = self.generation;
        let new = old.wrapping_add(1);
        qmp.execute_with("blockdev-add", self.lun.nbd_node(new)).await?;
        // QEMU completes and flushes the requests on the old connection first.
        let reopened =
            qmp.execute_with("blockdev-reopen", json!({ "options": [self.lun.raw_node(new)] })).await;
        let mut unused = new;
        if reopened.is_ok() {
            self.generation = new;
            unused = old;
        }
        qmp.execute_with("blockdev-del", json!({ "node-name": self.lun.nbd_node_name(unused) })).await?;
        reopened.map(drop)
    }
}

/// The size that a new connection to the LUN's export gets.
async fn export_size(lun: &Lun) -> io::Result<u64> {
    let mut stream = UnixStream::connect(&lun.socket).await?;
    let export = negotiate(&mut stream).await?;
    let goodbye = Request { flags: 0, command: Command::Disconnect, cookie: 0, offset: 0, len: 0 };
    stream.write_all(&goodbye.encode()).await?;
    Ok(export.size)
}
