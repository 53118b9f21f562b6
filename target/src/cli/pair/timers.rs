//! The timers of a pair, and the relations that corosync, its quorum device, sbd and pacemaker need between them.

/// The defaults of `token` and `consensus` in corosync.conf(5) add up to 6.6 seconds. A shorter stall of the network
/// changes no membership, so the files leave them alone.
const DETECTION_SECONDS: u32 = 7;

/// What a host has left to feed its watchdog after it has waited for the witness in vain.
const WATCHDOG_MARGIN_SECONDS: u32 = 5;

/// The shortest watchdog timeout that leaves the quorum device a heartbeat of more than a second.
pub(super) const WATCHDOG_MIN: u32 = 10;
pub(super) const WATCHDOG_MAX: u32 = 60;

/// Everything follows from the watchdog's timeout. With 35 seconds, the quorum device has its own defaults.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timers {
    pub(super) watchdog_seconds: u32,
}

impl Timers {
    /// How long corosync waits for the witness after a change of membership. It does not answer sbd meanwhile, and
    /// a host that is cut off keeps its quorum, so this must be shorter than the watchdog's timeout.
    pub(super) const fn sync_timeout_ms(self) -> u32 {
        (self.watchdog_seconds - WATCHDOG_MARGIN_SECONDS) * 1000
    }

    /// The witness needs about this long to notice a dead host, which must fit into [`Self::sync_timeout_ms`]. The
    /// ratio is that of the defaults in corosync-qdevice(8).
    pub(super) const fn device_timeout_ms(self) -> u32 {
        self.sync_timeout_ms() / 3
    }

    /// How long the survivor waits until the other host must have reset itself. sbd(8) asks for twice the watchdog's
    /// timeout.
    pub(super) const fn fencing_seconds(self) -> u32 {
        2 * self.watchdog_seconds
    }

    /// Pacemaker's limit for an attempt to fence: its default, on top of the wait.
    pub(super) const fn fencing_limit_seconds(self) -> u32 {
        60 + self.fencing_seconds()
    }

    /// A host that rejoins while the other still waits for its reset learns that it was fenced, and its pacemaker
    /// exits. So sbd delays the start for longer than that.
    pub(super) const fn start_delay_seconds(self) -> u32 {
        DETECTION_SECONDS + self.fencing_seconds()
    }

    /// An operation may have to wait for DRBD, and so for the fencing of the other host.
    pub(super) const fn operation_limit_seconds(self) -> u32 {
        70 + 6 * self.watchdog_seconds
    }
}
