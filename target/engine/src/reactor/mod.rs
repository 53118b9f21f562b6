//! The event loops that run connections, their requests and short system calls on one thread.
//!
//! Waking another thread costs more than a write to the page cache. So a task can [`defer`] a blocking
//! [`Call`], which the loop makes itself between polls. Any call can hang, so each loop has a standby thread
//! that takes over the loop in that case (`watchdog`).
//!
//! The tasks run in the context of the server's tokio runtime, which provides their timers and runs what they
//! spawn.

mod event_loop;
mod group;
mod handle;
mod readiness;
mod socket;
mod sys;
#[cfg(test)]
mod tests;
mod watchdog;

pub(crate) use self::event_loop::{Call, defer};
pub(crate) use self::group::Reactors;
pub(crate) use self::handle::Reactor;
pub(crate) use self::socket::Socket;
pub(crate) use self::watchdog::TICK;
