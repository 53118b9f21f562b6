//! Limits identical log lines, so that no retry loop can fill the log.
//!
//! Lines that differ, for example in the LUN that they name, are counted separately.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::time::{Duration, Instant};

const MINUTE: Duration = Duration::from_secs(60);

/// How often a line may appear in a minute.
const REPEATS_MAX: u32 = 10;

/// Bounds the memory. With more different lines than this in a minute, the others are not limited.
const LINES_MAX: usize = 4096;

/// The recent lines, by their hash.
#[derive(Default)]
pub(crate) struct Repeats(HashMap<u64, Window>);

struct Window {
    begun: Instant,
    lines: u32,
    left_out: u64,
}

impl Window {
    fn has_ended(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.begun) >= MINUTE
    }
}

impl Repeats {
    /// If `line` may be logged now, returns how often it was left out since it last appeared.
    pub(crate) fn admit(&mut self, line: &str, now: Instant) -> Option<u64> {
        let hash = self.0.hasher().hash_one(line);
        if self.0.len() == LINES_MAX && !self.0.contains_key(&hash) {
            self.0.retain(|_, window| !window.has_ended(now));
            if self.0.len() == LINES_MAX {
                return Some(0);
            }
        }
        let window = self.0.entry(hash).or_insert(Window { begun: now, lines: 0, left_out: 0 });
        if window.has_ended(now) {
            window.begun = now;
            window.lines = 0;
        }
        if window.lines == REPEATS_MAX {
            window.left_out += 1;
            return None;
        }
        window.lines += 1;
        Some(std::mem::take(&mut window.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(repeats: &mut Repeats, line: &str, now: Instant) -> usize {
        (0..100).filter_map(|_| repeats.admit(line, now)).count()
    }

    #[test]
    fn each_line_is_limited_and_counted_separately() {
        let mut repeats = Repeats::default();
        let start = Instant::now();
        assert_eq!(admitted(&mut repeats, "a", start), 10);
        assert_eq!(admitted(&mut repeats, "b", start), 10);
        assert_eq!(repeats.admit("a", start + MINUTE / 2), None);
        assert_eq!(repeats.admit("a", start + MINUTE), Some(91));
        assert_eq!(repeats.admit("a", start + MINUTE), Some(0));
    }

    #[test]
    fn full_table_admits_new_lines_until_old_ones_expire() {
        let mut repeats = Repeats::default();
        let start = Instant::now();
        for number in 0..LINES_MAX {
            assert_eq!(repeats.admit(&number.to_string(), start), Some(0));
        }
        assert_eq!(admitted(&mut repeats, "new", start), 100);
        assert_eq!(repeats.0.len(), LINES_MAX);
        assert_eq!(admitted(&mut repeats, "new", start + MINUTE), 10);
    }
}
