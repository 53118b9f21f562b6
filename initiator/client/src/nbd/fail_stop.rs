//! Stops an export permanently once its device has lost acknowledged writes.
//!
//! A device reports lost writes by failing a single flush. That is not enough for a file system: the error
//! may go to an application's `fdatasync`, and the file system then discards a journal that it still needs.
//! If every later request fails too, the disk is left as after a power failure, from which file systems
//! recover.
//!
//! A read must not return stale data before a flush has reported the loss. A device sends a warning event,
//! such as a reconnect, before it completes any later request. After a warning, all completions are therefore
//! delayed until a flush has succeeded.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use lunkeep_common::scsi::Asc;
use parking_lot::Mutex;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::broadcast::{self, Receiver};
use tokio_util::sync::CancellationToken;

use super::failed_writes::FailedWrites;
use crate::block::flush_queue::FlushQueue;
use crate::block::io::is_restart;
use crate::block::{
    Answer, BlockDevice, Cause, Event, ExtentsAnswer, Geometry, Io, IoError, Outcome, Refreshed,
};

/// A device wrapper, shared by all clients of an export, that fails every request once writes are lost.
#[derive(Clone)]
pub(super) struct FailStop {
    state: Arc<State>,
    flushes: Arc<FlushQueue>,
}

struct State {
    device: Arc<dyn BlockDevice>,
    lost: CancellationToken,
    events: Mutex<Receiver<Event>>,
    /// `warnings` counts device events, such as reconnects, that indicate that writes may have been lost.
    /// `cleared` counts the warnings after which a flush found no loss.
    warnings: AtomicU64,
    cleared: AtomicU64,
    /// These three fields count the modifying requests that need a flush to become durable: how many were
    /// submitted, how many have ended, and how many a successful flush has covered.
    submitted: AtomicU64,
    ended: AtomicU64,
    flushed: AtomicU64,
    failed_writes: FailedWrites,
}

/// Whether the event warns that writes may have been lost. A new session counts, because the unit attention
/// that reports a restart can itself be lost.
fn is_warning(event: &Event) -> bool {
    match event {
        Event::PathUp { .. } | Event::WriteLost { .. } | Event::FlushFailed => true,
        Event::UnitAttention { asc } => is_restart(*asc),
        _ => false,
    }
}

impl State {
    fn count_warnings(&self) -> u64 {
        let mut events = self.events.lock();
        loop {
            match events.try_recv() {
                // The LUN's content was replaced. A flush would not report that, so stop the export now.
                Ok(Event::WriteLost { sense }) if sense.asc == Asc::MEDIUM_MAY_HAVE_CHANGED => {
                    self.lost.cancel()
                }
                // Nothing is at risk, and checking with another flush would repeat for as long as flushes fail.
                Ok(Event::FlushFailed) if !self.is_dirty() => {}
                Ok(event) if !is_warning(&event) => {}
                Ok(_) | Err(TryRecvError::Lagged(_)) => drop(self.warnings.fetch_add(1, SeqCst)),
                Err(TryRecvError::Empty | TryRecvError::Closed) => return self.warnings.load(SeqCst),
            }
        }
    }

    fn is_dirty(&self) -> bool {
        self.flushed.load(SeqCst) != self.submitted.load(SeqCst)
    }

    fn check(&self, request: &'static str, outcome: Outcome) -> Result<(), IoError> {
        if self.lost.is_cancelled() {
            Err(IoError { request, outcome, cause: Cause::CacheLost })
        } else {
            Ok(())
        }
    }

    fn start_flush(self: Arc<Self>) -> Answer {
        let (covers, warnings) = (self.ended.load(SeqCst), self.count_warnings());
        let allowed = self.check("flush", Outcome::Unknown);
        let flush = allowed.map(|()| self.device.submit(Io::Flush));
        Box::pin(async move {
            let result = flush?.await;
            match &result {
                Ok(_) => {
                    self.flushed.fetch_max(covers, SeqCst);
                    self.cleared.fetch_max(warnings, SeqCst);
                    // Check the device's events again, because the LUN may have been reverted or restored
                    // while the flush was waiting for a reconnect.
                    self.count_warnings();
                    self.check("flush", Outcome::Unknown)?;
                }
                Err(IoError { cause: Cause::CacheLost, .. }) => self.lost.cancel(),
                Err(error) if error.cause.is_storage_failure() && self.is_dirty() => self.lost.cancel(),
                Err(_) => {}
            }
            result
        })
    }
}

