//! Ceph: RADOS objects for shared state, and RBD images as a [`Backend`](crate::backend::Backend).
//!
//! librados and librbd (Ceph 16 or later) are loaded by the first [`Client::connect`], so file LUNs need
//! neither. All `unsafe` code is in `ffi`.
//!
//! Calls block unless they say otherwise. Operations on OSDs have no timeout, because a write that timed out
//! could still land later. While the cluster is unreachable they wait, and so does dropping an [`Image`] or a
//! [`Watch`].

mod client;
mod config;
mod context;
mod descriptors;
mod error;
mod fencing;
mod ffi;
mod image;
mod name;
mod probe;
#[cfg(test)]
mod tests;

pub use client::Client;
pub(crate) use client::{Presence, Shutdown, Watch};
pub use config::ClientConfig;
pub use error::CephError;
pub(crate) use fencing::DataPool;
pub use ffi::exit_if_loaded;
pub use image::Image;
pub use name::ImageName;
pub(crate) use probe::Probe;

type Result<T> = std::result::Result<T, CephError>;
