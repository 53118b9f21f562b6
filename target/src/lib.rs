//! The Lunkeep target: serves virtual disk images as iSCSI LUNs.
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
//! For several LUNs, authentication or a backend of your own, start with [`server`].
//!
//! | module | what |
//! |---|---|
//! | [`server`] | starts a server and changes what it serves |
//! | [`backend`] | storage behind a LUN: the asynchronous [`Backend`](backend::Backend) interface, host files |
//! | [`image`] | VHDX, VHD and raw formats over the blocking [`Disk`](image::Disk) interface |
//! | [`store`] | durable state: identities and reservations |
//!
//! ARCHITECTURE.md at the root of the repository tells how a command travels through these.

pub mod backend;
mod budget;
mod ceph;
#[doc(hidden)]
pub mod cli;
mod compat;
#[doc(hidden)]
pub mod daemon {
    pub use crate::compat::*;
}
#[doc(hidden)]
pub mod device;
mod embedded;
#[doc(hidden)]
pub mod engine;
mod gateway;
mod http;
pub mod image;
mod iscsi;
#[doc(hidden)]
pub mod limits;
mod lun;
mod manager;
mod reactor;
pub mod server;
#[doc(hidden)]
pub mod session;
mod settings;
pub mod store;
mod telemetry;
mod volume;

pub use embedded::EmbeddedTarget;
