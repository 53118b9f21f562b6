//! One of several clients of a device. A device tells once that it lost what was not flushed; each client is to hear it.
//!
//! So flushes go to the device one after the other, and one answers all that waited for it to begin. It belongs to nobody: a client that leaves
//! does not take along what the device says.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use tokio::sync::{Mutex, broadcast};

use crate::block::{
    Answer, BlockDevice, Cause, Event, ExtentsAnswer, Geometry, Io, IoError, Outcome, Refreshed,
};

/// A device with its clients.
pub(super) struct Shared {
    device: Arc<dyn BlockDevice>,
    flushes: Arc<Flushes>,
}

impl Shared {
    pub(super) fn new(device: Arc<dyn BlockDevice>) -> Self {
        Self { device, flushes: Arc::default() }
    }

    /// The device for one more client.
    pub(super) fn client(&self) -> Arc<dyn BlockDevice> {
        let heard = Arc::new(AtomicU64::new(self.flushes.losses.load(Ordering::SeqCst)));
        Arc::new(Client { device: self.device.clone(), flushes: self.flushes.clone(), heard })
    }
}

#[derive(Default)]
struct Flushes {
    /// How many were begun.
    begun: AtomicU64,
    /// How often the device has lost something.
    losses: AtomicU64,
    turn: Mutex<Turn>,
}

#[derive(Default)]
struct Turn {
    under_way: Option<Answer>,
    /// How the last one that ended failed, if it did.
    failure: Option<IoError>,
}

impl Flushes {
    /// What a flush says that is not among the first `before`.
    async fn after(&self, before: u64, device: &dyn BlockDevice) -> Result<Bytes, IoError> {
        let mut turn = self.turn.lock().await;
        self.end(&mut turn).await;
        if self.begun.load(Ordering::SeqCst) <= before {
            self.begun.fetch_add(1, Ordering::SeqCst);
            turn.under_way = Some(device.submit(Io::Flush));
            self.end(&mut turn).await;
        }
        turn.failure.clone().map_or_else(|| Ok(Bytes::new()), Err)
    }

    /// Waits for the one that is under way.
    async fn end(&self, turn: &mut Turn) {
        let Some(flush) = &mut turn.under_way else { return };
        let failure = flush.await.err();
        if failure.as_ref().is_some_and(|error| matches!(error.cause, Cause::CacheLost)) {
            self.losses.fetch_add(1, Ordering::SeqCst);
        }
        *turn = Turn { under_way: None, failure };
    }
}

struct Client {
    device: Arc<dyn BlockDevice>,
    flushes: Arc<Flushes>,
    /// Of how many losses this client was told.
    heard: Arc<AtomicU64>,
}

impl BlockDevice for Client {
    fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    fn refresh(&self) -> Refreshed {
        self.device.refresh()
    }

    fn submit(&self, io: Io) -> Answer {
        if !matches!(io, Io::Flush) {
            return self.device.submit(io);
        }
        let request = io.name();
        let (device, flushes, heard) = (self.device.clone(), self.flushes.clone(), self.heard.clone());
        let before = flushes.begun.load(Ordering::SeqCst);
        Box::pin(async move {
            let result = flushes.after(before, &*device).await;
            if result.as_ref().is_err_and(|error| !matches!(error.cause, Cause::CacheLost)) {
                return result;
            }
            let losses = flushes.losses.load(Ordering::SeqCst);
            if heard.swap(losses, Ordering::SeqCst) < losses {
                return Err(IoError { request, outcome: Outcome::Unknown, cause: Cause::CacheLost });
            }
            result
        })
    }

