//! A sparse set of a qcow2 image's clusters.

use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of bitmap words. They cover 256 GiB at the default cluster size, in about 2 MiB of memory.
const WORDS_MAX: usize = 1 << 16;

/// Clusters that are known to be allocated and not shared, so that writing to them changes no qcow2 table.
/// Once the set is full, further clusters are not recorded.
#[derive(Debug, Default)]
pub struct AllocatedClusters {
    /// One bit per cluster.
    words: BTreeMap<u64, u64>,
}

impl AllocatedClusters {
    /// Adds `clusters`, and returns whether any was not yet in the set.
    pub fn insert(&mut self, clusters: Range<u64>) -> bool {
        let mut is_new = false;
        for cluster in clusters {
            let (index, bit) = (cluster / 64, 1 << (cluster % 64));
            let has_room = self.words.len() < WORDS_MAX;
            let word = if has_room {
                Some(self.words.entry(index).or_default())
            } else {
                self.words.get_mut(&index)
            };
            is_new |= word.is_none_or(|word| std::mem::replace(word, *word | bit) & bit == 0);
        }
        is_new
    }

    /// Whether all of `clusters` are in the set.
    pub fn contains(&self, mut clusters: Range<u64>) -> bool {
        clusters.all(|cluster| {
            self.words.get(&(cluster / 64)).is_some_and(|word| word & (1 << (cluster % 64)) != 0)
        })
    }

    /// Removes `clusters`, and possibly neighbouring clusters too.
    pub fn remove(&mut self, clusters: Range<u64>) {
        self.words.range_mut(clusters.start / 64..clusters.end.div_ceil(64)).for_each(|(_, word)| *word = 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insert_returns_true_if_any_cluster_is_new() {
        let mut set = AllocatedClusters::default();
        assert_eq!([60..70, 63..65, 69..71].map(|range| set.insert(range)), [true, false, true]);
        assert_eq!([60..71, 59..61, 70..72].map(|range| set.contains(range)), [true, false, false]);
        set.remove(64..65);
        assert_eq!([63..64, 64..65].map(|range| set.insert(range)), [false, true]);
    }

    #[test]
    fn cluster_set_stops_growing_at_its_size_limit() {
        let mut set = AllocatedClusters::default();
        (1..=WORDS_MAX as u64).for_each(|word| assert!(set.insert(word * 64..word * 64 + 1)));
        assert_eq!([0..1, 0..1, 64..65].map(|range| set.insert(range)), [true, true, false]);
    }
}
