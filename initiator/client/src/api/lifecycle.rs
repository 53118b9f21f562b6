//! What passes between a service and the code that runs it: the request to stop, and reports of its health.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Status;

/// A timer that is later than this shows that the process was paused.
const OVERSLEEP_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Lifecycle {
    is_stop_requested: watch::Sender<bool>,
    /// Whether the service has ever asked about a stop. One that has not would never finish.
    is_stop_heeded: AtomicBool,
    health: watch::Sender<Option<Report>>,
    failure: watch::Sender<Option<Failure>>,
}

/// Why the claim is to be given up.
#[derive(Clone, Debug)]
struct Failure {
    reason: String,
    /// The fault is the service's, so this process should not stand by again.
    is_fatal: bool,
}

/// The service's promise to report again.
#[derive(Clone, Copy, Debug)]
struct Report {
    at: Instant,
    next_within: Duration,
}

impl Lifecycle {
    pub(super) fn request_stop(&self) {
        self.is_stop_requested.send_replace(true);
    }

    pub(super) fn is_stop_requested(&self) -> bool {
        *self.is_stop_requested.borrow()
    }

    pub(super) async fn stop_requested(&self) {
        drop(self.is_stop_requested.subscribe().wait_for(|is_requested| *is_requested).await);
    }

    pub(super) fn heed_stop(&self) {
        self.is_stop_heeded.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stop_heeded(&self) -> bool {
        self.is_stop_heeded.load(Ordering::Relaxed)
    }

    pub(super) fn report_healthy(&self, next_within: Duration) {
        // A busy service reports often. Wake `lapse` only if its timer could now be too late.
        self.health.send_if_modified(|health| {
            let previous = health.replace(Report { at: Instant::now(), next_within });
            previous.is_none_or(|previous| next_within < previous.next_within)
        });
    }

    /// Makes the claim's monitor give up the claim, because the service hangs.
    pub(super) fn fail(&self, reason: String) {
        self.failure.send_replace(Some(Failure { reason, is_fatal: true }));
    }

    /// Makes the claim's monitor give up the claim, for a reason that is no fault of the service.
    pub(super) fn give_up(&self, reason: String) {
        self.failure.send_modify(|failure| {
            failure.get_or_insert(Failure { reason, is_fatal: false });
        });
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.borrow().as_ref().is_some_and(|failure| failure.is_fatal)
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.failure.borrow().is_some()
    }

    /// Waits until the claim is to be given up, and returns the reason.
    pub(super) async fn given_up(&self, status: watch::Receiver<Status>) -> String {
        let mut failure = self.failure.subscribe();
        let watchdog = async {
            tokio::select! {
                limit = self.lapse(status) => limit,
                // A service that is finishing has left its main loop. The stop timeout watches it.
                () = self.stop_requested() => std::future::pending().await,
            }
        };
        tokio::select! {
            limit = watchdog => self.fail(format!("the service has not reported its health for {limit:?}")),
            _ = failure.wait_for(Option::is_some) => {}
        }
        self.failure.borrow().as_ref().map(|failure| failure.reason.clone()).unwrap_or_default()
    }

    /// Waits until a report is overdue, and returns the time that the service had promised.
    async fn lapse(&self, mut status: watch::Receiver<Status>) -> Duration {
        let mut health = self.health.subscribe();
        // A service that waits for its disks is not deadlocked, so its time begins again when they return.
        let mut usable_since = Some(Instant::now());
        loop {
            let is_usable = {
                let status = status.borrow_and_update();
                status.leased && !status.paused
            };
            usable_since = is_usable.then(|| usable_since.unwrap_or_else(Instant::now));
            let report = *health.borrow_and_update();
            let mut left = Duration::MAX;
            if let (Some(report), Some(since)) = (report, usable_since) {
                left = report.next_within.saturating_sub(report.at.max(since).elapsed());
                if left.is_zero() {
                    return report.next_within;
                }
            }
            let asleep_since = Instant::now();
            tokio::select! {
                () = sleep(left) => {}
                Ok(()) = status.changed() => {}
                Ok(()) = health.changed() => {}
            }
            // The service could not report while the whole process was paused.
            if asleep_since.elapsed() > left.saturating_add(OVERSLEEP_MAX) {
                usable_since = None;
            }
        }
    }
}
