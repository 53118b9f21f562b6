//! The Lunkeep target: serves virtual disk images as iSCSI LUNs.
//!
//! # Give a test a disk
//!
//! [`EmbeddedTarget`] runs a target inside a test, synchronous or not, on a free loopback port:
//!
//! ```
//! let target = lunkeep_target::EmbeddedTarget::memory(64 << 20)?; // or EmbeddedTarget::image("disk.vhdx")?
//! let url = target.url(); // for lunkeep-initiator, libiscsi or QEMU
//! assert!(url.starts_with("iscsi://127.0.0.1:"));
//! drop(target); // stops it
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Serve several LUNs, with CHAP
//!
//! An [`EmbeddedBuilder`] describes the target, and an [`EmbeddedLun`] each of its disks:
//!
//! ```
//! use lunkeep_target::{EmbeddedLun, EmbeddedTarget};
//!
//! let target = EmbeddedTarget::builder()
//!     .memory(64 << 20)
//!     .lun(EmbeddedLun::memory(1 << 30).block_size(4096))
//!     .chap("alice", "alice's secret")
//!     .start()?;
//! assert!(target.lun_url(1).ends_with("/1"));
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Cut the power, or restart
//!
//! A power cut loses the writes that were not flushed, so it finds a missing flush. [`PowerLoss`] loses only some.
//!
//! ```
//! let mut target = lunkeep_target::EmbeddedTarget::memory(64 << 20)?;
//! // Let your program write here.
//! let cut = target.cut_power()?;
//! assert_eq!(cut.lost_blocks, 0, "a flush is missing");
//!
//! target.stop()?; // The port refuses connections.
//! target.restart()?; // It serves the same data on the same port.
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Inject a fault
//!
//! A [`Fault`](server::faults::Fault) fails, delays, drops or corrupts the commands that it matches:
//!
//! ```
//! use lunkeep_target::server::faults::{Fault, FaultEffect, FaultOperation, SenseKey};
//!
//! let target = lunkeep_target::EmbeddedTarget::memory(64 << 20)?;
//! let mut fault = Fault::new(FaultEffect::sense(SenseKey::MediumError, 0x11, 0));
//! fault.operation = Some(FaultOperation::Read);
//! fault.times = Some(1);
//! target.inject(fault)?; // The next read fails.
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # Build a server of your own
//!
//! To listen on other addresses or serve another kind of storage, start with [`server`].
//!
//! | Module | Contents |
//! |---|---|
//! | [`server`] | Starts a server and changes what it serves |
//! | [`backend`] | Storage behind a LUN: the asynchronous [`Backend`](backend::Backend) interface, and host files |
//! | [`image`] | VHDX, VHD and raw formats behind the blocking [`Disk`](image::Disk) interface |
//! | [`store`] | Durable state: identities and reservations |
//!
//! # I/O model
//!
//! A [`Server`](server::Server) starts on a tokio runtime, and runs its connections on threads of its own. The
//! methods of a [`Disk`](image::Disk) may block and are called from several threads at once. Those of a
//! [`Backend`](backend::Backend) must not block: they return a request and complete it later.
//!
//! A write is durable once a flush that began after its completion has succeeded. A submitted write is never
//! cancelled: aborts and fences wait for it, so every request must complete eventually.
//!
//! # Errors
//!
//! Storage reports a [`DiskError`](image::DiskError), which fails one SCSI command and shows in the LUN's health.
//! After a failed sync or a panic, the LUN rejects writes until it is reopened. Invalid input from an initiator
//! fails its command or closes its connection, and never reaches the caller. Starting and changing a server
//! return [`StartError`](server::StartError) and [`ChangeError`](server::ChangeError).
//!
//! # Features
//!
//! The default feature `cli` adds the `lunkeep-target` program, with its configuration files, HTTP control
//! interface and Ceph support. The API on this page does not need it, and tests build faster without it:
//!
//! ```toml
//! [dev-dependencies]
//! lunkeep-target = { path = "../lunkeep/target", default-features = false }
//! ```

#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
mod embedded;
#[cfg(feature = "cli")]
mod http;
#[cfg(feature = "cli")]
mod import;
#[doc(hidden)]
pub mod limits;
#[cfg(feature = "cli")]
mod manager;

pub use embedded::{EmbeddedBuilder, EmbeddedLun, EmbeddedTarget, PowerLoss};
#[doc(inline)]
pub use lunkeep_target_engine::{backend, server, store};
#[cfg(feature = "cli")]
use lunkeep_target_engine::{iscsi, lun, refusal, tasks, telemetry, topology};
#[doc(inline)]
pub use lunkeep_target_image::image;
#[doc(hidden)]
pub use lunkeep_target_protocol::{device, session};
#[cfg(feature = "cli")]
use lunkeep_target_volume::{ceph, gateway};
use lunkeep_target_volume::{settings, volume};
