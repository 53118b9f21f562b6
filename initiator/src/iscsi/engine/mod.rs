//! The tokio adapter: sockets, timers, random bytes and the state folder around the pure state machines.
//!
//! ```text
//! Initiator::discover --- dial --- login --- SendTargets --- logout
//! Initiator::login ------ dial --- login --- driver task <--(channel)-- Session, LunHandle, in any number of tasks
//! ```
//!
//! [`Direct`] drives every session: it alone reads, writes, and keeps the time for [`FullFeature`](crate::iscsi::session::FullFeature).
//! [`Session`] polls it from a task that takes requests over a channel and logs out when the last handle is dropped.
//! [`block::Lun`](crate::block::Lun) polls it from its own task, which saves a channel hop per command.
//!
//! A session has as many connections as were agreed on, by default one. Where error recovery level 2 was agreed, a lost connection is
//! replaced and its commands go on (`joiner`).
//!
//! Deliberately not here: a new session in place of a lost one, which [`block::Lun`](crate::block::Lun) makes. A session that is lost stays lost, with [`Error::Lost`] for all that
//! was under way; commands under way then may or may not have been done.

mod alarm;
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
pub(crate) mod retry;
#[doc(hidden)]
pub mod secret;
pub(crate) mod stable_file;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod url;
mod wire;

pub(crate) use alarm::Alarm;
pub use config::{CHAP_ALGORITHMS, Config, Identity, RETAIN_SECONDS, chap};
pub use direct::Direct;
pub use error::{Error, LostCause};
pub use handle::{LunHandle, Session, SessionInfo};
pub use initiator::{Dialed, Initiator};
pub(crate) use pending::{Pending, let_go, pass};
