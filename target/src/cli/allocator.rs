//! The program's allocator: mimalloc, whose huge pages halve the cost of large reads
//! (docs/reference/performance.md), except on [transient](tasks::mark_transient) threads.
//!
//! mimalloc gives each thread its own pages for each size, about 4 MiB that huge pages make resident. An image
//! that the thread has opened keeps them, and a snapshot has a thread for each LUN. The C library's heaps are shared.

#![expect(unsafe_code, reason = "an allocator has no safe interface")]

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

use crate::tasks;

#[inline]
fn is_mimalloc(block: *const u8) -> bool {
    // SAFETY: it accepts any address, and only looks it up in the page map.
    unsafe { mimalloc::sys::mi_any_heap_contains(block.cast()) }
}

#[derive(Debug)]
pub struct Allocator;

// SAFETY: each call is passed on unchanged, and a block returns to the allocator that has made it.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { if tasks::is_transient() { System.alloc(layout) } else { MiMalloc.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if tasks::is_transient() { System.alloc_zeroed(layout) } else { MiMalloc.alloc_zeroed(layout) }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe {
            if is_mimalloc(block) { MiMalloc.dealloc(block, layout) } else { System.dealloc(block, layout) }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, len: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe {
            if is_mimalloc(block) {
                MiMalloc.realloc(block, layout, len)
            } else {
                System.realloc(block, layout, len)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume::parallel::parallel_map;

    const SMALL: Layout = Layout::new::<[u8; 100]>();
    const LARGE: Layout = Layout::new::<[u8; 8 << 20]>();

    fn allocate() -> usize {
        // SAFETY: the size is not zero.
        unsafe { Allocator.alloc_zeroed(SMALL) }.expose_provenance()
    }

    /// Grows and frees a block from `allocate`, and returns whether mimalloc has held it.
    fn free(address: usize) -> bool {
        let block: *mut u8 = std::ptr::with_exposed_provenance_mut(address);
        let was_mimalloc = is_mimalloc(block);
        // SAFETY: each block is used with its layout, and not after it is passed back.
        unsafe {
            block.write(7);
            let block = Allocator.realloc(block, SMALL, LARGE.size());
            assert_eq!((block.read(), is_mimalloc(block)), (7, was_mimalloc));
            Allocator.dealloc(block, LARGE);
        }
        was_mimalloc
    }

    #[tokio::test]
    async fn only_lasting_threads_get_a_heap_and_any_thread_frees_a_block() {
        let (own, other) = (allocate(), tasks::spawn_transient(allocate).await.unwrap());
        assert!(!free(other));
        assert!(tasks::spawn_transient(move || free(own)).await.unwrap());
        let together = std::sync::Barrier::new(8);
        let blocks = parallel_map(vec![(); 8], |()| (together.wait(), allocate()).1);
        assert_eq!(blocks.into_iter().filter(|block| free(*block)).count(), 1, "the caller's");
    }
}
