//! This crate's limits, each with its reason.

pub use lunkeep_target_engine::limits::*;

/// Images that are initialised or closed in parallel at start-up and shutdown. Each image on a hung disk ties
/// up one of these threads.
pub const SIDE_BY_SIDE_MAX: usize = 64;

/// Maximum length of a backup's manifest in bytes. It is derived from the control API's response limit,
/// because the manifest is built from one response.
#[cfg(feature = "cli")]
pub(crate) const BACKUP_MANIFEST_LEN_MAX: u64 = 2 * CONTROL_ANSWER_LEN_MAX as u64;

/// Longest configuration file in bytes. Thousands of LUNs fit.
pub const CONFIG_LEN_MAX: u64 = 4 * 1024 * 1024;

/// Longest CHAP secret in bytes. Initiators allow 16 to 255, and the hash imposes no limit.
pub const CHAP_SECRET_LEN_MAX: usize = 255;

/// Longest unit serial number in characters. SPC-4 sets no limit; 64 is more than initiators display.
pub const SERIAL_LEN_MAX: usize = 64;

/// Minimum for the `session_memory` setting, in bytes. Less could not buffer one large command alongside
/// small commands.
pub const SESSION_MEMORY_MIN: u32 = 16 << 20;

/// The highest MaxConnections that can be configured.
pub(crate) const CONNECTIONS_PER_SESSION_MAX: u16 = 64;

/// Longest response that `ctl` accepts, in bytes. The status of tens of thousands of LUNs fits.
pub const CONTROL_ANSWER_LEN_MAX: usize = 64 << 20;

/// Maximum bytes unpacked from a compressed image or an OVA, unless the user gives a size. Zeros take no
/// space, so without this limit a small file could keep a decompressor busy for days.
pub const UNPACKED_LEN_DEFAULT: u64 = 1 << 40;

/// Nested archive and compression layers around one image. `app.ova.gz` with a compressed disk has three.
pub(crate) const CONTAINERS_MAX: usize = 4;

/// Bytes of an OVA's tar headers, of its descriptor and of its manifest, each of which is held in memory.
#[cfg(feature = "cli")]
pub(crate) const OVA_METADATA_LEN_MAX: u64 = 8 << 20;

/// Maximum number of files in an OVA. Limited because the file list is searched once per disk and once per
/// manifest line.
#[cfg(feature = "cli")]
pub(crate) const OVA_FILES_MAX: usize = 256;
