//! The methods of releases 0.1.0 to 0.1.2 whose types are frozen.

use std::time::Duration;

use super::{FaultError, ServerHandle};
use crate::iscsi::faults::{Chance, Fault, FaultStatus};

impl ServerHandle {
    /// Adds a fault injection rule and returns its number.
    ///
    /// # Errors
    /// Fails if the rule's LUN does not exist, or too many rules are active.
    pub fn add_fault(&self, fault: Fault) -> Result<u64, FaultError> {
        self.add_rule(fault.current())
    }

    /// All rules that a [`Fault`] can express, including expired ones.
    #[must_use]
    pub fn faults(&self) -> Vec<FaultStatus> {
        self.rules().into_iter().filter_map(FaultStatus::frozen).collect()
    }

    /// Simulates a power failure that lasts for `outage`: drops every session, refuses logins meanwhile, and
    /// resets every LUN to its power-on state. Written data is kept, except on a LUN with the option
    /// `volatile_cache`. With `only_aptpl`, registrations survive only if APTPL is set, whatever the settings.
    /// Returns the number of sessions dropped.
    ///
    /// # Errors
    /// Fails if sessions do not close in time, the reservations cannot be stored, or a thread cannot be
    /// started.
    pub async fn power_cycle(&self, outage: Duration, only_aptpl: bool) -> Result<usize, FaultError> {
        Ok(self.cut_power(outage, only_aptpl, Chance::ALWAYS).await?.sessions)
    }
}
