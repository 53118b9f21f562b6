//! Shared test support: process control, a scripted iSCSI peer, disk content and simulated power cuts.
//!
//! Helpers wait for events rather than sleeping: a process reports its readiness, and every wait has a
//! timeout that fails the test with the process's output. A helper reports failure by panicking.

pub mod agents;
pub mod ceph;
pub mod chain;
pub mod content;
pub mod counting_disk;
pub mod crash;
pub mod crash_file;
pub mod cunit;
pub mod cut_relay;
pub mod faulty_file;
pub mod faulty_relay;
pub mod foreign;
pub mod fuzz;
pub mod gated_disk;
pub mod http;
pub mod in_process;
pub mod inject;
pub mod lab;
pub mod liar;
mod listener;
pub mod load;
pub mod loopback;
pub mod manual;
pub mod mount;
pub mod network;
pub mod nz4k;
pub mod peers;
pub mod probe;
pub mod process;
pub mod random;
pub mod relay;
pub mod releases;
pub mod report;
pub mod scratch;
pub mod served;
pub mod simulation;
pub mod slow_relay;
pub mod target;
pub mod target_host;
pub mod test_environment;
pub mod tgt;
pub mod traced_folder;
pub mod unit;
pub mod valve_relay;
pub mod vhd_check;
pub mod wire;

/// Compiles the examples in the library guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/programming/library.md")]
mod library_guide {}

/// Runs the examples in the guide to embedding the target.
#[cfg(doctest)]
#[doc = include_str!("../../docs/programming/embedding.md")]
mod embedding_guide {}

/// Compiles the examples in the locks guide.
#[cfg(doctest)]
#[doc = include_str!("../../docs/programming/locks.md")]
mod locks_guide {}
