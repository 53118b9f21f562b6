//! The handlers of the requests that only read.

mod actions;
pub(crate) mod listing;
mod problems;
pub(crate) mod users_query;
pub(crate) mod views;
