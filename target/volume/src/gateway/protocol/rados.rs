//! Reads and replaces the shared state through one RADOS client.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::error::{GatewayError, Result};
use super::state::{Instance, LunData, State};

const SWAP_ATTEMPTS_MAX: u32 = 100;
/// Blocklist entries last ten years. With Ceph's default of one hour, a gateway that was paused for longer
/// could write again.
const BLOCKLIST_TIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The minimum remaining lifetime of a blocklist entry for it to count as reliable fencing. Lunkeep's own
/// entries last longer, so a shorter entry was added by another program.
const LASTING_ENTRY_MIN: Duration = Duration::from_hours(365 * 24);

/// The record that a gateway writes into an attribute of the state object: periodically, and to acknowledge a
/// reservation change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    pub(crate) instance: u64,
    /// The number of heartbeat periods since the gateway opened the LUN.
    pub(crate) count: u64,
    /// Sequence number of the reservation record that the gateway enforces. No write that this record forbids
    /// is still in flight.
    pub(crate) applied: u64,
    /// The number of resets and CLEAR TASK SETs that the gateway has completed.
    #[serde(default)]
    pub(crate) aborts: u64,
    /// The version of the state that the gateway shows. Release 0.1 does not report it.
    pub(crate) shown: Option<u64>,
    /// Whether the gateway accepts logins, can open the image and is not shutting down.
    pub(crate) ready: bool,
    /// Checksums of the names of the initiators that are logged in.
    pub(crate) initiators: BTreeSet<u32>,
}

/// The digest of a gateway's LUN masks, stored in an attribute of the state object when the gateway joins.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Masks {
    pub(crate) instance: u64,
    pub(crate) digest: String,
}

/// The attributes of the state object at one instant.
#[derive(Debug)]
pub(crate) struct Attributes {
    pub(crate) version: Option<u64>,
    /// The latest heartbeats, by instance ID.
    pub(crate) heartbeats: BTreeMap<u64, Heartbeat>,
    /// The digests of the LUN masks, by instance ID.
    pub(crate) masks: BTreeMap<u64, String>,
}

/// One RADOS client's access to the state object. Requests to OSDs have no timeout.
pub(crate) trait Rados {
    type Lun: LunData;

    /// The client's address, as the blocklist spells it.
    fn address(&self) -> String;
    /// The time since an arbitrary instant.
    fn now(&self) -> Duration;
    async fn sleep(&self, time: Duration);
    /// Reads the shared state. Fails if the state object is missing.
    async fn read_state(&self) -> Result<State<Self::Lun>>;
    async fn read_attributes(&self) -> Result<Attributes>;
    /// Replaces the state if its version is still `expected`, and stores the named gateway's `masks` with it.
    /// Returns false if another gateway changed the state first.
    async fn swap_state(
        &self,
        expected: u64,
        state: &State<Self::Lun>,
        masks: Option<(&str, Masks)>,
    ) -> Result<bool>;
    /// The error for a state that is inconsistent.
    fn inconsistent(&self, reason: &str) -> GatewayError;
}

/// A gateway's membership in a LUN's group. Requests to the Ceph monitors fail after a timeout, but may still
/// take effect.
pub(crate) trait Member {
    type Rados: Rados;

    fn rados(&self) -> &Self::Rados;
    fn name(&self) -> &str;
    fn id(&self) -> u64;
    /// Whether this membership has been lost. It must then not be used to serve I/O or acknowledge
    /// reservation changes, because its writes may still be in flight.
    fn is_lost(&self) -> bool;
    /// Whether Ceph has denied a request to the image since the last call.
    fn take_denial(&self) -> bool;
    /// Sequence number of the latest reservation record that all other members are known to enforce.
    fn enforced(&self) -> &AtomicU64;
    async fn write_heartbeat(&self, heartbeat: &Heartbeat) -> Result<()>;
    /// Blocklists `address` for `time`. If it is already blocklisted, Ceph keeps the existing expiry time.
    async fn blocklist(&self, address: &str, time: Duration) -> Result<()>;
    /// The time for which `address` stays on the blocklist.
    async fn blocklisted_for(&self, address: &str) -> Result<Duration>;
    /// Removes `address` from the blocklist. Returns false if this client lacks the permission to do so.
    async fn unblocklist(&self, address: &str) -> Result<bool>;
    async fn is_blocklisted(&self) -> Result<bool>;
    /// Fetches the latest OSD map. An OSD then serves this client only once it has every blocklist entry made
    /// before the call.
    async fn wait_for_latest_osdmap(&self) -> Result<()>;
    /// Returns when every OSD that accepts writes for the LUN has this client's OSD map.
    async fn spread_osdmap(&self) -> Result<()>;
}

pub(crate) type StateOf<M> = State<<<M as Member>::Rados as Rados>::Lun>;

