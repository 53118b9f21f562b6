//! Refuses to start a RADOS client when few file descriptors are left, because librados aborts the process if
//! it runs out of them during startup.

use std::sync::atomic::{AtomicU64, Ordering};

use lunkeep_host::descriptors::usage;

use super::{CephError, Result};

/// Descriptors for a client's event loop and its first connections.
const PER_CLIENT: u64 = 24;
/// Descriptors left for other threads while a client starts.
const SPARE: u64 = 24;

static STARTING: AtomicU64 = AtomicU64::new(0);

/// A guard that reserves file descriptors for a RADOS client while the client starts.
pub(super) struct Reservation(());

impl Reservation {
    pub(super) fn take() -> Result<Self> {
        let (clients, reservation) = (STARTING.fetch_add(1, Ordering::SeqCst) + 1, Self(()));
        let Some((open, limit)) = usage() else { return Ok(reservation) };
        let needed = open + clients * PER_CLIENT + SPARE;
        if needed > limit {
            return Err(CephError::new(format!(
                "too few file descriptors are left for a Ceph client; raise the limit of open files from {limit} to \
                 at least {} (LimitNOFILE, ulimit -n)",
                // Suggest double the current need, because opening a LUN starts more RADOS clients.
                2 * needed
            )));
        }
        Ok(reservation)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        STARTING.fetch_sub(1, Ordering::SeqCst);
    }
}
