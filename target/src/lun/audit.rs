//! Writes the audit trail from a queue, so that a hung file does not hold up reservation commands.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lunkeep_console::{Queue, Sink};

use crate::device::{FenceFailure, ReservationEvent};
use crate::store::AuditTrail;

/// Maximum number of queued entries per logical unit.
const BACKLOG_MAX: usize = 256;

/// How long a successful command waits for its entry.
const WAIT: Duration = Duration::from_secs(1);

/// How long a failed command waits. It may have reached its deadline already.
const WAIT_AFTER_FAILURE: Duration = Duration::from_millis(100);

/// The audit trail of one logical unit.
#[derive(Debug)]
pub(crate) struct Audit(Queue<Writer>);

impl Audit {
    pub(crate) fn new(trail: Arc<AuditTrail>, lun: String) -> Self {
        Self(Queue::new(Writer { trail, lun }, BACKLOG_MAX))
    }

    /// Queues an entry and waits briefly for it to be written.
    pub(crate) fn append(&self, event: &ReservationEvent, outcome: Result<(), FenceFailure>) {
        self.0.push((SystemTime::now(), event.clone(), outcome), 1);
        self.0.settle(if outcome.is_ok() { WAIT } else { WAIT_AFTER_FAILURE });
    }
}

struct Writer {
    trail: Arc<AuditTrail>,
    lun: String,
}

impl Sink for Writer {
    type Item = (SystemTime, ReservationEvent, Result<(), FenceFailure>);

    fn write(&mut self, (time, event, outcome): Self::Item) -> bool {
        if let Err(error) = self.trail.append(time, &event, outcome) {
            tracing::error!(lun = %self.lun, %error, "a reservation change is missing from the audit trail");
        }
        true
    }

    fn report_dropped(&mut self, count: u64) -> bool {
        tracing::error!(lun = %self.lun, count, "reservation changes are missing from the audit trail, which was blocked");
        true
    }
}
