//! The JSON requests and responses of the control API. Sizes are in bytes, times in seconds.
//!
//! A LUN is named `TARGET/NUMBER`, or `NUMBER` alone if only one target is served.

// `http::openapi` derives the OpenAPI document from these types and their doc comments.
mod additions;
mod faults;
mod preview;
mod requests;
mod responses;
mod status;

pub(crate) use additions::{AddLun, AddTarget, NewLun, Options, Reload, UpdateLun};
pub(crate) use faults::{AddFault, Fault, Faults, Heal, PowerCycle, PowerCycled};
pub(crate) use preview::{AffectedDisk, AffectedHost, Mode, Outcome, Preview};
pub(crate) use requests::*;
pub(crate) use responses::*;
pub(crate) use status::*;
