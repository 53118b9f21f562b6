//! The interfaces for serving a logical unit from several gateways: where its reservations are stored, and
//! which gateway may serve it.
//!
//! A single process with its own state directory needs little of this. Gateways that share a medium also
//! share its reservation record, which they replace only by compare-and-swap.

use std::fmt::Debug;
use std::sync::Arc;

use lunkeep_common::name::{IscsiName, PortalGroupTag};
use parking_lot::Mutex;

use super::claims::{ClaimStore, MemoryClaims};
use super::error::StoreError;

use super::attachments::AttachmentStore;
use crate::device::reservation::Record;
use crate::device::{AccessState, PortGroup, RemoteChange};

/// The version of a reservation record, for compare-and-swap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version(pub u64);

/// Identifies a gateway from when it joins until it leaves or is fenced. A gateway that rejoins gets a new
/// ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

/// A message that notifies other gateways of a new reservation record.
#[derive(Clone, Debug)]
pub struct Notice {
    /// The new record's version.
    pub ticket: Version,
    /// The reservation change, with the unit attentions and aborts that it causes.
    pub change: RemoteChange,
}

/// A callback that acknowledges a [`Notice`]. Call it once the new reservations are enforced and no I/O that
/// they forbid is in flight. If that cannot be achieved, drop the callback without calling it.
pub type Confirm = Box<dyn FnOnce() + Send>;

/// Receives the reservation changes that other gateways make.
pub trait Follower: Debug + Send + Sync {
    /// Applies the reservation record in `notice`, without blocking.
    ///
    /// Versions must increase. If `notice` is not newer than the latest known record, it is ignored, but
    /// `confirm` is still called once the latest record is in effect.
    fn follow(&self, notice: Notice, confirm: Confirm);
}

/// A task management function that applies to the tasks of all gateways.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Abort {
    /// CLEAR TASK SET.
    ClearTaskSet,
    /// A reset of the logical unit or the target.
    Reset,
}

/// Stores the reservation record of one logical unit.
///
/// A change calls [`compare_and_swap`](Self::compare_and_swap), then [`publish`](Self::publish), then
/// [`fence`](Self::fence) for each member that did not respond. Only then does the command complete. The
/// default methods suit a store that only one process uses.
pub trait LunStateStore: Debug + Send + Sync {
    /// Loads the record and its version. The record is empty if none was ever saved.
    ///
    /// # Errors
    /// [`LunStateError::Damaged`] if a record exists but is invalid. It must never be treated as empty.
    fn load(&self) -> Result<(Record, Version), LunStateError>;

    /// Durably replaces the record if its version is `expected`, and returns the new version. Blocks.
    ///
    /// # Errors
    /// [`LunStateError::Replaced`] if the version differs, or [`LunStateError::NotOwner`] if this process was
    /// fenced; nothing was written. After any other error, [`LunStateStore::load`] may find either record at
    /// the next start.
    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError>;

