//! The embedded target's addresses and life cycle.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use lunkeep_common::name::IscsiName;

use super::error;
use super::plan::Plan;
use super::ports::Ports;
use super::running::Running;
use crate::server::{ServerHandle, SessionSelector};

/// An iSCSI target for tests, on a free port of 127.0.0.1. It supports reservations and claims, and can inject
/// faults, restart and lose power.
///
/// [`memory`](Self::memory) and [`image`](Self::image) serve one LUN without authentication, and
/// [`builder`](Self::builder) describes any other target.
///
/// It runs on threads of its own, and its methods block until they are done. So synchronous and asynchronous tests
/// can both use it. Dropping it ends its sessions, flushes the disks and frees the port.
#[derive(Debug)]
pub struct EmbeddedTarget {
    name: IscsiName,
    url: String,
    portal: SocketAddr,
    /// The running server, or else the last one.
    handle: ServerHandle,
    running: Option<Running>,
    plan: Arc<Plan>,
    ports: Ports,
}

impl EmbeddedTarget {
    pub(super) fn launch(plan: Plan, ports: Ports) -> io::Result<Self> {
        let plan = Arc::new(plan);
        let running = ports.lend(|| Running::start(plan.clone()))?;
        let name = running.started.name.clone();
        let portal = ports.addresses()[0];
        let url = url_of(portal, &name, 0);
        let handle = running.started.server.clone();
        Ok(Self { name, url, portal, handle, running: Some(running), plan, ports })
    }

    /// The URL of LUN 0, `iscsi://127.0.0.1:PORT/NAME/0`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The URL of LUN `number`, through the first portal.
    #[must_use]
    pub fn lun_url(&self, number: u16) -> String {
        url_of(self.portal, &self.name, number)
    }

    /// The URLs of LUN `number`, one for each portal.
    #[must_use]
    pub fn path_urls(&self, number: u16) -> Vec<String> {
        self.portals().iter().map(|portal| url_of(*portal, &self.name, number)).collect()
    }

    /// The target's iSCSI name.
    #[must_use]
    pub const fn name(&self) -> &IscsiName {
        &self.name
    }

    /// The first address on which it listens.
    #[must_use]
    pub const fn portal(&self) -> SocketAddr {
        self.portal
    }

    /// All addresses on which it listens.
    #[must_use]
    pub fn portals(&self) -> &[SocketAddr] {
        self.ports.addresses()
    }

    /// The server, to list sessions or do anything else that has no method here. Its methods that start timers
    /// must be called within a tokio runtime.
    ///
    /// A handle belongs to one run of the server. A [restart](Self::restart) forgets the changes that were made
    /// through it, and has a new handle.
    #[must_use]
    pub const fn server(&self) -> &ServerHandle {
        &self.handle
    }

    /// Stops the server as if its process had died: connections break without notice, and faults end. Writes
    /// that have completed are kept, flushed or not; [`cut_power`](Self::cut_power) is what loses them.
    ///
    /// Until [`restart`](Self::restart), the images are closed, and the ports refuse connections but stay
    /// reserved. Stopping a stopped target does nothing.
    ///
    /// # Errors
    /// Fails if I/O does not complete within 10 seconds, or an image cannot be closed. The target is stopped anyway.
    pub fn stop(&mut self) -> io::Result<()> {
        let Some(running) = self.running.take() else { return Ok(()) };
        let broken = running.wait_for(break_connections(self.handle.clone(), self.name.clone()));
        broken.and(running.stop())
    }

    /// [Stops](Self::stop) the server if it runs, and starts it again with the same ports, data, identities and
    /// reservations.
    ///
    /// # Errors
    /// As [`stop`](Self::stop), or why an image can no longer be served. The target is then stopped.
    pub fn restart(&mut self) -> io::Result<()> {
        self.stop()?;
        let running = self.ports.lend(|| Running::start(self.plan.clone()))?;
        self.handle = running.started.server.clone();
        self.running = Some(running);
        Ok(())
    }

    pub(super) fn running(&self) -> io::Result<&Running> {
        self.running.as_ref().ok_or_else(error::stopped)
    }
}

impl Drop for EmbeddedTarget {
    fn drop(&mut self) {
        if let Some(running) = self.running.take() {
            // A failure to close a disk has been logged, and a panic has been printed.
            drop(running.stop());
        }
    }
}

fn url_of(portal: SocketAddr, name: &IscsiName, number: u16) -> String {
    format!("iscsi://{portal}/{name}/{number}")
}

/// The portals close first, so that no initiator logs in again to the server that is about to end.
async fn break_connections(server: ServerHandle, name: IscsiName) {
    for portal in server.portals() {
        server.remove_portal(portal).await;
    }
    let _ = server.disconnect(&SessionSelector::Target(name));
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    /// The health monitor and `lun reopen` may both do this to an overwritten LUN.
    #[test]
    fn claims_can_be_ended_from_two_threads_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join("disk.raw");
        std::fs::write(&image, [0; 4096]).unwrap();
        let target = EmbeddedTarget::image(&image).unwrap();
        let name = target.url().rsplit('/').nth(1).unwrap().parse().unwrap();
        let end_claims = || (0..20).try_for_each(|_| target.server().end_claims(&name, 0));
        let results = thread::scope(|scope| {
            [scope.spawn(end_claims), scope.spawn(end_claims)].map(|thread| thread.join().unwrap())
        });
        assert_eq!(results, [Ok(()), Ok(())]);
    }
}