fn check<M: Member>(link: &M, state: &StateOf<M>) -> Result<()> {
    // Compare the RADOS client address too, because IDs are reused if the state object is recreated.
    let is_own = |instance: &Instance| instance.id == link.id() && instance.address == link.rados().address();
    let member = state.instances().any(|(_, instance)| is_own(instance));
    if member && !link.is_lost() { Ok(()) } else { Err(GatewayError::NotMember) }
}

/// Reads the LUN's shared state. Fails if the membership `link` has ended.
pub(crate) async fn read<M: Member>(link: &M) -> Result<StateOf<M>> {
    let state = link.rados().read_state().await?;
    check(link, &state).map(|()| state)
}

/// Reads the state object's attributes. If they show a different version, also rereads `state`.
pub(super) async fn poll<M: Member>(link: &M, state: &mut StateOf<M>) -> Result<Attributes> {
    let attributes = link.rados().read_attributes().await?;
    if attributes.version != Some(state.version) {
        *state = read(link).await?;
        if attributes.version.is_none_or(|version| version > state.version) {
            return Err(link.rados().inconsistent("its version attribute does not match"));
        }
    }
    check(link, state).map(|()| attributes)
}

/// Updates the shared state by compare-and-swap. `change` receives the state with its version already
/// incremented, and runs again after each conflict.
pub(crate) async fn replace<R: Rados>(
    rados: &R,
    mut change: impl FnMut(&mut State<R::Lun>) -> Result<()>,
) -> Result<State<R::Lun>> {
    for _ in 0..SWAP_ATTEMPTS_MAX {
        let mut state = rados.read_state().await?;
        let expected = state.version;
        state.version += 1;
        change(&mut state)?;
        if rados.swap_state(expected, &state, None).await? {
            return Ok(state);
        }
    }
    Err(GatewayError::Contended)
}

/// Like [`replace`], but fails if `link` is no longer a member.
pub(crate) async fn update<M: Member>(
    link: &M,
    mut change: impl FnMut(&mut StateOf<M>) -> Result<()>,
) -> Result<StateOf<M>> {
    replace(link.rados(), |state| check(link, state).and_then(|()| change(state))).await
}

/// Like [`update`], but takes an infallible `change`.
pub(super) async fn modify<M: Member>(
    link: &M,
    mut change: impl FnMut(&mut StateOf<M>),
) -> Result<StateOf<M>> {
    update(link, |state| {
        change(state);
        Ok(())
    })
    .await
}

/// Blocklists the RADOS clients in `state.to_blocklist`. Needs a monitor quorum. `linger` returns how much
/// longer a client's writes can still reach the OSDs, if that is known.
pub(super) async fn blocklist_evicted<M: Member>(
    link: &M,
    state: &mut StateOf<M>,
    linger: impl Fn(&str) -> Option<Duration>,
) -> Result<()> {
    let addresses = state.to_blocklist.clone();
    if addresses.is_empty() {
        return Ok(());
    }
    blocklist(link, state, linger).await?;
    *state = modify(link, |state| state.to_blocklist.retain(|address| !addresses.contains(address))).await?;
    Ok(())
}

/// Like [`blocklist_evicted`], but does not update the shared state, so `link` need not be a member.
pub(crate) async fn blocklist<M: Member>(
    link: &M,
    state: &StateOf<M>,
    linger: impl Fn(&str) -> Option<Duration>,
) -> Result<()> {
    let addresses = &state.to_blocklist;
    let required = |address: &str| linger(address).unwrap_or(LASTING_ENTRY_MIN);
    for address in addresses {
        // Leave a former owner's short-lived entry alone. Adding it again does not extend it, and cancels a
        // removal by the administrator that the monitors have not committed yet.
        if state.lock_holders.contains(address) {
            let left = link.blocklisted_for(address).await?;
            if !left.is_zero() && left < required(address) {
                continue;
            }
        }
        link.blocklist(address, BLOCKLIST_TIME).await?;
    }
    // Fail if a former owner's blocklist entry expires too soon. The administrator must replace the entry,
    // because replacing it automatically is unsafe: a gateway could pause just before removing the
    // short-lived entry, resume later, and remove the long-lived replacement instead.
    for address in addresses.intersection(&state.lock_holders) {
        if link.blocklisted_for(address).await? < required(address) {
            return Err(GatewayError::ShortBlocklistEntry(address.clone()));
        }
    }
    link.wait_for_latest_osdmap().await?;
    // If a former owner was blocklisted, make the OSDs fetch the new OSD map. Otherwise an OSD could keep
    // accepting that owner's writes for several seconds.
    if !addresses.is_disjoint(&state.lock_holders) {
        link.spread_osdmap().await?;
    }
    Ok(())
}
