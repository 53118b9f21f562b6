//! A LUN as an asynchronous block device: the seam between those who have storage and those who use it.
//!
//! ```text
//! users      NBD server, command line, claims, your program
//!                 |  BlockDevice (this module)
//! providers  one session that is renewed after a cut (Lun), several paths, a claim's guard around either
//! ```
//!
//! A request ends in one of three ways, and the type says which: it was done; it was [not done](Outcome::NotDone) and never will be;
//! or its outcome is [unknown](Outcome::Unknown): it was done, wholly or in part, or was not, and is no longer under way at the
//! device. What is still under way has no answer yet: a provider answers only when the request can no longer change the medium, or
//! when its session with the target is over for good, and says the latter by [`Cause::Lost`].
//!
//! Deliberately not here: SCSI, iSCSI, retries. A provider decides per request what may be sent again.

#[doc(hidden)]
pub mod delivery;
mod file;
pub(crate) mod flush_queue;
#[doc(hidden)]
pub mod io;
mod lun;
pub mod multipath;
pub(crate) mod submission;
#[cfg(test)]
pub(crate) mod testing;

use std::future::Future;
use std::ops::Range;
use std::pin::Pin;

use bytes::Bytes;
use tokio::sync::broadcast;

pub use file::FileDevice;
pub(crate) use lun::Roaming;
pub use lun::{Lun, LunConfig, OpenError};

#[doc(hidden)]
pub use crate::compat::block::*;
#[doc(inline)]
pub use delivery::{Leave, Limits, Occasion, Policy, Reaction, ReconnectLimits};
#[doc(inline)]
pub use io::{Cause, Event, Geometry, Io, IoError, Outcome};

/// The future of a request. Dropping it asks the provider to abort the request; its buffers stay alive until that is done.
pub type Answer = Pin<Box<dyn Future<Output = Result<Bytes, IoError>> + Send + 'static>>;

/// The future of a question about what a range holds.
pub type ExtentsAnswer = Pin<Box<dyn Future<Output = Result<Vec<Extent>, IoError>> + Send + 'static>>;

/// The future of [`BlockDevice::refresh`].
pub type Refreshed = Pin<Box<dyn Future<Output = ()> + Send + 'static>>;

/// A run of blocks of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Bytes, whole blocks, more than none.
    pub len: u64,
    /// What they are.
    pub kind: ExtentKind,
}

/// What is known of blocks without reading them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtentKind {
    /// They may hold anything.
    Data,
    /// They read as zero and take no space (deallocated, with LBPRZ).
    Hole,
    /// They read as zero and have their space (anchored, with LBPRZ).
    Zero,
}

/// A block device. Requests may be submitted from any number of tasks; those under way at the same time may be done in any order.
pub trait BlockDevice: Send + Sync + 'static {
    /// What it is now, as far as it has told.
    fn geometry(&self) -> Geometry;

    /// Asks it what it is now, for [`BlockDevice::geometry`]: a device that nobody uses has no occasion to tell that it has changed. When it cannot be
    /// asked, this ends at once; it has no limit of its own.
    fn refresh(&self) -> Refreshed {
        Box::pin(async {})
    }

    /// Submits a request. Its order among others is that of the calls only where the caller waits for the answer in between.
    fn submit(&self, io: Io) -> Answer;

    /// What the blocks of a range are, from its beginning; the answer covers at least one block of it, and may end before its end or
    /// go beyond it. It is true of a moment between the question and the answer. `None` when the device cannot tell: then all is data.
    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        let _ = range;
        None
    }

    /// Events from now on. A receiver that lags loses the oldest ones.
    fn events(&self) -> broadcast::Receiver<Event>;
}
