//! A fixed-capacity queue that does not allocate, because states are copied millions of times.

/// A queue of at most `N` items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Queue<T, const N: usize> {
    items: [Option<T>; N],
}

impl<T: Copy, const N: usize> Queue<T, N> {
    pub(crate) const fn new() -> Self {
        Self { items: [None; N] }
    }

    /// The items in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = T> + '_ {
        self.items.iter().map_while(|item| *item)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        matches!(self.items.first(), None | Some(None))
    }

    pub(crate) fn has_room(&self, items: usize) -> bool {
        self.iter().count() + items <= N
    }

    /// Appends `item`. Returns `false` if the queue is full.
    #[must_use]
    pub(crate) fn push(&mut self, item: T) -> bool {
        let free = self.items.iter_mut().find(|slot| slot.is_none());
        free.is_some_and(|slot| {
            *slot = Some(item);
            true
        })
    }

    /// Removes the item at index `at`, and shifts the rest forward.
    pub(crate) fn take(&mut self, at: usize) -> Option<T> {
        let item = self.items.get_mut(at)?.take();
        if let Some(rest) = self.items.get_mut(at..) {
            rest.rotate_left(1);
        }
        item
    }

    /// Keeps only the items for which `keep` returns `true`.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(T) -> bool) {
        let mut kept = Self::new();
        for item in self.iter() {
            if keep(item) {
                let _ = kept.push(item);
            }
        }
        *self = kept;
    }

    pub(crate) fn for_each(&mut self, mut change: impl FnMut(&mut T)) {
        self.items.iter_mut().flatten().for_each(&mut change);
    }
}

impl<T: Copy + Ord, const N: usize> Queue<T, N> {
    /// Sorts the items, so that equal sets give the same state regardless of insertion order.
    pub(crate) fn sort(&mut self) {
        let len = self.iter().count();
        if let Some(items) = self.items.get_mut(..len) {
            items.sort();
        }
    }
}
