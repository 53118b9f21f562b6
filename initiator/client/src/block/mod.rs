//! A LUN as an asynchronous block device: the interface between storage providers and their users.
//!
//! ```text
//! users      NBD server, command line, claims, your program
//!                 |  BlockDevice (this module)
//! providers  one reconnecting session (Lun), several paths, or a claim around either
//! ```
//!
//! A request succeeds, fails as [not done](Outcome::NotDone) with no effect now or later, or fails with an
//! [unknown](Outcome::Unknown) outcome, meaning that all, part or none of it executed. A provider completes a
//! request only once it can no longer change the medium. The exception is [`Cause::Lost`], which means that
//! the provider has given up on the session.
//!
//! The interface hides SCSI, iSCSI and retries. The provider decides which requests are safe to retry.

#[doc(hidden)]
pub mod delivery;
mod file;
pub(crate) mod flush_queue;
#[doc(hidden)]
pub mod io;
mod lun;
pub mod multipath;
pub(crate) mod submission;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
#[allow(dead_code, clippy::unwrap_used, reason = "test code")]
pub mod testing;

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

use bytes::Bytes;
use tokio::sync::broadcast;

pub use file::FileDevice;
pub(crate) use lun::Roaming;
pub use lun::{Lun, LunConfig, OpenError};

#[doc(inline)]
pub use delivery::{IoGate, Limits, Policy, PolicyEvent, Reaction, ReconnectLimits};
#[doc(inline)]
pub use io::{Cause, Event, Geometry, Io, IoError, Outcome};

/// The future of a request. Dropping it asks the provider to abort the request. The request's buffers stay
/// allocated until the abort has finished.
pub type Answer = Pin<Box<dyn Future<Output = Result<Bytes, IoError>> + Send + 'static>>;

/// The future of [`BlockDevice::extents`].
pub type ExtentsAnswer = Pin<Box<dyn Future<Output = Result<Vec<Extent>, IoError>> + Send + 'static>>;

/// The future of [`BlockDevice::refresh`].
pub type Refreshed = Pin<Box<dyn Future<Output = ()> + Send + 'static>>;

/// A run of blocks of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Length in bytes: a non-zero number of whole blocks.
    pub len: u64,
    /// The blocks' allocation status.
    pub kind: ExtentKind,
}

/// The allocation status of blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtentKind {
    /// The blocks may hold any data.
    Data,
    /// The blocks read as zero and take no space (deallocated, with LBPRZ).
    Hole,
    /// The blocks read as zero and have space allocated (anchored, with LBPRZ).
    Zero,
}

/// A block device. Any number of tasks may submit requests, and concurrent requests may execute in any order.
pub trait BlockDevice: Send + Sync + 'static {
    /// The geometry that the device reported last.
    fn geometry(&self) -> Geometry;

    /// Queries the device to update [`BlockDevice::geometry`], since an idle device cannot report changes.
    /// Returns immediately if the device is unreachable, and has no timeout of its own.
    fn refresh(&self) -> Refreshed {
        Box::pin(async {})
    }

    /// Submits a request. To order two requests, wait for the first to complete before submitting the second.
    fn submit(&self, io: Io) -> Answer;

    /// Returns the allocation status from the start of `range`. The result covers at least one block, and may
    /// end before or after the end of the range. It was accurate at some time during the call. `None` means
    /// that the device cannot report it, so all blocks count as data.
    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        let _ = range;
        None
    }

    /// Subscribes to future events. A receiver that lags loses the oldest ones.
    fn events(&self) -> broadcast::Receiver<Event>;
}
