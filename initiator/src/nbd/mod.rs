//! A block device as a Network Block Device on a Unix socket, for QEMU, libnbd and the kernel's own client.
//!
//! ```text
//! socket    the path: 0600, one server at a time
//! server    accepts, bounds the number of clients, ends them in order
//! connection  one client: handshake, then requests side by side
//! fail_stop fails all requests once the device has lost writes
//! client    the other end, for a device that another node serves
//! local     an export as a block device of this machine
//!   negotiation   (pure) options of the client and the answers to them
//!   wire          (pure) bytes <-> requests and replies
//!   errno         (pure) an error of the device as one of NBD's
//! ```
//!
//! What it speaks is the "fixed newstyle" handshake and the transmission phase with simple and structured replies, as the NBD
//! protocol document has them (`doc/proto.md` of the NetworkBlockDevice project; comments name its sections). Most servers have one export.
//!
//! Invariants: no length that a client states is allocated before it is checked; a client has at most
//! [`NBD_REQUESTS_MAX`](crate::limits::NBD_REQUESTS_MAX) requests and
//! [`NBD_BYTES_MAX`](crate::limits::NBD_BYTES_MAX) bytes of data under way, whether it reads its replies or not; a request that was
//! taken is carried out to its end even if its client is gone, and none is taken once that is known.
//!
//! All connections share one device, so a flush on one of them covers what was answered on any: NBD_FLAG_CAN_MULTI_CONN is true.
//!
//! Deliberately not here: TLS (the socket is local and belongs to one user), extended headers, NBD_CMD_CACHE and fast zeroing, which
//! a LUN cannot promise; none of these is advertised.

mod client;
mod connection;
mod errno;
mod export;
mod fail_stop;
#[cfg(feature = "cli")]
pub(crate) mod local;
mod negotiation;
mod server;
mod socket;
#[cfg(test)]
mod tests;
mod wire;
mod zeroing;

pub use client::Remote;
pub use connection::{ConnectionError, serve_connection};
pub use export::{Export, ExportError};
pub use server::Server;
pub use socket::{Socket, SocketError};
