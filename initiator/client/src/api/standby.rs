//! Waiting to take over a LUN.

use std::time::Duration;

use super::{Claim, Error, Options};
use crate::cluster::claim::driver::Claimed;

/// A node that is logged in to a LUN and ready to take it over.
///
/// Failures are detected through the LUN alone: the owner sends heartbeats to the target, and standbys watch
/// them. Heartbeats run on the owner's tokio runtime, so they stop when its process dies, freezes or loses
/// the target, but not when a single task hangs. Mistaking a live owner for dead cannot damage data, because
/// the old owner is fenced before the new one starts.
#[derive(Debug)]
pub struct Standby {
    pub(super) claimed: Claimed,
    pub(super) timeout: Duration,
    pub(super) path_timeout: Duration,
}

impl Standby {
    /// Logs in with the default [`Options`], without claiming the LUN.
    pub async fn open(url: &str) -> Result<Self, Error> {
        Options::new(url).standby().await
    }

    /// Waits indefinitely until this node owns the LUN. The returned claim sends heartbeats.
    ///
    /// The LUN is claimed immediately if it is unreserved or its last owner gave it up with `Claim::park`. An
    /// owner is fenced when its heartbeats have stopped for [`Options::standby_timeout`]. An owner that does
    /// not send heartbeats, or belongs to another cluster, is never fenced.
    ///
    /// Dropping the future logs out. If that interrupts a takeover, the LUN stays reserved until the next
    /// standby takes it.
    pub async fn wait(self) -> Result<Claim, Error> {
        let attempt = async { Ok(self.claimed.stand_by(self.timeout).await?) };
        Claim::establish(&self.claimed, self.path_timeout, attempt).await
    }
}
