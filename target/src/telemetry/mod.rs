//! What a server counts and reports. It knows neither sessions nor logical units.

pub mod counters;
pub mod events;
pub(crate) mod log_limit;
