//! Images and their state. Every change to an image goes through here, whether it is served or not.
//!
//! [`prepare`] creates and opens the LUNs of a configuration, and [`check`] is its dry run. [`child`] and
//! [`clone`] create images from others. [`media`], [`snapshots`] and [`detach`] change the image of a served LUN.
//! [`dependents`] refuses changes to an image that others are based on.

pub(crate) mod altered;
pub(crate) mod backing;
#[cfg(feature = "cli")]
pub(crate) mod backup;
pub(crate) mod change;
pub(crate) mod child;
pub(crate) mod clone;
pub(crate) mod created;
pub(crate) mod dependents;
pub(crate) mod detach;
pub(crate) mod error;
pub(crate) mod images;
pub(crate) mod lun;
pub(crate) mod media;
pub(crate) mod names;
pub(crate) mod nbd;
#[cfg(feature = "cli")]
pub(crate) mod numbers;
pub(crate) mod open;
pub(crate) mod parallel;
pub(crate) mod probe;
#[cfg(feature = "cli")]
pub(crate) mod rbd;
pub(crate) mod recovery;
pub(crate) mod rules;
pub(crate) mod sector_size;
pub(crate) mod seen;
pub(crate) mod server_config;
pub(crate) mod snapshots;
pub(crate) mod source;
#[cfg(feature = "cli")]
pub(crate) mod writable;