/// A guard for an in-flight modifying request that needs a flush to become durable. Dropping it increments
/// `State::ended`.
struct Change(Arc<State>);

impl Drop for Change {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, SeqCst);
    }
}

impl FailStop {
    /// Wraps `device`, and cancels `lost` when writes are lost. Exports that share the token stop together.
    pub(super) fn new(device: Arc<dyn BlockDevice>, lost: CancellationToken) -> Self {
        let state = State {
            events: Mutex::new(device.events()),
            device,
            lost,
            warnings: 0.into(),
            cleared: 0.into(),
            submitted: 0.into(),
            ended: 0.into(),
            flushed: 0.into(),
            failed_writes: FailedWrites::default(),
        };
        Self { state: Arc::new(state), flushes: Arc::default() }
    }

    /// Detects lost writes even while no client sends requests. Returns when the device is closed.
    pub(super) async fn monitor(self) {
        let mut events = self.events();
        loop {
            drop(self.verify("flush").await);
            if events.recv().await == Err(RecvError::Closed) {
                return;
            }
        }
    }

    /// Whether a write was submitted that no successful flush has covered.
    pub(super) fn is_dirty(&self) -> bool {
        self.state.is_dirty()
    }

    /// The error of a failed write whose blocks have not been written since, if there is one.
    pub(super) fn failed_write(&self) -> Option<IoError> {
        self.state.failed_writes.first()
    }

    fn flush(&self) -> Answer {
        let state = self.state.clone();
        self.flushes.flush(|| state.start_flush())
    }

    /// Fails if writes were lost before this call, or if that cannot be determined.
    async fn verify(&self, request: &'static str) -> Result<(), IoError> {
        let state = &self.state;
        let warnings = state.count_warnings();
        if warnings > state.cleared.load(SeqCst) {
            // Flush even if this node has not written. On a shared LUN, it may have read other nodes'
            // unflushed writes, which can be lost too.
            if let Err(IoError { cause, .. }) = self.flush().await
                && state.is_dirty()
                // Ignore these errors, because they show that the flush reached the target. If writes had
                // been lost, the block device would have failed the flush without sending it.
                && !matches!(cause, Cause::ReservationConflict | Cause::ReadOnly | Cause::NotSupported)
            {
                return Err(IoError { request, outcome: Outcome::Unknown, cause });
            }
            state.cleared.fetch_max(warnings, SeqCst);
        }
        state.check(request, Outcome::Unknown)
    }

    async fn complete<T>(&self, request: &'static str, result: Result<T, IoError>) -> Result<T, IoError> {
        match &result {
            Ok(_) => self.verify(request).await?,
            // An error without sense data means that a helper node, which forwards this I/O over NBD,
            // returned EIO. NBD cannot signal lost writes separately, so flush to check for them.
            Err(IoError { cause: Cause::Device { sense: None, .. }, .. }) => {
                self.state.warnings.fetch_add(1, SeqCst);
                self.verify(request).await?;
            }
            Err(_) => {}
        }
        result
    }
}

impl BlockDevice for FailStop {
    fn geometry(&self) -> Geometry {
        self.state.device.geometry()
    }

    fn refresh(&self) -> Refreshed {
        self.state.device.refresh()
    }

