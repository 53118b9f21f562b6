//! State that must survive a restart: each LUN's identity and reservations, and generated target names.
//!
//! Initiators identify a LUN by its NAA designator and serial number, not by its number or its image. If
//! these changed, a cluster would see its shared disk replaced by an unknown one. They are therefore
//! generated once, at random, and stored in the image's *state directory*:
//!
//! * This is `IMAGE.lunkeep` next to the image, and is moved, copied or deleted together with it.
//! * A disk without a durable place beside it has `DIR/luns/NAME-HASH.lunkeep` in the server's state directory.
//!
//! Invariants:
//! * After a power cut, each file holds either its complete old or its complete new content. It holds the new
//!   content once the call that stores it has returned.
//! * A damaged file is an error that names the file. A new identity is created only if there was none.
//! * Only one process at a time opens a directory ([`LunFolder`] locks it).
//! * State is never taken from another image that still exists. A copy of a disk gets a copy of its state.
//!
//! Reservations are accessed through two interfaces, [`LunStateStore`] and [`Ownership`], so that several
//! gateways can share them. This module stores them as [a record in the state directory](FileState), along
//! with an [audit log](AuditTrail) and the [relative target port identifiers](PortNumbers) that registrations
//! refer to.

#[doc(hidden)]
pub mod attachments;
#[doc(hidden)]
pub mod audit;
#[doc(hidden)]
pub mod backing;
#[doc(hidden)]
pub mod changed_blocks;
#[doc(hidden)]
pub mod children;
#[doc(hidden)]
pub mod claims;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod files;
mod folder_lock;
#[doc(hidden)]
pub mod identity;
#[doc(hidden)]
pub mod identity_lock;
#[doc(hidden)]
pub mod known_disks;
#[doc(hidden)]
pub mod latest;
#[doc(hidden)]
pub mod lun_folder;
#[doc(hidden)]
pub mod lun_state;
#[doc(hidden)]
pub mod medium;
mod metadata_area;
mod modes;
#[doc(hidden)]
pub mod mounts;
pub(crate) mod nbd_writes;
#[doc(hidden)]
pub mod parameters;
#[doc(hidden)]
pub mod ports;
#[doc(hidden)]
pub mod record;

#[doc(hidden)]
pub mod reservations;
#[doc(hidden)]
pub mod rules_version;
#[doc(hidden)]
pub mod runtime;
#[doc(hidden)]
pub mod snapshots;
#[doc(hidden)]
pub mod stat;
#[doc(hidden)]
pub mod write_cache;

pub use audit::AuditTrail;
pub use claims::ClaimStore;
pub use error::StoreError;
pub use files::{Files, HostFiles};
pub use identity::{LunIdentity, Naa, ServedImage};
pub use lun_folder::{LunFolder, Settled, StateLocation};
#[doc(hidden)]
pub use lun_state::{Abort, Confirmation, GatewayUnit};
pub use lun_state::{
    AlwaysOwner, Confirm, Follower, LunStateError, LunStateStore, MemberId, MemoryState, Notice, Ownership,
    Version,
};
pub use parameters::{FileParameters, MemoryParameters, ParameterStore};
pub use ports::{PortNumbers, TooManyPorts};
pub use reservations::FileState;

#[doc(inline)]
pub use crate::device::reservation::{Holder, Record, Registration, Reservation};
#[doc(inline)]
pub use crate::device::{AccessState, FenceFailure, Nexus, RemoteChange, ReservationEvent, SavedParameters};
