//! Permits: what a write needs while a claim holds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Where permits are given and revoked. Clones are the same gate.
#[derive(Clone, Debug, Default)]
pub struct PermitGate {
    /// Serial number of the permits that are live; zero when there are none. It never comes again.
    live: Arc<AtomicU64>,
}

/// Leave to begin a write. It must be live when the write is handed to the session, and again each time that it is sent.
#[derive(Clone, Debug)]
pub struct Permit {
    live: Arc<AtomicU64>,
    serial: u64,
}

impl PermitGate {
    /// A permit; `None` while there is no claim, or while it is in doubt.
    #[must_use]
    pub fn permit(&self) -> Option<Permit> {
        match self.live.load(Ordering::Acquire) {
            0 => None,
            serial => Some(Permit { live: Arc::clone(&self.live), serial }),
        }
    }

    /// Makes permits with a number that none had before.
    pub(crate) fn open(&self, serial: u64) {
        self.live.store(serial, Ordering::Release);
    }

    /// Revokes every permit.
    pub(super) fn close(&self) {
        self.live.store(0, Ordering::Release);
    }
}

impl Permit {
    /// Whether it was not revoked.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.live.load(Ordering::Acquire) == self.serial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_permit_that_was_revoked_never_lives_again() {
        let gate = PermitGate::default();
        assert!(gate.permit().is_none());
        gate.open(1);
        let first = gate.permit().unwrap();
        assert!(first.is_live());
        gate.close();
        assert!(!first.is_live() && gate.permit().is_none());
        gate.open(2);
        assert!(!first.is_live() && gate.permit().unwrap().is_live());
    }
}
