//! Batched submission: wakes an I/O thread once for all requests that arrived together, like Linux's block
//! plug.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::task::Waker;

thread_local! {
    /// `Some` while a batch is open on this thread.
    static DEFERRED: RefCell<Option<Vec<Waker>>> = const { RefCell::new(None) };
}

/// Defers [`wake`] on this thread until the batch is dropped. A batch is not `Send`, so a task cannot hold it
/// across an await.
#[derive(Debug)]
pub(crate) struct Batch {
    outermost: bool,
    _thread_bound: PhantomData<*const ()>,
}

impl Batch {
    pub(crate) fn begin() -> Self {
        let outermost = DEFERRED.with_borrow_mut(|deferred| {
            let outermost = deferred.is_none();
            deferred.get_or_insert_default();
            outermost
        });
        Self { outermost, _thread_bound: PhantomData }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        if self.outermost {
            DEFERRED.take().into_iter().flatten().for_each(Waker::wake);
        }
    }
}

/// Wakes `waker` at the end of the open batch, or now if there is none.
pub(super) fn wake(waker: Waker) {
    let now = DEFERRED.with_borrow_mut(|deferred| match deferred {
        Some(deferred) => {
            deferred.push(waker);
            None
        }
        None => Some(waker),
    });
    now.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl std::task::Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn wakeups_are_deferred_until_outermost_batch_ends() {
        let count = Arc::new(Count::default());
        let woken = || count.0.load(Ordering::SeqCst);
        wake(count.clone().into());
        assert_eq!(woken(), 1);
        let (outer, inner) = (Batch::begin(), Batch::begin());
        wake(count.clone().into());
        drop(inner);
        assert_eq!(woken(), 1);
        drop(outer);
        assert_eq!(woken(), 2);
    }
}
