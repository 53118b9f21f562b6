//! Counters, the event log and log rate limits. Independent of sessions and logical units.

pub mod counters;
pub mod events;
pub mod holders;
pub mod log_limit;
pub mod ports;
pub mod summary;