    /// Like [`compare_and_swap`](Self::compare_and_swap), for a caller that may cancel while the store is
    /// blocked. The store calls `wanted` just before it replaces the record. If that returns false, it leaves
    /// the record unchanged and returns `None`.
    ///
    /// # Errors
    /// As [`compare_and_swap`](Self::compare_and_swap).
    fn compare_and_swap_if(
        &self,
        expected: Version,
        record: &Record,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Option<Version>, LunStateError> {
        wanted().then(|| self.compare_and_swap(expected, record)).transpose()
    }

    /// Whether other gateways may serve the logical unit. If not, the heartbeats with which a cluster node
    /// maintains its claim are neither stored nor published.
    fn is_shared(&self) -> bool {
        true
    }

    /// Like [`compare_and_swap_if`](Self::compare_and_swap_if), but the store may save `change` with the
    /// record. Other gateways then get the change's unit attentions even if this gateway dies before
    /// [`publish`](Self::publish).
    ///
    /// # Errors
    /// As [`compare_and_swap`](Self::compare_and_swap).
    #[doc(hidden)]
    fn commit(
        &self,
        expected: Version,
        record: &Record,
        _change: &RemoteChange,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Option<Version>, LunStateError> {
        self.compare_and_swap_if(expected, record, wanted)
    }

    /// Subscribes `follower` to reservation changes by other gateways. Called after [`load`](Self::load) and
    /// before the LUN is served. The store must also deliver any record written between `load` and this call.
    fn join(&self, _follower: Arc<dyn Follower>) {}

    /// Sends the new reservation record to every other gateway that has joined, reachable or not, and waits
    /// for each to confirm or time out. Returns the gateways that timed out. Blocks.
    ///
    /// # Errors
    /// Fails if the membership cannot be determined, or this process is not a member.
    fn publish(&self, _notice: &Notice) -> Result<Vec<MemberId>, LunStateError> {
        Ok(Vec::new())
    }

    /// Fences the gateway `member`. Returns once none of its I/O can reach the medium, and no other gateway
    /// can still read outdated data. Blocks.
    ///
    /// # Errors
    /// Fails if that cannot be guaranteed. The command that needed the fence then does not complete with
    /// GOOD.
    fn fence(&self, _member: MemberId) -> Result<(), LunStateError> {
        Ok(())
    }

    /// The latest version of the reservation record that all other gateways are known to enforce, or `None`
    /// if the store does not track that. Must not block.
    #[doc(hidden)]
    fn enforced(&self) -> Option<Version> {
        None
    }

    /// Returns when every other gateway has executed the task management function `abort` or is fenced.
    /// Blocks.
    ///
    /// # Errors
    /// As [`publish`](Self::publish).
    #[doc(hidden)]
    fn publish_abort(&self, _abort: Abort) -> Result<(), LunStateError> {
        Ok(())
    }

    /// The store that supports cluster nodes' whole-disk claims on the LUN. With `None`, the LUN has no
    /// metadata area and its content identifier is not persistent.
    fn claims(&self) -> Option<&dyn ClaimStore> {
        None
    }

    /// The record of the hosts that have written. With `None`, a loss of unflushed writes is not reported.
    #[doc(hidden)]
    fn attachments(&self) -> Option<&AttachmentStore> {
        None
    }

    /// Tells a disk that was restored with its state from the original, whose writers are unknown. Zero for any
    /// other disk. Must not block.
    #[doc(hidden)]
    fn restore_id(&self) -> u64 {
        0
    }

    /// In `tgtd` mode, an identifier of the image file. It changes when a different file inherits this LUN's
    /// state.
    #[doc(hidden)]
    fn medium(&self) -> Option<u64> {
        None
    }
}

/// Whether this process may serve a logical unit.
pub trait Ownership: Debug + Send + Sync {
    /// The current access state. It is checked before each step of a command and before each I/O, so it must
    /// cost no more than an atomic load. Implementations must update it as soon as ownership is lost.
    fn access(&self) -> AccessState;

    /// Checks that the local reservation record is current. Call this after building a response from that
    /// record, and send the response only if the future yields true. `None` if the record cannot be outdated.
    #[doc(hidden)]
    fn confirmation(&self) -> Option<Confirmation> {
        None
    }

    /// Allows downcasting to the implementation.
    #[doc(hidden)]
    fn as_any(&self) -> Option<&dyn std::any::Any> {
        None
    }

    /// Provides the interface through which to control the local logical unit. Called once, after
    /// [`LunStateStore::join`].
    #[doc(hidden)]
    fn attach(&self, _unit: Arc<dyn GatewayUnit>) {}

    /// The portals (`host:port`) of the other gateways, for discovery. Must not block.
    #[doc(hidden)]
    fn remote_portals(&self) -> Vec<(PortalGroupTag, String)> {
        Vec::new()
    }

    /// The portals (`host:port`) of the gateway that owns the unit. `own` is this gateway's portal group.
    /// Returns `None` if this server is the unit's owner or only server, and an empty list while the portals
    /// are unknown. Must not block.
    #[doc(hidden)]
    fn owner_portals(&self, _own: PortalGroupTag) -> Option<Vec<String>> {
        None
    }
}

/// See [`Ownership::confirmation`].
#[doc(hidden)]
pub type Confirmation = std::pin::Pin<Box<dyn Future<Output = bool> + Send>>;

/// The interface through which the gateway protocol controls a local logical unit. Calls do nothing once the
/// unit is gone.
#[doc(hidden)]
pub trait GatewayUnit: Debug + Send + Sync {
    /// Sets the target port groups of all gateways; `own` is this gateway's group. A change raises ASYMMETRIC
    /// ACCESS STATE CHANGED.
    fn set_port_groups(&self, own: u16, groups: Vec<PortGroup>);

    /// Reloads the state that the gateway that last owned the LUN may have changed: saved parameters, claim
    /// record, content identifier and size. Must be called before [`Ownership::access`] becomes active.
    /// Blocks.
    ///
    /// # Errors
    /// Returns a message if any of them cannot be read. The gateway must then not become active.
    fn reload(&self) -> Result<(), String>;

    /// Executes a task management function that another gateway received, and confirms it once the aborted
    /// tasks have no I/O in flight.
    fn abort(&self, abort: Abort, confirm: Confirm);

    /// Updates the unit's capacity from the backend's geometry. A change raises CAPACITY DATA HAS CHANGED.
    fn refresh_size(&self);

    /// The initiators that have a session to the unit on this gateway, or have logged in since the last call.
    fn initiators(&self) -> Vec<IscsiName>;
}

/// Why the state of a logical unit could not be loaded or saved.
#[derive(Debug, thiserror::Error)]
pub enum LunStateError {
    /// The stored record is invalid.
    #[error("{error}")]
    Damaged {
        /// What is wrong with it.
        error: StoreError,
        /// The version to pass to `compare_and_swap` to replace the damaged record.
        ticket: Version,
    },
    /// An I/O error, or a record from a newer version.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The record's version is not the expected one.
    #[error(
        "the reservation record was replaced by someone else (expected number {expected}, found {found})"
    )]
    Replaced {
        /// The expected version.
        expected: u64,
        /// The stored version.
        found: u64,
    },
    /// This process is not one of the gateways that serve the unit.
    #[error("this process has no part in the LUN: {0}")]
    NotOwner(String),
}

/// The ownership of a LUN that only this process serves.
#[derive(Clone, Copy, Debug, Default)]
pub struct AlwaysOwner;

impl Ownership for AlwaysOwner {
    fn access(&self) -> AccessState {
        AccessState::Active
    }
}

/// A reservation store in memory only.
#[derive(Debug, Default)]
pub struct MemoryState(Mutex<(Record, Version)>, MemoryClaims);

impl LunStateStore for MemoryState {
    fn is_shared(&self) -> bool {
        false
    }

    fn load(&self) -> Result<(Record, Version), LunStateError> {
        Ok(self.0.lock().clone())
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        let mut kept = self.0.lock();
        if kept.1 != expected {
            return Err(LunStateError::Replaced { expected: expected.0, found: kept.1.0 });
        }
        *kept = (record.clone(), Version(expected.0 + 1));
        Ok(kept.1)
    }

    fn claims(&self) -> Option<&dyn ClaimStore> {
        Some(&self.1)
    }
}
