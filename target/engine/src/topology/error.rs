//! Why a configuration cannot be served.

use std::io;
use std::net::SocketAddr;

use lunkeep_common::login::offer::OfferError;
use lunkeep_common::name::IscsiName;

use crate::device::InvalidShape;
use crate::store::{LunStateError, StoreError, TooManyPorts};

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No portal given.
    #[error("no portal to listen on")]
    NoPortal,
    /// A portal's address could not be bound.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// Two targets have the same name.
    #[error("target {name} is given twice")]
    DuplicateTarget {
        /// The name.
        name: IscsiName,
    },
    /// Two LUNs of a target have the same number.
    #[error("target {name} has LUN {number} twice")]
    DuplicateLun {
        /// The target.
        name: IscsiName,
        /// The LUN.
        number: u16,
    },
    /// No portal is in any of the target's portal groups.
    #[error("target {name}: no portal is in any of its portal groups")]
    NoPortalOfTarget {
        /// The target.
        name: IscsiName,
    },
    /// The targets have too many ports.
    #[error(transparent)]
    Ports(#[from] TooManyPorts),
    /// A LUN's size or block sizes are invalid.
    #[error("target {name}, LUN {number}: {source}")]
    Shape {
        /// The target.
        name: IscsiName,
        /// The LUN.
        number: u16,
        /// The cause.
        source: InvalidShape,
    },
    /// A LUN's stored reservations cannot be read, or this process does not own the LUN.
    #[error("target {name}, LUN {number}: {source}")]
    Reservations {
        /// The target.
        name: IscsiName,
        /// The LUN.
        number: u16,
        /// The cause.
        source: LunStateError,
    },
    /// The LUN cannot be added again yet, because a reservation change that began before its removal is still
    /// in progress.
    #[error(
        "target {name}, LUN {number}: a reservation change from before its removal is still in progress; try again later"
    )]
    ReservationsChange {
        /// The target.
        name: IscsiName,
        /// The LUN.
        number: u16,
    },
    /// A LUN's saved parameters cannot be loaded.
    #[error("target {name}, LUN {number}: {source}")]
    Parameters {
        /// The target.
        name: IscsiName,
        /// The LUN.
        number: u16,
        /// The cause.
        source: StoreError,
    },
    /// The login parameters are inconsistent.
    #[error("login settings: {0}")]
    Offer(#[from] OfferError),
}
