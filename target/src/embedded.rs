//! A target inside the caller's process, for tests.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use lunkeep_common::name::{IscsiName, PortalGroupTag};
use tokio::sync::oneshot;

use crate::image::{self, MemoryFile, raw};
use crate::server::config::{LunConfig, PortalConfig, ReservationConfig, ServerConfig, UnitConfig};
use crate::server::{Server, ServerHandle};
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::spec::Control;
use crate::store::known_disks::KnownDisks;
use crate::store::{MemoryParameters, Naa};
use crate::volume::lun::Prepared;
use crate::volume::open::server_config::{device_config, server_config};

const MEMORY_TARGET_NAME: &str = "iqn.2026-11.org.lunkeep:embedded:memory";

/// How long a drop waits for I/O in flight.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// An iSCSI target with one LUN, on a free port of 127.0.0.1 and without authentication. It supports
/// reservations and claims.
///
/// It runs on threads of its own, so synchronous and asynchronous tests can both use it. Dropping it ends its
/// sessions, flushes the disk and frees the port.
#[derive(Debug)]
pub struct EmbeddedTarget {
    url: String,
    portal: SocketAddr,
    handle: ServerHandle,
    /// Dropping the sender stops the thread.
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl EmbeddedTarget {
    /// Serves `size` bytes of zeros in blocks of 512 bytes. Only written blocks use memory.
    ///
    /// # Errors
    /// `InvalidInput` if `size` is not a positive multiple of 512, or an OS error from starting the server.
    pub fn memory(size: u64) -> io::Result<Self> {
        if size == 0 || !size.is_multiple_of(raw::USUAL_BLOCK.into()) {
            let reason = format!("invalid disk size {size}: it must be a positive multiple of 512 bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        }
        let file = Arc::new(MemoryFile::with_len(size));
        let disk = raw::open_with_blocks(file, image::Access::ReadWrite, raw::USUAL_BLOCK)
            .map_err(io::Error::other)?;
        let naa = Naa::generate(getrandom::u64().map_err(io::Error::other)?.to_be_bytes());
        let unit = Arc::new(UnitConfig {
            device: device_config(disk.geometry(), (naa, &naa.to_string()), false),
            disk,
            reservations: ReservationConfig::in_memory(),
            parameters: Arc::new(MemoryParameters::default()),
        });
        let name = MEMORY_TARGET_NAME.parse().map_err(io::Error::other)?;
        let (mut config, prepared) = prepare(Some(name), None)?;
        config.targets[0].luns.push(LunConfig::new(0, unit));
        Self::start(config, prepared)
    }

    /// Serves an existing raw, VHD or VHDX image as `lunkeep-target serve --disk PATH` does. Its identity and
    /// reservations are kept in `PATH.lunkeep`.
    ///
    /// # Errors
    /// `NotFound` for a missing image; otherwise why it cannot be served.
    pub fn image(path: impl AsRef<Path>) -> io::Result<Self> {
        let path = path.as_ref();
        path.metadata()
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        let lun = LunSettings::of(path);
        let (config, prepared) = prepare(None, Some(lun))?;
        Self::start(config, prepared)
    }

    /// The LUN's URL, `iscsi://127.0.0.1:PORT/NAME/0`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The address on which it listens.
    #[must_use]
    pub const fn portal(&self) -> SocketAddr {
        self.portal
    }

    /// The server, to list sessions or inject faults. Methods that start timers must be called within a tokio
    /// runtime.
    #[must_use]
    pub const fn server(&self) -> &ServerHandle {
        &self.handle
    }

    fn start(config: ServerConfig, prepared: Prepared) -> io::Result<Self> {
        let name = config.targets[0].name.clone();
        let (stop, stopped) = oneshot::channel();
        let (report, started) = mpsc::channel();
        let thread = thread::Builder::new().name("lunkeep-target".into()).spawn(move || {
            let serve = async {
                let server = Server::start(config).await.map_err(io::Error::other)?;
                drop(report.send(Ok((server.portals()[0], server.handle()))));
                drop(stopped.await);
                server.shutdown(SHUTDOWN_TIMEOUT).await;
                Ok(())
            };
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
            let served = runtime.and_then(|runtime| runtime.block_on(serve));
            for (path, error) in prepared.close() {
                tracing::error!(image = %path.display(), %error, "cannot close the image");
            }
            if let Err(error) = served {
                drop(report.send(Err(error)));
            }
        })?;
        let (portal, handle) = started.recv().map_err(io::Error::other)??;
        Ok(Self { url: format!("iscsi://{portal}/{name}/0"), portal, handle, running: Some((stop, thread)) })
    }
}

impl Drop for EmbeddedTarget {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // A panic in the thread has already been printed.
            drop(thread.join());
        }
    }
}

/// One target on one loopback portal, with `lun` opened as LUN 0.
fn prepare(name: Option<IscsiName>, lun: Option<LunSettings>) -> io::Result<(ServerConfig, Prepared)> {
    let listen = (Ipv4Addr::LOCALHOST, 0).into();
    let target = TargetSpec {
        name,
        luns: lun.map(|lun| (0, LunSource::Image(lun))).into_iter().collect(),
        ..TargetSpec::default()
    };
    let spec = ServeSpec {
        portals: vec![PortalConfig { listen, announce: None, group: PortalGroupTag(1) }],
        default_portals: false,
        targets: vec![target],
        control: Control::Absent,
        ..ServeSpec::default()
    };
    let (prepared, _) = Prepared::open_all(&spec).map_err(io::Error::other)?;
    let config = server_config(&spec, &prepared, KnownDisks::default()).map_err(io::Error::other)?;
    Ok((config, prepared))
}

#[cfg(test)]
mod tests {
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
