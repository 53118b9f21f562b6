//! The settings of the `serve` command, as parsed before any image is opened.
//!
//! Flags ([`disk_flag`]) and the configuration file ([`config`]) both become one [`model::ServeSpec`]. The
//! options of a LUN are defined once, in [`lun`]. [`plan`] finds the differences between two configurations.

pub mod access;
pub mod ceph;
#[cfg(feature = "cli")]
pub mod config;
pub mod control_socket;
pub mod disk_flag;
pub mod error;
#[cfg(feature = "cli")]
pub mod group;
pub mod identity;
pub mod io;
pub mod login;
pub mod lun;
pub mod model;
pub mod name;
pub mod part;
pub mod paths;
#[cfg(feature = "cli")]
pub mod plan;
#[cfg(feature = "cli")]
pub mod portal_addresses;
pub mod replicated;
pub mod restriction;
pub mod secret;
pub mod spec;
pub mod token;
