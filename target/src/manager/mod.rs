//! The running server's targets and LUNs, and the requests that inspect and change them.
//!
//! Start at [`state`], which says who owns which state. The other modules are those owners, or add a group of
//! request handlers to the `Manager`. [`model`] defines the request and response types. A handler that
//! changes the configuration does so through [`save`]; `temporary` finds the changes that were not saved.

pub(crate) mod access;
mod actions;
pub(crate) mod additions;
pub(crate) mod backup;
pub(crate) mod changes;
mod claims;
pub(crate) mod clones;
pub(crate) mod configuration;
pub(crate) mod connections;
pub(crate) mod convert;
mod convertible;
pub(crate) mod delete;

mod faults;
pub(crate) mod gateway;
pub(crate) mod group;
pub(crate) mod health;
pub(crate) mod inventory;
pub(crate) mod io;
mod leaving;
pub(crate) mod listing;
pub(crate) mod lost_writes;
mod luns;
mod maintenance;
mod media;
pub(crate) mod model;
mod monitor;
mod numbers;
mod open;
mod portals;
mod problems;
pub(crate) mod refusal;
mod reload;
pub(crate) mod relocate;
mod reopen;
mod requests;
pub(crate) mod restore;
pub(crate) mod save;
mod shutdown;
pub(crate) mod snapshots;
pub(crate) mod state;
pub(crate) mod stop;
pub(crate) mod targets;
mod temporary;
pub(crate) mod trace;

mod update;
pub(crate) mod users;
pub(crate) mod users_query;
mod views;
