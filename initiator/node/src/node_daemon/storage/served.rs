//! The device behind a group's NBD socket, which can be switched to fail all requests.

use std::ops::Range;
use std::sync::Arc;

use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use crate::block::{
    Answer, BlockDevice, Cause, Event, ExtentsAnswer, Geometry, Io, IoError, Outcome, Refreshed,
};

/// A device that fails all requests once `end` is cancelled.
///
/// A group's LUNs share `end`, so that a program cannot react to an error on one LUN by writing to another.
/// Requests already in flight may still reach the medium, as after a power failure, until the next claim
/// aborts them.
pub(super) struct Served {
    pub(super) device: Arc<dyn BlockDevice>,
    pub(super) end: CancellationToken,
}

impl BlockDevice for Served {
    fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    fn refresh(&self) -> Refreshed {
        self.device.refresh()
    }

    fn submit(&self, io: Io) -> Answer {
        let (request, end) = (io.name(), self.end.clone());
        let ended = move |outcome| {
            let cause = Cause::ClaimLost("its group is being killed, and not all of its LUNs answer".into());
            Err(IoError { request, outcome, cause })
        };
        if end.is_cancelled() {
            return Box::pin(async move { ended(Outcome::NotDone) });
        }
        let answer = self.device.submit(io);
        Box::pin(async move {
            tokio::select! {
                biased;
                answer = answer => answer,
                () = end.cancelled() => ended(Outcome::Unknown),
            }
        })
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.device.extents(range)
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.device.events()
    }
}
