//! The control interface: JSON over HTTP/1.1, on a Unix socket ([`listen`]) and optionally TCP ([`web`]).
//!
//! [`routes`] lists each method, path and handler, and [`request`] deserializes their requests. `connection`
//! serves a client, and `pages` lists the resources outside the JSON API. [`registry`] lists the user's servers.

mod accept;
mod connection;
pub(crate) mod listen;
mod metrics;
#[cfg(test)]
mod openapi;
mod pages;
pub(crate) mod registry;
pub(crate) mod request;
pub(crate) mod routes;
mod slot;
mod user;
pub(crate) mod web;
