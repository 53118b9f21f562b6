//! The control interface: JSON over HTTP/1.1, on a Unix socket ([`listen`]) and optionally TCP ([`web`]).
//!
//! [`routes`] lists each method, path and handler, and [`schema`] describes requests and responses. The OpenAPI
//! document is generated from both. `connection` serves a client, and `pages` lists the resources
//! that are not JSON. [`registry`] lists the user's servers.

mod accept;
mod connection;
pub(crate) mod listen;
mod metrics;
mod openapi;
mod pages;
pub(crate) mod registry;
pub(crate) mod routes;
pub(crate) mod schema;
mod schemas;
mod slot;
pub(crate) mod web;
