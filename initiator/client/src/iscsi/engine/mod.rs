//! The tokio adapter, which provides the state machines with sockets, timers, randomness and the state
//! directory.
//!
//! ```text
//! Initiator::discover --- dial --- login --- SendTargets --- logout
//! Initiator::login ------ dial --- login --- driver task <--(channel)-- Session, LunHandle (any task)
//! ```
//!
//! [`Direct`] drives every session: it does all reads, writes and timekeeping for
//! [`FullFeature`](crate::iscsi::session::FullFeature). [`Session`] polls it from a task that takes requests
//! over a channel and logs out when the last handle is dropped. [`block::Lun`](crate::block::Lun) polls it
//! from its own task, which saves a channel hop per command.
//!
//! A session has as many connections as were negotiated, by default one. At error recovery level 2, a lost
//! connection is replaced and its commands continue (`joiner`).
//!
//! The engine does not reconnect a lost session; [`block::Lun`](crate::block::Lun) does. Its outstanding
//! commands fail with [`Error::Lost`], and may or may not have executed.

mod alarm;
mod busy_poll;
mod config;
mod dial;
mod direct;
mod driver;
mod error;
mod handle;
mod initiator;
mod joiner;
mod login;
mod pending;
#[doc(hidden)]
pub mod retry;
#[doc(hidden)]
pub mod secret;
mod stall;

#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod url;
mod wire;

pub(crate) use alarm::Alarm;
pub use config::{CHAP_ALGORITHMS, Config, Identity, RETAIN_SECONDS, chap};
pub use direct::Direct;
pub(crate) use error::require_runtime;
pub use error::{Error, LostCause};
pub use handle::{LunHandle, Session, SessionInfo};
pub use initiator::{Dialed, Initiator};
pub(crate) use pending::{Pending, close_and_drain, yield_to_callers};
pub use stall::Stall;
#[cfg(feature = "nbd")]
pub(crate) use {busy_poll::BusyPoll, pending::is_single_threaded};
