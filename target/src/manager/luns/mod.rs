//! The handlers of `ctl lun`.

pub(crate) mod add;
pub(crate) mod clones;
pub(crate) mod convert;
pub(crate) mod delete;
mod grow;
pub(crate) mod limit;
pub(crate) mod lost_writes;
mod media;
pub(crate) mod relocate;
mod remove;
mod reopen;
pub(crate) mod restore;
mod update;
