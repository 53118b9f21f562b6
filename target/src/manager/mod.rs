//! The running server's targets and LUNs, and the requests that inspect and change them.
//!
//! To follow a request, start at its handler in [`luns`], [`targets`], [`access`], [`snapshots`] or [`reload`]. A
//! handler says what the configuration should become, and [`change`] does the rest. [`state`] says who owns which
//! state, [`status`] answers the requests that only read, and [`model`] has the JSON types.

pub(crate) mod access;
pub(crate) mod backup;
mod change;
mod claims;
pub(crate) mod configuration;
pub(crate) mod connections;
mod faults;
mod file_system;
pub(crate) mod gateway;
pub(crate) mod group;
pub(crate) mod health;
pub(crate) mod inventory;
pub(crate) mod journal;
mod leaving;
pub(crate) mod locks;
pub(crate) mod luns;
mod maintenance;
pub(crate) mod model;
mod monitor;
mod numbers;
mod preview;
pub(crate) mod refusal;
mod reload;
mod requests;
pub(crate) mod reservations;
pub(crate) mod save;
mod shutdown;
pub(crate) mod snapshots;
mod space;
pub(crate) mod state;
pub(crate) mod status;
pub(crate) mod stop;
mod targets;
pub(crate) mod trace;
pub(crate) mod users;
