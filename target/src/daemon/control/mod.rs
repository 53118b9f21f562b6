//! The control interface of a running `serve`: JSON over HTTP/1.1, on a Unix socket that only its user can
//! open.
//!
//! * [`routes`] lists each method, path and handler, and [`schema`] describes requests and responses. The
//!   OpenAPI document is generated from both.
//! * `http` serves a connection, `views` the read-only routes, and `metrics` and `pages` the other content.
//! * [`model`] has the wire types, shared by server and client.
//! * [`Manager`] owns the open images and executes requests. [`media`] changes the image of a served LUN.
//! * `faults` injects faults, if enabled. `claims` reports the holder of a LUN's claim.
//! * `monitor` checks the health of LUNs, `health` reports it, and `reopen` recovers a failed LUN.
//! * `snapshots` creates, reverts and deletes snapshots of all LUNs of a target.
//! * `io` has the cache modes and limits of LUNs.
//! * `leaving` closes the images of removed LUNs, `shutdown` all others.
//! * `changes` excludes conflicting changes. `reload` applies a reread `configuration`, following the `plan`
//!   of differences. `writable` checks whether a read-only image can be reopened for writing.
//! * [`listen`] is the Unix socket and [`address`] its path. [`web`] is the TCP listener, which requires a
//!   [`token`]. Both use `accept`.
//!
//! A change is `temporary`, except in the images themselves, until `save` writes it to the configuration
//! file. `registry` lists the user's servers.

mod accept;
pub mod address;
mod changes;
mod claims;
mod configuration;
mod faults;
pub(crate) mod gateways;
pub(crate) mod health;
mod http;
pub(crate) mod io;
mod leaving;
pub mod listen;
pub mod manager;
pub mod media;
mod metrics;
pub mod model;
mod monitor;
mod openapi;
mod pages;
mod plan;
pub mod refusal;
pub(crate) mod registry;
mod reload;
mod reopen;
mod requests;
pub mod routes;
pub(crate) mod save;
pub mod schema;
mod schemas;
mod shutdown;
pub(crate) mod snapshots;
mod temporary;
pub mod token;
mod traces;
mod views;
pub mod web;
mod writable;

pub use manager::Manager;
pub use refusal::Refusal;
