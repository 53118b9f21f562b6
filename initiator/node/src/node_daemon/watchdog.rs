//! The watchdog device, which resets the machine unless the daemon keeps writing to it (Linux,
//! Documentation/watchdog/watchdog-api.rst).

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use super::policy::Moment;
use crate::limits::WATCHDOG_INTERVAL;

/// An armed watchdog device. Dropping this value does not disarm the device.
pub(super) struct Watchdog {
    device: File,
    next: Moment,
    is_failing: bool,
}

impl Watchdog {
    /// Opens the watchdog device, which starts its timer.
    pub(super) fn arm(path: &Path) -> io::Result<Self> {
        Ok(Self { device: File::options().append(true).open(path)?, next: Moment::ZERO, is_failing: false })
    }

    /// Sends a keepalive if one is due and the node is `healthy`.
    pub(super) fn keep_alive(&mut self, now: Moment, healthy: bool) {
        if healthy && now < self.next {
            return;
        }
        self.next = now + WATCHDOG_INTERVAL;
        let sent = if healthy {
            self.device.write_all(b".")
        } else {
            Err(io::Error::other("a resource could not be stopped"))
        };
        if let (Err(error), false) = (&sent, self.is_failing) {
            tracing::error!("the watchdog device will reset this node: {error}");
        }
        self.is_failing = sent.is_err();
    }

    /// Disarms the device with the API's "magic close".
    pub(super) fn disarm(mut self) {
        if let Err(error) = self.device.write_all(b"V") {
            tracing::error!("cannot disarm the watchdog device: {error}");
        }
    }
}
