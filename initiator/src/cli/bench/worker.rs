//! Drives one session at a constant queue depth and records its latencies.

use std::time::Instant;

use lunkeep_common::scsi::{Lun, Status};
use rustc_hash::FxHashMap;

use super::plan::{Direction, Workload};
use super::stats::Stats;
use crate::cli::failure::{Exit, Failure};
use crate::iscsi::commands::{CommandError, Completion, Operation, TestUnitReady};
use crate::iscsi::engine::Direct;
use crate::iscsi::session::{Event, TaskFailure, Ticket};
use crate::limits::UNIT_ATTENTIONS_MAX;

/// The measurement interval. A command counts if it completes within it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) start: Instant,
    pub(super) end: Instant,
}

/// A session whose initial unit attentions have been cleared.
pub(super) struct Worker {
    direct: Direct,
    lun: Lun,
    share: Workload,
    in_flight: FxHashMap<Ticket, (Instant, Direction)>,
}

impl Worker {
    /// Clears the new session's unit attentions, such as power on (SPC-4 §5.14).
    pub(super) async fn start(mut direct: Direct, lun: Lun, share: Workload) -> Result<Self, Failure> {
        let request = TestUnitReady.request().map_err(|error| Failure::local(error.to_string()))?;
        for _ in 0..UNIT_ATTENTIONS_MAX {
            direct.submit(lun, request.clone())?;
            if finished(next(&mut direct).await?, TestUnitReady.name())?.status == Status::Good {
                let in_flight = FxHashMap::default();
                return Ok(Self { direct, lun, share, in_flight });
            }
        }
        Err(Failure { exit: Exit::Device, message: format!("LUN {lun} did not become ready") })
    }

    /// Issues commands until the window ends, then logs out.
    pub(super) async fn run(mut self, window: Window) -> Result<Stats, Failure> {
        let mut stats = Stats::new(self.share.len());
        let mut now = Instant::now();
        let mut leaving = false;
        loop {
            if now >= window.end && !leaving {
                leaving = true;
                self.direct.logout();
            }
            while !leaving && self.in_flight.len() < self.share.depth {
                let (direction, slot) = self.share.next();
                let request = self.share.request(direction, slot);
                let request = request.map_err(|error| Failure::local(error.to_string()))?;
                let ticket = self.direct.submit(self.lun, request)?;
                self.in_flight.insert(ticket, (now, direction));
            }
            self.direct.turn().await?;
            // Read the clock once per batch, between receiving responses and sending the next commands.
            now = Instant::now();
            while let Some(event) = self.direct.poll_event() {
                match event {
                    Event::Command { ticket, result } => {
                        let Some((begun, direction)) = self.in_flight.remove(&ticket) else { continue };
                        self.check(direction, result)?;
                        if (window.start..window.end).contains(&now) {
                            stats.count(direction, now.saturating_duration_since(begun));
                        }
                    }
                    Event::LoggedOut => return Ok(stats),
                    _ => {}
                }
            }
        }
    }

    /// Checks a command's result. Any error fails the benchmark, since failed commands would inflate the
    /// IOPS.
    fn check(&self, direction: Direction, result: Result<Completion, TaskFailure>) -> Result<(), Failure> {
        let (name, expected) = match direction {
            Direction::Read => ("READ(16)", self.share.len()),
            Direction::Write => ("WRITE(16)", 0),
        };
        let completion = finished(result, name)?;
        let device = |message| Err(Failure { exit: Exit::Device, message });
        if completion.status != Status::Good {
            let (status, sense) = (completion.status, completion.decoded_sense());
            let error = CommandError::Status { operation: name, status, sense };
            return device(format!("LUN {}: {error}", self.lun));
        }
        if completion.data.len() as u64 != expected {
            let len = completion.data.len();
            return device(format!("LUN {}: {name} returned {len} bytes, expected {expected}", self.lun));
        }
        Ok(())
    }
}

/// Waits for the only outstanding command.
async fn next(direct: &mut Direct) -> Result<Result<Completion, TaskFailure>, Failure> {
    loop {
        if let Some(Event::Command { result, .. }) = direct.poll_event() {
            return Ok(result);
        }
        direct.turn().await?;
    }
}

fn finished(result: Result<Completion, TaskFailure>, name: &str) -> Result<Completion, Failure> {
    result.map_err(|failure| Failure { exit: Exit::Device, message: format!("{name}: {failure}") })
}
