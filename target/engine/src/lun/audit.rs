//! Writes the audit trail from a queue, so that a hung file does not hold up reservation commands.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::backend::pool::Pool;
use crate::device::{FenceFailure, ReservationEvent};
use crate::image::Storage;
use crate::store::AuditTrail;
use crate::telemetry::ports::Name;

/// Maximum number of queued entries per logical unit.
const BACKLOG_MAX: usize = 256;

/// How long a successful command waits for its audit entry to be written.
const WAIT: Duration = Duration::from_secs(1);

/// How long a failed command waits for its audit entry to be written. Short, since the command may already
/// have reached its deadline.
const WAIT_AFTER_FAILURE: Duration = Duration::from_millis(100);

/// The audit trail of one logical unit.
#[derive(Debug)]
pub(crate) struct Audit {
    trail: Arc<AuditTrail>,
    lun: String,
    pool: Pool,
    backlog: Mutex<Backlog>,
}

#[derive(Debug, Default)]
struct Backlog {
    entries: VecDeque<Entry>,
    dropped: u64,
    /// When the current backlog began. `None` while the writer is not running.
    since: Option<Instant>,
    /// For the newest audit entry: a channel that closes once the entry is written, and the deadline for
    /// waiting on that channel.
    last: Option<(watch::Receiver<()>, Instant)>,
}

#[derive(Debug)]
struct Entry {
    time: SystemTime,
    sender: Option<Name>,
    event: ReservationEvent,
    outcome: Result<(), FenceFailure>,
    _writing: watch::Sender<()>,
}

impl Audit {
    pub(crate) fn new(trail: Arc<AuditTrail>, lun: String, storage: Storage) -> Arc<Self> {
        Arc::new(Self { trail, lun, pool: Pool::for_status(storage), backlog: Mutex::default() })
    }

    /// The names in the trail, by initiator port. Blocks.
    pub(crate) fn names(&self) -> BTreeMap<String, Name> {
        self.trail.names().unwrap_or_else(|error| {
            tracing::warn!(lun = %self.lun, %error, "cannot read the names of nodes from the audit trail");
            BTreeMap::new()
        })
    }

    /// Queues an entry.
    pub(crate) fn append(
        self: &Arc<Self>,
        sender: Option<Name>,
        event: ReservationEvent,
        outcome: Result<(), FenceFailure>,
    ) {
        let (writing, written) = watch::channel(());
        let mut backlog = self.backlog.lock();
        if backlog.entries.len() < BACKLOG_MAX {
            backlog.entries.push_back(Entry {
                time: SystemTime::now(),
                sender,
                event,
                outcome,
                _writing: writing,
            });
        } else {
            backlog.dropped += 1;
        }
        let since = *backlog.since.get_or_insert_with(|| {
            let audit = self.clone();
            self.pool.spawn(move || audit.write_backlog());
            Instant::now()
        });
        backlog.last = Some((written, since + if outcome.is_ok() { WAIT } else { WAIT_AFTER_FAILURE }));
    }

    /// Waits briefly for the queued entries to be written. The timeout runs from when the queue became
    /// non-empty, so a hung audit file does not delay every later command.
    pub(crate) async fn written(&self) {
        let Some((mut written, deadline)) = self.backlog.lock().last.clone() else { return };
        let _ = timeout_at(deadline, written.changed()).await;
    }

    fn write_backlog(&self) {
        let lun = &self.lun;
        loop {
            let mut backlog = self.backlog.lock();
            let (count, next) = (std::mem::take(&mut backlog.dropped), backlog.entries.pop_front());
            backlog.since.take_if(|_| next.is_none());
            drop(backlog);
            if count > 0 {
                tracing::error!(%lun, count, "reservation changes are missing from the audit trail, which was blocked");
            }
            let Some(entry) = next else { return };
            if let Err(error) = self.trail.append_as(entry.sender, entry.time, &entry.event, entry.outcome) {
                tracing::error!(%lun, %error, "a reservation change is missing from the audit trail");
            }
        }
    }
}
