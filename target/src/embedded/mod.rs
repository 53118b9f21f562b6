//! A target inside the caller's process, for tests.
//!
//! `builder` and `luns` check what the caller describes, and turn it into a `plan`. Each start makes a
//! `running` server from that plan, on the same `ports`. `target` is the public face, and `faults` extends it.

mod builder;
mod error;
mod faults;
mod luns;
mod plan;
mod ports;
mod running;
mod target;

pub use builder::EmbeddedBuilder;
pub use faults::PowerLoss;
pub use luns::EmbeddedLun;
pub use target::EmbeddedTarget;
