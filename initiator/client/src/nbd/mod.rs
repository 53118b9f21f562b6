//! Exports a block device over NBD on a Unix socket, for QEMU, libnbd and the kernel's client.
//!
//! ```text
//! socket         binds the path with mode 0600, one server at a time
//! server         accepts a bounded number of clients, and shuts down cleanly
//! connection     one client: handshake, then transmission
//! transmission   receives requests and sends replies, in batches
//! job            checks and executes a request
//! fail_stop      fails all requests once the device has lost writes
//! failed_writes  the writes that failed and were not repeated
//! claimed        the exports of claimed disks, and the variables that name them
//! client         NBD client, for a device that another node serves
//! local          an export as a block device of this machine
//! negotiation    option handling (no I/O)
//! errno          device errors as NBD error codes (no I/O)
//! ```
//!
//! The server implements the fixed newstyle handshake, and simple and structured replies, as specified in
//! `doc/proto.md` of the NetworkBlockDevice project. Comments cite that document's sections in quotes. Most
//! servers have one export.
//!
//! Invariants:
//!
//! * Lengths from a client are validated before any allocation.
//! * A client has at most [`NBD_REQUESTS_MAX`](crate::limits::NBD_REQUESTS_MAX) requests and
//!   [`NBD_BYTES_MAX`](crate::limits::NBD_BYTES_MAX) bytes in flight, even if it never reads its replies.
//! * An accepted request runs to completion even if its client disconnects. No request is accepted once the
//!   disconnect is detected.
//!
//! All connections share one device, so a flush on one covers the completed writes of all, and
//! NBD_FLAG_CAN_MULTI_CONN is set.
//!
//! Not implemented or advertised: TLS (the socket is local and belongs to one user), extended headers,
//! NBD_CMD_CACHE, and fast zeroing, which a LUN cannot guarantee.

#[cfg(feature = "node")]
#[doc(hidden)]
pub mod claimed;
mod client;
mod connection;
mod errno;
mod export;
mod fail_stop;
mod failed_writes;
mod job;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod local;
mod negotiation;
mod server;
mod socket;
#[cfg(test)]
mod tests;
mod transmission;
mod zeroing;

use lunkeep_common::nbd_wire as wire;

pub use client::Remote;
#[doc(hidden)]
pub use client::negotiate;
pub use connection::serve_connection;
pub use export::{Export, ExportError};
pub use failed_writes::FailedWrite;
pub use server::Server;
pub use socket::{Socket, SocketError};
pub use transmission::ConnectionError;
