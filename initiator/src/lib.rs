//! An iSCSI initiator for programs that share disks and fail over. It needs neither root nor kernel modules.
//!
//! | Job | Without tokio | On tokio |
//! |---|---|---|
//! | Read and write a LUN, with reconnection and multipath | [`blocking::Disk`] | [`Disk`], [`DiskFile`] |
//! | Own LUNs, so that the target rejects the writes of all other nodes | [`blocking::Claim`] | [`Claim`] |
//! | Take LUNs over when their owner fails | [`blocking::Standby`] | [`Standby`] |
//! | Get the disks from `claim` or the node daemon (feature `nbd`) | `blocking::Service` | `Service` |
//! | List a portal's targets | [`blocking::discover`] | [`Options::discover`] |
//! | Send reservation commands, or any CDB | | [`Options::session`] |
//!
//! [`Options`] has CHAP, further paths and all other settings. Every call fails with an [`Error`], which converts to
//! an `io::Error`. Claims and their loss are logged through `tracing`.
//!
//! # Use a disk as a file
//!
//! ```no_run
//! use std::os::unix::fs::FileExt;
//!
//! let disk = lunkeep_initiator::blocking::Disk::open("iscsi://192.0.2.1/iqn.2026-11.org.example:lab/0")?;
//! disk.write_all_at(b"any offset, any length", 1000)?;
//! disk.sync_all()?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Fail over
//!
//! Run this on every node. One becomes the owner, and another takes over when it dies or freezes. The nodes need no
//! connection to each other.
//!
//! ```no_run
//! use lunkeep_initiator::{Claim, Error, Options};
//!
//! async fn run(url: &str, node: u16) -> Result<(), Error> {
//!     let standby = Options::new(url).node(node).standby().await?;
//!     standby.run(tokio::signal::ctrl_c(), serve).await
//! }
//!
//! async fn serve(claim: Claim) -> Result<(), Error> {
//!     claim.write_durable(0, "started").await?;
//!     claim.stopping().await;
//!     claim.write_durable(0, "stopped").await
//! }
//! ```
//!
//! # Test a target
//!
//! ```no_run
//! use lunkeep_initiator::iscsi::commands::PersistentReadKeys;
//!
//! # async fn example(url: &str) -> Result<(), lunkeep_initiator::Error> {
//! let lun = lunkeep_initiator::Options::new(url).session().await?;
//! lun.ready().await?;
//! println!("{:?}", lun.run(&PersistentReadKeys).await?.keys);
//! # Ok(())
//! # }
//! ```
//!
//! The crate's `examples` directory has complete programs.
//!
//! # Lower layers and features
//!
//! | Module | Contents | Cargo feature |
//! |---|---|---|
//! | [`iscsi`] | Sessions, login keys and typed SCSI commands | |
//! | [`block`] | The block device trait, and LUNs with every timer and policy exposed | |
//! | [`cluster`] | Claims, locks and membership | |
//! | `nbd` | An NBD server for any block device | `nbd` |
//! | `conformance` | Reservation tests for any target | `conformance` |
//!
//! The features `cli` and `node` add the `lunkeep-initiator` program and its node daemon. All features are on by
//! default.

#![forbid(unsafe_code)]

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "conformance")]
pub mod conformance;

#[doc(no_inline)]
pub use bytes::Bytes;
#[doc(inline)]
pub use cluster::claim::{DiskLayout, Lease};
#[cfg(feature = "nbd")]
#[doc(inline)]
pub use lunkeep_initiator_client::api::Service;
#[doc(inline)]
pub use lunkeep_initiator_client::api::{
    Claim, Disk, DiskFile, Error, ErrorKind, Mode, Options, Owner, Standby, Status, Successor, blocking,
};
#[cfg(feature = "nbd")]
#[doc(inline)]
pub use lunkeep_initiator_client::nbd;
#[cfg(feature = "cli")]
use lunkeep_initiator_client::{api, limits, random, tasks};
#[doc(inline)]
pub use lunkeep_initiator_client::{block, cluster, iscsi};
#[cfg(feature = "cli")]
use lunkeep_initiator_node::{node_daemon, supervisor};
