//! Disks, claims and standbys for programs that do not use tokio.
//!
//! Each call blocks its thread, and any number of threads may call at once. Heartbeats and reconnections go on
//! between calls, on a thread that the library starts. The functions that open something take a URL or
//! [`Options`].
//!
//! ```no_run
//! # use lunkeep_initiator_client::api as lunkeep_initiator;
//! use std::io::{Seek, SeekFrom, Write};
//!
//! use lunkeep_initiator::blocking::Disk;
//!
//! let mut disk = Disk::open("iscsi://192.0.2.1/iqn.2026-11.org.example:lab/0")?;
//! disk.seek(SeekFrom::Start(1000))?;
//! disk.write_all(b"any offset, any length")?;
//! disk.sync_all()?;
//! # Ok::<(), std::io::Error>(())
//! ```

mod claim;
mod disk;
#[cfg(feature = "nbd")]
mod service;
mod standby;
mod stop;

use std::sync::Arc;

pub use claim::Claim;
pub use disk::Disk;
#[cfg(feature = "nbd")]
pub use service::Service;
pub use standby::Standby;
pub use stop::Stop;

use super::background::Background;
use super::{Error, ErrorKind, Options};
use crate::iscsi::DiscoveredTarget;

/// Lists the targets at a portal, whose options come from [`Options::at_portal`].
pub fn discover(options: &Options) -> Result<Vec<DiscoveredTarget>, Error> {
    start_background()?.block_on(options.discover())
}

/// Each disk, claim or standby that is opened gets its own runtime, so that a slow login or a busy disk cannot
/// delay the heartbeats of another.
fn start_background() -> Result<Arc<Background>, Error> {
    Ok(Arc::new(Background::start().map_err(thread_error)?))
}

fn thread_error(error: std::io::Error) -> Error {
    Error::new(ErrorKind::Local, format!("cannot start a thread: {error}"))
}
