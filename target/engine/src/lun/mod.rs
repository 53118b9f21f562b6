//! A logical unit at run time: joins the SCSI state machine (`device`) to its storage (`backend`) and its
//! durable state (`store`).
//!
//! A command that needs storage becomes a `request`. It passes `admission` (limits, memory, queue depth,
//! range lock) and is then performed by `operations`. `reservations`, `copy` and `erase` run the commands
//! that take several steps. Short reads and writes that arrive together take the same way as one `batch`.
//! A backup `hold`s the writes for an instant, and its `capture` then preserves what they overwrite.
//!
//! The state machine is locked for one step at a time, never across an await and never together with a
//! session. This layer knows no iSCSI: results leave through [`unit::Transport`].

mod admission;
pub(crate) mod attachments;
mod audit;
pub(crate) mod batch;
pub mod capture;
pub(crate) mod claims;
pub(crate) mod config;
mod confirmation;
pub(crate) mod context;
pub(crate) mod copy;
mod drains;
pub(crate) mod eject;
pub(crate) mod erase;
pub(crate) mod error;
pub(crate) mod executor;
pub(crate) mod gateway;
pub mod health;
pub(crate) mod hold;
mod notices;
mod observed;
mod operations;
mod operator;
mod range_lock;
pub(crate) mod record_keeper;
pub(crate) mod reports;
pub(crate) mod request;
pub(crate) mod reservations;
pub(crate) mod throttle;

pub(crate) mod unit;
