//! A timer that is rescheduled constantly and rarely fires.
//!
//! Most responses move the deadline later. The timer is not reset for that: it fires early, finds nothing
//! due, and is set again. This saves two timer operations per command.

use std::pin::Pin;
use std::time::Instant;

use tokio::time::{Sleep, sleep_until};

/// A timer that may fire early, but never late.
#[derive(Debug, Default)]
pub(crate) struct Alarm {
    sleep: Option<Pin<Box<Sleep>>>,
    /// Whether the timer is set and has not fired yet.
    armed: bool,
}

impl Alarm {
    /// Schedules the timer to fire no later than `at`. `None` changes nothing.
    pub(crate) fn set(&mut self, at: Option<Instant>) {
        let Some(at) = at.map(tokio::time::Instant::from_std) else { return };
        match &mut self.sleep {
            Some(sleep) if self.armed && sleep.deadline() <= at => {}
            Some(sleep) => sleep.as_mut().reset(at),
            None => self.sleep = Some(Box::pin(sleep_until(at))),
        }
        self.armed = true;
    }

    /// Waits until the timer fires. It does not fire again until the next `set`. Cancel-safe.
    pub(crate) async fn fired(&mut self) {
        match &mut self.sleep {
            Some(sleep) if self.armed => sleep.await,
            _ => std::future::pending().await,
        }
        self.armed = false;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn fires_once_at_earliest_deadline() {
        let (mut alarm, start) = (Alarm::default(), Instant::now());
        let soon = Duration::from_millis(5);
        assert!(timeout(soon, alarm.fired()).await.is_err(), "the alarm fired without being set");
        alarm.set(Some(start + Duration::from_secs(3600)));
        alarm.set(Some(start + soon));
        alarm.set(Some(start + Duration::from_secs(3600)));
        alarm.set(None);
        alarm.fired().await;
        assert!(start.elapsed() >= soon);
        assert!(timeout(soon, alarm.fired()).await.is_err(), "the alarm fired twice");
        alarm.set(Some(start));
        alarm.fired().await;
    }
}
