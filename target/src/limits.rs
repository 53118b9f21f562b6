//! The target's resource limits, each with its rationale.

pub use lunkeep_target_volume::limits::*;

/// Maximum size in bytes of a file to import, and maximum total size of its included files. LIO saves about 3
/// KiB for each LUN.
#[cfg(feature = "cli")]
pub(crate) const IMPORT_LEN_MAX: u64 = 32 * 1024 * 1024;

/// Deepest nesting of includes or blocks in a `targets.conf`. tgt uses two levels of blocks.
#[cfg(feature = "cli")]
pub(crate) const IMPORT_DEPTH_MAX: usize = 16;

/// Longest request body at the control socket in bytes. A target with hundreds of LUNs fits.
pub const CONTROL_BODY_LEN_MAX: usize = 256 << 10;

/// Concurrent unauthenticated control connections, counted separately for the Unix socket and for TCP.
pub const CONTROL_STRANGERS_MAX: usize = 32;

/// Concurrent authenticated control connections. A status page uses up to five, so dozens of pages fit.
pub const CONTROL_USERS_MAX: usize = 256;

/// Maximum number of LUNs with their own metric series (15 each). Further LUNs appear only in server totals.
pub const METRICS_LUNS_MAX: usize = 4096;

/// Maximum lifetime of an injected fault, and maximum injected delay, in seconds. Removing the fault also
/// ends its delays.
pub const FAULT_SECONDS_MAX: u64 = 24 * 3600;

/// Maximum bytes of PDUs in one trace response; a longer PDU is returned alone. Hex encoding doubles the
/// size, which is still far below [`CONTROL_ANSWER_LEN_MAX`].
pub const TRACE_ANSWER_LEN: usize = 4 << 20;

/// Longest long-poll for events, in seconds.
pub const EVENTS_WAIT_MAX: u64 = 60;
