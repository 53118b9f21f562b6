//! Tracks which machines have the floating address.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::cluster::fixture::now;

/// Whether the network namespace of a process has the address. `fib_trie` lists a host route for each local
/// address.
pub(super) fn has_address(proc: &Path, address: Ipv4Addr) -> bool {
    std::fs::read_to_string(proc.join("net/fib_trie"))
        .is_ok_and(|routes| routes.contains(&format!("-- {address}\n")))
}

/// A time at which several machines had the address, and those machines.
type Overlap = (Duration, Vec<usize>);

/// The overlaps seen so far. Dropping this stops the polling thread.
pub(super) struct Overlaps(Arc<Mutex<Vec<Overlap>>>);

impl Overlaps {
    pub(super) fn watch(machines: Vec<PathBuf>, address: Ipv4Addr) -> Self {
        let found = Arc::new(Mutex::new(Vec::new()));
        let weak = Arc::downgrade(&found);
        thread::spawn(move || {
            while let Some(found) = weak.upgrade() {
                let has = |machine: &usize| has_address(&machines[*machine], address);
                let mut holders: Vec<usize> = (0..machines.len()).filter(has).collect();
                // Check again: an address that moved during the first pass may have been seen on both
                // machines.
                holders.retain(has);
                if holders.len() > 1 {
                    found.lock().unwrap().push((now(), holders));
                }
                thread::sleep(Duration::from_millis(5));
            }
        });
        Self(found)
    }

    pub(super) fn first(&self) -> Option<Overlap> {
        self.0.lock().unwrap().first().cloned()
    }
}
