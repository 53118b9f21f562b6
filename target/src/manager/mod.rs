//! The running server's targets and LUNs, and the requests that inspect and change them.
//!
//! [`state::Manager`] holds the served targets and LUNs, and each other module adds a group of request
//! handlers to it. [`model`] defines the request and response types. `changes` keeps conflicting requests
//! from running concurrently. A configuration change is `temporary` until [`save`] writes it to the
//! configuration file. Changes to the images themselves need no save.

pub(crate) mod access;
pub(crate) mod changes;
mod claims;
pub(crate) mod configuration;
pub(crate) mod connections;
pub(crate) mod detach;
mod faults;
pub(crate) mod gateways;
pub(crate) mod group;
pub(crate) mod health;
mod history;
pub(crate) mod io;
pub(crate) mod known;
mod leaving;
pub(crate) mod listing;
mod luns;
mod media;
pub(crate) mod membership;
pub(crate) mod model;
mod monitor;
mod numbers;
mod open;
mod rbd;
pub(crate) mod refusal;
mod reload;
mod renames;
mod reopen;
mod requests;
pub(crate) mod save;
mod shutdown;
pub(crate) mod snapshots;
pub(crate) mod state;
pub(crate) mod targets;
mod temporary;
pub(crate) mod trace;
mod traces;
mod update;
mod views;