    fn submit(&self, io: Io) -> Answer {
        let (request, this) = (io.name(), self.clone());
        if let Err(error) = self.state.check(request, Outcome::NotDone) {
            return Box::pin(std::future::ready(Err(error)));
        }
        if matches!(io, Io::Flush) {
            return self.flush();
        }
        let change = (io.changes_data() && !io.is_durable()).then(|| {
            self.state.submitted.fetch_add(1, SeqCst);
            Change(self.state.clone())
        });
        let write = self.state.failed_writes.begin(&io);
        let answer = self.state.device.submit(io);
        Box::pin(async move {
            let result = answer.await;
            drop(change);
            let result = this.complete(request, result).await;
            if let Some(write) = write {
                this.state.failed_writes.end(write, result.as_ref().err());
            }
            result
        })
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        let (answer, this) = (self.state.device.extents(range)?, self.clone());
        Some(Box::pin(async move { this.complete("block status", answer.await).await }))
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.state.device.events()
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use lunkeep_common::scsi::{Sense, SenseKey, Status};

    use super::*;
    use crate::block::testing::MemoryDevice;

    const READ: Io = Io::Read { offset: 0, len: 512 };
    const WRITE: Io = Io::WriteZeroes { offset: 0, len: 512, may_unmap: false, force_unit_access: false };
    const RESTART: Event = Event::UnitAttention { asc: Asc::POWER_ON };

    async fn dirty() -> (MemoryDevice, FailStop) {
        let device = MemoryDevice::new(512, 8);
        let export = FailStop::new(Arc::new(device.clone()), CancellationToken::new());
        export.submit(WRITE).await.unwrap();
        (device, export)
    }

    async fn assert_stopped(device: &MemoryDevice, export: &FailStop) {
        let submitted = device.log().len();
        for io in [READ, WRITE, Io::Flush] {
            assert!(matches!(export.submit(io).await.unwrap_err().cause, Cause::CacheLost));
        }
        assert!(export.extents(0..512).unwrap().await.is_err());
        assert_eq!(device.log().len(), submitted);
    }

    #[tokio::test]
    async fn flush_covers_only_earlier_writes() {
        let (device, export) = dirty().await;
        let late = export.submit(WRITE);
        export.submit(Io::Flush).await.unwrap();
        late.await.unwrap();
        assert!(export.is_dirty());
        device.fail_flush(Cause::Deadline);
        export.submit(Io::Flush).await.unwrap_err();
        assert!(export.is_dirty());
        export.submit(Io::Flush).await.unwrap();
        export.submit(READ).await.unwrap();
        assert!(!export.is_dirty());
        // A cancelled write may still have executed.
        drop(export.submit(WRITE));
        assert!(export.is_dirty());
    }

    #[tokio::test]
    async fn failed_flush_stops_the_export() {
        let sense = Some(Sense::new(SenseKey::MediumError, Asc::WRITE_ERROR));
        for cause in [Cause::CacheLost, Cause::Device { status: Status::CheckCondition, sense }] {
            let (device, export) = dirty().await;
            device.fail_flush(cause);
            export.submit(Io::Flush).await.unwrap_err();
            assert_stopped(&device, &export).await;
        }
    }

    #[tokio::test]
    async fn pending_flush_fails_if_the_luns_content_is_replaced() {
        let (device, export) = dirty().await;
        device.hold();
        let mut flush = export.submit(Io::Flush);
        assert!(flush.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        tokio::task::yield_now().await;
        assert_eq!(device.log().last().unwrap(), "flush");
        device.announce(Event::WriteLost { sense: Sense::unit_attention(Asc::MEDIUM_MAY_HAVE_CHANGED) });
        device.release(1);
        assert!(matches!(flush.await.unwrap_err().cause, Cause::CacheLost));
    }

    #[tokio::test]
    async fn timed_out_flush_can_be_repeated() {
        let (device, export) = dirty().await;
        device.fail_flush(Cause::Deadline);
        export.submit(Io::Flush).await.unwrap_err();
        export.submit(Io::Flush).await.unwrap();
    }

    #[tokio::test]
    async fn read_fails_after_lost_writes() {
        for event in [RESTART, Event::PathUp { path: String::new() }] {
            let (device, export) = dirty().await;
            let read = export.submit(READ);
            device.fail_flush(Cause::CacheLost);
            device.announce(event);
            read.await.unwrap_err();
            assert_stopped(&device, &export).await;
        }
    }

    /// After each restart, the export flushes to check for lost writes.
    #[tokio::test]
    async fn export_survives_target_restart_if_no_writes_were_lost() {
        let (device, export) = dirty().await;
        for _ in 0..2 {
            device.announce(RESTART);
            export.submit(READ).await.unwrap();
        }
        assert_eq!(device.log()[1..], ["read 0+512", "flush", "read 0+512", "flush"]);
    }

    #[tokio::test]
    async fn idle_export_detects_lost_writes() {
        let (device, export) = dirty().await;
        tokio::spawn(export.clone().monitor());
        tokio::task::yield_now().await;
        device.fail_flush(Cause::CacheLost);
        device.announce(RESTART);
        export.state.lost.cancelled().await;
    }
}
