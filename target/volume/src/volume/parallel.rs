//! A parallel map for blocking work on many images.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::limits::SIDE_BY_SIDE_MAX;
use crate::tasks;

/// Runs `work` on `items` in a bounded number of threads, and returns the results in order. The items do
/// their I/O concurrently, and one hung item does not keep the others from running.
pub fn parallel_map<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let slots: Vec<_> = items.into_iter().map(|item| Mutex::new((Some(item), None))).collect();
    for_each_index(slots.len(), &|index| {
        let mut slot = slots[index].lock();
        slot.1 = slot.0.take().map(&work);
    });
    slots.into_iter().filter_map(|slot| slot.into_inner().1).collect()
}

/// Not generic, so that the code for the threads is compiled once.
fn for_each_index(count: usize, work: &(dyn Fn(usize) + Sync)) {
    let next = AtomicUsize::new(0);
    let run = || {
        std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed))
            .take_while(|&index| index < count)
            .for_each(work);
    };
    let help = || {
        tasks::mark_transient();
        run();
    };
    std::thread::scope(|scope| {
        // Ignore spawn errors. The calling thread also processes items, so all work gets done regardless.
        let _ = (1..count.min(SIDE_BY_SIDE_MAX))
            .try_for_each(|_| std::thread::Builder::new().spawn_scoped(scope, help).map(drop));
        run();
    });
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn runs_concurrently_and_keeps_order() {
        let numbers: Vec<usize> = (0..SIDE_BY_SIDE_MAX).collect();
        let together = Barrier::new(numbers.len());
        let done = parallel_map(numbers.clone(), |number| {
            together.wait();
            number
        });
        assert_eq!(done, numbers);
        assert_eq!(parallel_map(vec![1; 1000], |one| one + 1), [2; 1000]);
        assert!(parallel_map(Vec::<u8>::new(), |none| none).is_empty());
    }
}
