//! Configuration, and everything that `serve` does around the engine.
//!
//! Flags ([`disk_flag`]) and the configuration file ([`config`]) both become a validated [`spec::ServeSpec`].
//! [`prepare`] creates and opens the images and their state directories, and [`server_config`] builds the
//! engine's configuration from them. [`facts`], [`addresses`] and [`connect`] report what is served and how
//! to reach it. [`notify`] reports to the service manager. [`trace`] formats PDUs as text and as pcap files.

pub mod addresses;
pub mod child;
pub mod config;
pub mod connect;
pub mod control;
pub mod disk_flag;
pub(crate) mod embedded;
pub mod facts;
pub mod images;
pub(crate) mod io;
mod mistakes;
pub mod name;
pub mod notify;
pub mod prepare;
pub(crate) mod rbd;
mod sector_size;
pub mod server_config;
mod side_by_side;
pub mod size;
pub mod spec;
pub mod trace;
pub(crate) mod vmdk;
