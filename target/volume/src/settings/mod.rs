//! The settings of the `serve` command, as parsed before any image is opened.
//!
//! Flags ([`disk_flag`]) and the configuration file ([`config`]) both become one [`model::ServeSpec`]. The
//! options of a LUN are defined once, in [`lun`]. [`plan`] finds the differences between two configurations.

pub(crate) mod access;
pub(crate) mod ceph;
#[cfg(feature = "cli")]
pub(crate) mod config;
pub(crate) mod control_socket;
pub(crate) mod disk_flag;
#[cfg(feature = "cli")]
pub(crate) mod group;
pub(crate) mod identity;
pub(crate) mod io;
pub(crate) mod login;
pub(crate) mod lun;
pub(crate) mod model;
pub(crate) mod name;
pub(crate) mod paths;
#[cfg(feature = "cli")]
pub(crate) mod plan;
#[cfg(feature = "cli")]
pub(crate) mod portal_addresses;
pub(crate) mod secret;
pub(crate) mod spec;
pub(crate) mod token;
