//! An iSCSI initiator on tokio, for programs that share disks and fail over. It needs neither root nor kernel modules.
//!
//! | Type | Purpose |
//! |---|---|
//! | [`Disk`] | Read and write a LUN, with reconnection and multipath |
//! | [`Claim`] | Own one or more LUNs; the target rejects the writes of all other nodes |
//! | [`Standby`] | Take over LUNs when their owner fails |
//! | [`Options`] | Open any of the three with other than the default settings |
//! | [`Error`] | The error of all of them |
//!
//! # Read and write
//!
//! ```no_run
//! # async fn example() -> Result<(), lunkeep_initiator::Error> {
//! let disk = lunkeep_initiator::Disk::open("iscsi://192.0.2.1/iqn.2026-11.org.example:lab/0").await?;
//! disk.write(0, vec![7; 4096]).await?;
//! disk.flush().await?;
//! assert_eq!(disk.read(0, 4096).await?, vec![7; 4096]);
//! # Ok(())
//! # }
//! ```
//!
//! # Fail over
//!
//! Run this on every node. One becomes the owner, and another takes over when it dies or freezes. The nodes need no connection to each other.
//!
//! ```no_run
//! use lunkeep_initiator::{Claim, Error, Options};
//!
//! async fn run(data: &str, log: &str, node: u16) -> Result<(), Error> {
//!     let standby = Options::new(data).disk(log).node(node).standby().await?;
//!     standby.run(tokio::signal::ctrl_c(), serve).await
//! }
//!
//! async fn serve(claim: Claim) -> Result<(), Error> {
//!     claim.disks()[1].write_durable(0, vec![7; 4096]).await
//! }
//! ```
//!
//! The crate's `examples` directory has complete programs.
//!
//! # Lower layers and features
//!
//! | Module | Contents | Cargo feature |
//! |---|---|---|
//! | [`block`] | The block device trait, and LUNs with every timer and policy exposed | |
//! | [`cluster`] | Claims, locks and membership | |
//! | [`iscsi`] | Discovery, sessions and typed SCSI commands | |
//! | `nbd` | An NBD server for any block device | `nbd` |
//! | `conformance` | Reservation tests for any target | `conformance` |
//!
//! The features `cli` and `node` add the `lunkeep-initiator` program and its node daemon. All features are on by
//! default. The types at the crate root need none of them.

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
#[doc(inline)]
pub use lunkeep_initiator_client::api::{
    Claim, Disk, Error, ErrorKind, Mode, Options, Owner, Standby, Status, Successor,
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
