//! The server's fault injection, for callers without a tokio runtime.

use std::io::{self, ErrorKind};
use std::thread;
use std::time::{Duration, Instant};

use lunkeep_common::name::IscsiName;

use super::error::{self, invalid};
use super::target::EmbeddedTarget;
use crate::server::faults::{Chance, Fault, FaultEffect};
use crate::server::{PowerCut, ServerHandle, SessionSelector};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What [`EmbeddedTarget::cut_power_with`] loses. The default is every unflushed block, and no reservation.
#[derive(Clone, Copy, Debug, PartialEq)]
#[must_use]
pub struct PowerLoss {
    blocks: Chance,
    only_aptpl: bool,
}

impl Default for PowerLoss {
    fn default() -> Self {
        Self { blocks: Chance::ALWAYS, only_aptpl: false }
    }
}

impl PowerLoss {
    /// Loses each unflushed block with a `probability` from 0 to 1, which tears and reorders writes. The same
    /// `seed` chooses the same blocks.
    pub const fn some_blocks(probability: f64, seed: u64) -> Self {
        Self { blocks: Chance { probability, seed }, only_aptpl: false }
    }

    /// Also loses the registrations and reservations, unless they were made with APTPL.
    pub const fn only_aptpl(mut self, only_aptpl: bool) -> Self {
        self.only_aptpl = only_aptpl;
        self
    }
}

impl EmbeddedTarget {
    /// Simulates a power failure: breaks all sessions, and loses the unflushed writes of every LUN. When it
    /// returns, the target serves again on the same ports, with its reservations and injected faults.
    ///
    /// # Errors
    /// `NotConnected` if the target is stopped, and `TimedOut` if a delay holds a command for 10 more seconds.
    /// `Unsupported` if a writable LUN was added through [`server`](Self::server), and so could lose nothing.
    pub fn cut_power(&self) -> io::Result<PowerCut> {
        self.cut_power_with(PowerLoss::default())
    }

    /// As [`cut_power`](Self::cut_power), with a choice of what is lost.
    ///
    /// # Errors
    /// As [`cut_power`](Self::cut_power), or `InvalidInput` for a probability that is not from 0 to 1.
    pub fn cut_power_with(&self, loss: PowerLoss) -> io::Result<PowerCut> {
        check_probability(loss.blocks)?;
        let server = self.live_server()?.clone();
        if let Some((target, number)) = server.lun_without_volatile_cache() {
            let reason = format!("LUN {number} of {target} has no volatile cache, so it would lose nothing");
            return Err(io::Error::new(ErrorKind::Unsupported, reason));
        }
        let cut = async move { server.cut_power(Duration::ZERO, loss.only_aptpl, loss.blocks).await };
        self.running()?.wait_for(cut)?.map_err(error::of_fault)
    }

    /// Adds a rule that fails, delays, drops or corrupts commands, and returns its number.
    ///
    /// ```
    /// use lunkeep_target::server::faults::{Fault, FaultEffect, FaultOperation, SenseKey};
    ///
    /// let target = lunkeep_target::EmbeddedTarget::memory(1 << 20)?;
    /// let mut fault = Fault::new(FaultEffect::sense(SenseKey::MediumError, 0x11, 0));
    /// fault.operation = Some(FaultOperation::Read);
    /// fault.lun = Some((target.name().clone(), 0));
    /// let number = target.inject(fault)?;
    /// target.remove_fault(number)?;
    /// # Ok::<(), std::io::Error>(())
    /// ```
    ///
    /// # Errors
    /// `NotConnected` if the target is stopped, `NotFound` if the rule's LUN does not exist, `InvalidInput` for a
    /// probability that is not from 0 to 1, and `QuotaExceeded` if too many rules are active.
    pub fn inject(&self, fault: Fault) -> io::Result<u64> {
        check_probability(fault.chance)?;
        self.live_server()?.add_fault(fault).map_err(error::of_fault)
    }

    /// Removes a fault, and releases the commands that it delays.
    ///
    /// # Errors
    /// `NotConnected` if the target is stopped, and `NotFound` if there is no such fault.
    pub fn remove_fault(&self, number: u64) -> io::Result<()> {
        match self.live_server()?.remove_faults(Some(number)) {
            0 => Err(no_fault(number)),
            _ => Ok(()),
        }
    }

    /// Blocks until a fault has affected `times` commands. Those must come from another thread: an async test on
    /// one thread calls this in `spawn_blocking`.
    ///
    /// # Errors
    /// `TimedOut` after `timeout`, and otherwise as [`remove_fault`](Self::remove_fault).
    pub fn wait_for_fault(&self, number: u64, times: u32, timeout: Duration) -> io::Result<()> {
        let start = Instant::now();
        loop {
            let faults = self.live_server()?.faults();
            let met = faults.iter().find(|fault| fault.number == number).ok_or_else(|| no_fault(number))?.met;
            if met >= times {
                return Ok(());
            }
            if start.elapsed() >= timeout {
                let reason =
                    format!("fault {number} has affected {met} of {times} commands after {timeout:?}");
                return Err(io::Error::new(ErrorKind::TimedOut, reason));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Breaks the connections of all sessions without notice, and returns the number of sessions. No data is lost.
    ///
    /// # Errors
    /// `NotConnected` if the target is stopped.
    pub fn disconnect(&self) -> io::Result<usize> {
        Ok(self.live_server()?.disconnect(&SessionSelector::Target(self.name().clone())))
    }

    /// As [`disconnect`](Self::disconnect), for the sessions of the initiator with this iSCSI name.
    ///
    /// # Errors
    /// `NotConnected` if the target is stopped, and `InvalidInput` for an invalid name.
    pub fn disconnect_initiator(&self, initiator: &str) -> io::Result<usize> {
        let name: IscsiName = initiator.parse().map_err(invalid)?;
        let server = self.live_server()?;
        let mut count = 0;
        for session in server.sessions() {
            if session.initiator.name == name {
                count += server.disconnect(&SessionSelector::Session(session.tsih));
            }
        }
        Ok(count)
    }

    /// Cuts off the initiator with this iSCSI name: its connections and logins go silent. Returns the number of
    /// the fault, which [`heal`](Self::heal) or [`remove_fault`](Self::remove_fault) ends.
    ///
    /// # Errors
    /// As [`inject`](Self::inject), or `InvalidInput` for an invalid name.
    pub fn isolate(&self, initiator: &str) -> io::Result<u64> {
        let mut fault = Fault::new(FaultEffect::Isolate);
        fault.initiator = Some(initiator.parse().map_err(invalid)?);
        self.inject(fault)
    }

    /// Ends the isolation of all initiators.
    ///
    /// # Errors
    /// `NotConnected` if the target is stopped.
    pub fn heal(&self) -> io::Result<()> {
        self.live_server()?.heal(None);
        Ok(())
    }

    /// A stopped server would accept a fault, and the test would pass without ever meeting it.
    fn live_server(&self) -> io::Result<&ServerHandle> {
        Ok(&self.running()?.started.server)
    }
}

fn check_probability(chance: Chance) -> io::Result<()> {
    if (0.0..=1.0).contains(&chance.probability) {
        return Ok(());
    }
    Err(invalid(format!("invalid probability {}: it must be from 0 to 1", chance.probability)))
}

fn no_fault(number: u64) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("there is no fault {number}"))
}