    fn extents(&self, range: Range<u64>) -> Option<ExtentsAnswer> {
        self.device.extents(range)
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.device.events()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::future::poll_fn;
    use std::task::Poll;

    use tokio::sync::oneshot;

    use super::*;
    use crate::block::testing::MemoryDevice;

    type Said = Result<Bytes, IoError>;

    /// Its flushes say what they are told to, when they are told to; then they are done at once.
    struct Prompted(MemoryDevice, std::sync::Mutex<VecDeque<oneshot::Receiver<Said>>>);

    impl BlockDevice for Prompted {
        fn geometry(&self) -> Geometry {
            self.0.geometry()
        }

        fn submit(&self, io: Io) -> Answer {
            match self.1.lock().unwrap().pop_front().filter(|_| matches!(io, Io::Flush)) {
                Some(said) => Box::pin(async { said.await.unwrap() }),
                None => self.0.submit(io),
            }
        }

        fn events(&self) -> broadcast::Receiver<Event> {
            self.0.events()
        }
    }

    /// A device with `N` flushes that wait to be told what to say.
    fn prompted<const N: usize>() -> (Shared, [oneshot::Sender<Said>; N]) {
        let (mut prompts, device) = (VecDeque::new(), MemoryDevice::new(512, 8));
        let prompters = std::array::from_fn(|_| {
            let (prompter, said) = oneshot::channel();
            prompts.push_back(said);
            prompter
        });
        (Shared::new(Arc::new(Prompted(device, prompts.into()))), prompters)
    }

    fn lost() -> Said {
        Err(IoError { request: "flush", outcome: Outcome::Unknown, cause: Cause::CacheLost })
    }

    /// Whether there is no answer yet, having asked for it.
    async fn waits(answer: &mut Answer) -> bool {
        poll_fn(|context| Poll::Ready(answer.as_mut().poll(context).is_pending())).await
    }

    #[track_caller]
    fn assert_lost(said: &Said) {
        assert!(matches!(said, Err(IoError { cause: Cause::CacheLost, .. })), "{said:?}");
    }

    #[tokio::test]
    async fn each_client_is_told_once_of_a_loss_that_it_was_there_for() {
        let (shared, [flush]) = prompted();
        let clients = [shared.client(), shared.client()];
        flush.send(lost()).unwrap();
        for client in clients {
            assert_lost(&client.submit(Io::Flush).await);
            client.submit(Io::Flush).await.unwrap();
        }
        shared.client().submit(Io::Flush).await.unwrap();
    }

    #[tokio::test]
    async fn none_is_told_that_all_is_well_while_another_ones_flush_may_tell_of_a_loss() {
        let (shared, [flush]) = prompted();
        let (one, other) = (shared.client(), shared.client());
        let (mut one, mut other) = (one.submit(Io::Flush), other.submit(Io::Flush));
        assert!(waits(&mut one).await);
        assert!(waits(&mut other).await);
        flush.send(lost()).unwrap();
        assert_lost(&one.await);
        assert_lost(&other.await);
    }

    #[tokio::test]
    async fn a_client_that_leaves_does_not_take_a_loss_along() {
        let (shared, [flush]) = prompted();
        let (leaves, stays) = (shared.client(), shared.client());
        let mut left = leaves.submit(Io::Flush);
        assert!(waits(&mut left).await);
        drop((left, leaves));
        flush.send(lost()).unwrap();
        assert_lost(&stays.submit(Io::Flush).await);
    }

    #[tokio::test]
    async fn one_flush_answers_all_that_waited_for_it_to_begin_and_none_that_came_later() {
        let (shared, [first, second, _third]) = prompted();
        let client = shared.client();
        let mut early = client.submit(Io::Flush);
        assert!(waits(&mut early).await);
        let [mut next, beside] = [client.submit(Io::Flush), client.submit(Io::Flush)];
        first.send(Ok(Bytes::new())).unwrap();
        early.await.unwrap();
        assert!(waits(&mut next).await);
        let mut late = client.submit(Io::Flush);
        second.send(Ok(Bytes::new())).unwrap();
        next.await.unwrap();
        beside.await.unwrap();
        assert!(waits(&mut late).await);
    }
}
