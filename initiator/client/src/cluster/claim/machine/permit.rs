//! Permits, which allow writes while a claim is valid.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Issues and revokes permits. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct PermitGate {
    /// Serial number of the live permits, or zero if there are none. Numbers are never reused.
    live: Arc<AtomicU64>,
}

/// Permission to write. It must be live when the write is passed to the session, and again at each retry.
#[derive(Clone, Debug)]
pub struct Permit {
    live: Arc<AtomicU64>,
    serial: u64,
}

impl PermitGate {
    /// Returns a permit, or `None` while there is no claim or it is suspended.
    #[must_use]
    pub fn permit(&self) -> Option<Permit> {
        match self.live.load(Ordering::Acquire) {
            0 => None,
            serial => Some(Permit { live: Arc::clone(&self.live), serial }),
        }
    }

    /// Starts issuing permits. `serial` must not have been used before.
    pub(crate) fn open(&self, serial: u64) {
        self.live.store(serial, Ordering::Release);
    }

    /// Revokes every permit.
    pub(super) fn close(&self) {
        self.live.store(0, Ordering::Release);
    }
}

impl Permit {
    /// Whether the permit has not been revoked.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.live.load(Ordering::Acquire) == self.serial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoked_permit_stays_revoked() {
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
