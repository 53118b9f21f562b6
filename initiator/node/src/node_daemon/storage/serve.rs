//! Exports a group's LUNs over NBD while it runs on this node, and parks them afterwards.

use std::fs::DirBuilder;
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;
use std::time::Duration;

use lunkeep_common::scsi::persistent::Key;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::served::Served;
use super::witnessed::{Witnessed, WriteHistory};
use super::{Task, Unit, UnitEvent};
use crate::block::{BlockDevice, Cause, Io};
use crate::cluster::claim::Phase;
use crate::cluster::claim::driver::{ClaimError, Claimed, SetDisk as _};
use crate::cluster::lock::driver::{AcquireError, Locks, LocksConfig};
use crate::cluster::redirect::Route;
use crate::cluster::redirect::driver::Redirected;
use crate::limits::PARK_LIMIT;
use crate::nbd::claimed::{self, ExportedDisk};
use crate::nbd::{ExportError, FailedWrite, Socket, SocketError};
use crate::node_daemon::error::FileError;
use crate::tasks;

/// Why a claimed LUN cannot be exported.
#[derive(Debug, thiserror::Error)]
pub(super) enum ServeError {
    #[error("there is no session")]
    NoSession,
    #[error(transparent)]
    Directory(#[from] FileError),
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error(transparent)]
    Locks(#[from] AcquireError),
    #[error(transparent)]
    Export(#[from] ExportError),
}

/// Why a LUN was not parked. Its session must then be replaced.
#[derive(Debug, thiserror::Error)]
enum ParkError {
    #[error("it cannot be parked without a session")]
    NoSession,
    #[error("an attempt to claim it has not ended")]
    Claiming,
    #[error("the claim was already lost")]
    Lost,
    #[error(transparent)]
    Claim(ClaimError),
    #[error("the target did not answer within {} s", PARK_LIMIT.as_secs())]
    Timeout,
}

impl Task {
    /// Exports each LUN on its own socket.
    pub(super) fn serve(&mut self) -> Result<(), ServeError> {
        (self.dying, self.end) = (false, CancellationToken::new());
        if !self.context.sockets.exists() {
            // Recreate the socket directory, which was removed after the daemon started.
            let made = DirBuilder::new().mode(0o700).create(&self.context.sockets);
            made.map_err(FileError::at(&self.context.sockets))?;
        }
        for (number, unit) in self.units.iter_mut().enumerate() {
            let claimed = unit.claimed.clone().ok_or(ServeError::NoSession)?;
            let path = self.context.sockets.join(format!("{}-{number}.sock", self.group));
            let socket = Socket::bind(&path)?;
            let geometry = claimed.geometry();
            unit.suspended = false;
            if self.shared {
                unit.locks = Some(Locks::start(Arc::new(claimed.clone()), LocksConfig::default())?);
            }
            let mut device: Arc<dyn BlockDevice> = Arc::new(claimed);
            if self.redirects {
                let (redirected, mut wanted) = Redirected::new(self.context.node, Key::default(), device);
                let unit_events = self.unit_events.clone();
                tasks::spawn(async move {
                    while let Some(action) = wanted.recv().await {
                        drop(unit_events.send((number, UnitEvent::Wanted(action))));
                    }
                });
                unit.device = Some(redirected.clone());
                unit.history = WriteHistory::default();
                let (history, block_len) = (unit.history.clone(), geometry.block_len as usize);
                device = Arc::new(Witnessed { device: Arc::new(redirected), history, block_len });
            }
            let device = Arc::new(Served { device, end: self.end.clone() });
            let export = ExportedDisk::start(unit.spec.variable(), socket, geometry.identity, device)?;
            let loses_writes = export.loses_writes();
            let unit_events = self.unit_events.clone();
            tasks::spawn(async move {
                if loses_writes.await {
                    drop(unit_events.send((number, UnitEvent::WritesLost)));
                }
            });
            unit.export = Some(export);
            unit.adopt_claim();
        }
        Ok(())
    }

    /// The environment variables that lead the resources to the exports.
    pub(super) fn environment(&self) -> Vec<(String, String)> {
        let exports: Vec<_> = self.units.iter().filter_map(|unit| unit.export.as_ref()).collect();
        let variables = claimed::variables(&exports).into_iter();
        variables.map(|(name, value)| (name, value.display().to_string())).collect()
    }

    /// Fails all requests if the group's programs are being killed while a LUN is unreachable, or has yet to be
    /// handed to this node. A process that is blocked on that LUN cannot die until its I/O completes.
    pub(super) fn fail_io_if_dying(&self) {
        let is_unreachable = self.units.iter().any(|unit| unit.suspended && !unit.up);
        if self.dying && (is_unreachable || self.migrating.source.is_some()) {
            self.end.cancel();
        }
    }

    /// Closes the sockets and parks the claimed LUNs. Returns a description of any problems.
    pub(super) async fn leave(&mut self) -> String {
        self.holds = false;
        self.migrating.stop().await;
        let mut trouble = self.leave_units(1..self.units.len()).await;
        // Park the first LUN last, so that the next owner does not fence a LUN that is still being flushed.
        trouble.extend(self.leave_units(0..1).await);
        trouble.join("; ")
    }

    /// Stops exporting one LUN, whether to local resources or to another node, and releases (parks) its
    /// claim.
    pub(super) async fn leave_unit(&mut self, number: usize) {
        self.leave_units(number..number + 1).await;
    }

    /// Stops serving and parks several LUNs concurrently. Returns any problems.
    async fn leave_units(&mut self, numbers: Range<usize>) -> Vec<String> {
        let units = self.units.iter_mut().enumerate().filter(|(number, _)| numbers.contains(number));
        let leaving: Vec<_> = units.map(|(number, unit)| (number, tasks::spawn(unit.leave()))).collect();
        let mut troubles = Vec::new();
        for (number, left) in leaving {
            // The task fails only while the runtime shuts down.
            let Ok((lost, parked)) = left.await else { continue };
            if parked.is_err() {
                self.open(number, Duration::ZERO);
            }
            let target = &self.units[number].spec.url.target;
            let texts = lost.into_iter().chain(parked.err().map(|error| error.to_string()));
            troubles.extend(texts.map(|text| format!("{target}: {text}")));
        }
        troubles
    }
}

impl Unit {
    /// Notes what a redirection needs to know of the claim. A successor exports the LUN before it has one.
    pub(super) fn adopt_claim(&mut self) {
        let Some(claimed) = &self.claimed else { return };
        self.content_id = claimed.content_id();
        if let (Some(device), Some(key)) = (&self.device, claimed.status().borrow().key) {
            device.granted(key);
        }
    }

    /// Stops exporting the LUN and releases (parks) its claim. Returns which writes were lost, if any, and the result
    /// of [`park`].
    fn leave(&mut self) -> impl Future<Output = (Option<String>, Result<(), ParkError>)> + Send + 'static {
        self.set_monitor(None);
        let device = self.device.take();
        let export = self.export.take();
        let locks = self.locks.take();
        let loan = self.loan.take();
        let claimed = self.claimed.clone();
        let suspended = std::mem::take(&mut self.suspended);
        async move {
            if let Some(device) = device.as_ref().filter(|device| device.route() != Route::Direct) {
                // Fail redirected requests before stopping the NBD server. They may be waiting for a path to
                // the target, and the programs that issued them have exited.
                device.end("this node has released the claim");
            }
            let mut failed_write = None;
            if let Some(mut export) = export {
                // Limit the wait, since the NBD clients are dead. Requests that do not complete in time end
                // when the session closes.
                let stopped = timeout(PARK_LIMIT, export.stop()).await;
                // A fenced node's last writes are refused by design. The LUN is as after a power failure, and
                // lacks nothing that a flush had confirmed.
                if let Ok(Ok(Err(error))) = stopped
                    && !FailedWrite::is_lost_claim(&error)
                {
                    failed_write = Some(error.to_string());
                }
            }
            if let Some(device) = device {
                device.end("this node has released the claim");
            }
            drop(locks);
            if let Some(loan) = loan {
                loan.end.cancel();
                drop(timeout(PARK_LIMIT, loan.server).await);
            }
            let Some(claimed) = claimed else { return (None, Ok(())) };
            let parked = park(&claimed, suspended, &mut failed_write).await;
            (failed_write, parked)
        }
    }
}

/// Flushes a claimed LUN and parks it, so that another node can claim it. Sets `lost` if the flush reveals
/// lost writes.
async fn park(claimed: &Claimed, suspended: bool, lost: &mut Option<String>) -> Result<(), ParkError> {
    match claimed.phase() {
        Phase::Idle => {
            // This withdraws a successor's announcement.
            claimed.give_back().await;
            return Ok(());
        }
        Phase::Claiming => return Err(ParkError::Claiming),
        Phase::Lost => {}
        _ if claimed.lun().session().is_none() => return Err(ParkError::NoSession),
        _ => {}
    }
    let leaving = async {
        // Flush to detect writes that were lost in a target restart. The group's programs are dead, so
        // nothing else would report the loss.
        if let Err(error) = claimed.submit(Io::Flush).await
            && (matches!(error.cause, Cause::CacheLost) || error.cause.is_storage_failure())
        {
            *lost = Some(error.to_string());
        }
        claimed.park().await
    };
    match timeout(PARK_LIMIT, leaving).await.map_err(|_| ParkError::Timeout)? {
        // There was no claim to park.
        Err(ClaimError::Phase(_) | ClaimError::Lost(_)) if !suspended => Ok(()),
        Err(ClaimError::Phase(Phase::Lost)) => Err(ParkError::Lost),
        parked => parked.map_err(ParkError::Claim),
    }
}
