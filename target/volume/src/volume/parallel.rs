//! A parallel map for blocking work on many images.

use std::sync::{Mutex, PoisonError};

use crate::limits::SIDE_BY_SIDE_MAX;

/// Runs `work` on `items` in a bounded number of threads, and returns the results in order. The items do
/// their I/O concurrently, and one hung item does not keep the others from running.
pub fn parallel_map<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let threads = items.len().min(SIDE_BY_SIDE_MAX);
    let left = Mutex::new(items.into_iter().enumerate());
    let next = || left.lock().unwrap_or_else(PoisonError::into_inner).next();
    let done = Mutex::new(Vec::new());
    let run = || {
        while let Some((at, item)) = next() {
            let result = work(item);
            done.lock().unwrap_or_else(PoisonError::into_inner).push((at, result));
        }
    };
    std::thread::scope(|scope| {
        // Ignore spawn errors. The calling thread also processes items, so all work gets done regardless.
        let _ = (1..threads).try_for_each(|_| std::thread::Builder::new().spawn_scoped(scope, run).map(drop));
        run();
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|(at, _)| *at);
    done.into_iter().map(|(_, result)| result).collect()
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
