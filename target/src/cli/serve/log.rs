//! The log of `serve`, on standard error.

use tracing_subscriber::EnvFilter;

/// Starts logging with `filter`.
pub(super) fn start(filter: &str) -> Result<(), String> {
    let crates = ["image", "protocol", "engine", "volume"];
    let filter = EnvFilter::try_new(lunkeep_console::log::complete_filter(filter, "lunkeep_target", &crates))
        .map_err(|error| format!("--log {filter:?}: {error}; write error, warn, info, debug or trace"))?;
    lunkeep_console::log::start(filter, false)
}
