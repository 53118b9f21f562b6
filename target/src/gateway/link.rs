//! Reads and replaces a LUN's shared state through one RADOS client. Every call may block for as long as Ceph
//! does.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::config::LunConfig;
use super::error::{GatewayError, Result};
use super::state::State;
use crate::ceph::Client;
use crate::store::record::{self, Fault};

/// Room for 1024 registrations with long names, and for the changes that removed them.
const STATE_LEN_MAX: usize = 32 << 20;
const FIRST_READ_LEN: usize = 64 << 10;
const SWAP_ATTEMPTS_MAX: u32 = 100;
/// Ten years. With Ceph's default of one hour, a gateway that was paused for longer could still write.
const BLOCKLIST_SECONDS: u32 = 10 * 365 * 24 * 3600;
const HEARTBEAT_PREFIX: &str = "gateway.";
const MASKS_PREFIX: &str = "masks.";

/// The record that a gateway writes into an attribute of the state object: periodically, and to acknowledge a
/// reservation change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    pub(super) instance: u64,
    /// The number of periods since it joined.
    pub(super) count: u64,
    /// It enforces this reservation record, and the writes that the record excludes have completed.
    pub(super) applied: u64,
    /// The same for [`State::aborts`].
    #[serde(default)]
    pub(super) aborts: u64,
    /// It accepts logins and is not shutting down.
    pub(super) ready: bool,
    /// Checksums of the names of the initiators that are logged in.
    pub(super) initiators: std::collections::BTreeSet<u32>,
}

/// The attribute that a gateway sets as it joins. It is not among the state's settings, because release 0.1.1
/// refuses a group that has a setting which it lacks.
#[derive(Debug, Serialize, Deserialize)]
struct Masks {
    instance: u64,
    digest: String,
}

/// The attributes of the state object at one instant.
#[derive(Debug)]
pub(super) struct Attributes {
    pub(super) version: Option<u64>,
    /// By instance.
    pub(super) heartbeats: BTreeMap<u64, Heartbeat>,
    /// The digests of the LUN masks, by instance. Older releases have none.
    pub(super) masks: BTreeMap<u64, String>,
}

/// A LUN's state object.
#[derive(Clone, Debug)]
pub(super) struct StateObject {
    pub(super) client: Client,
    pub(super) name: String,
}

impl StateObject {
    /// Named after the image's identifier, so that it survives a rename and is not inherited by a new image
    /// of the same name.
    pub(super) fn of(client: Client, image_id: &str) -> Self {
        Self { client, name: format!("lunkeep.lun.{image_id}") }
    }

    pub(super) fn damaged(&self, reason: impl std::fmt::Display) -> GatewayError {
        GatewayError::Damaged { object: self.name.clone(), reason: format!("damaged ({reason})") }
    }

    pub(super) fn missing(&self) -> GatewayError {
        GatewayError::Damaged { object: self.name.clone(), reason: "missing".into() }
    }

    pub(super) fn read(&self) -> Result<Option<State>> {
        let read = self.client.read(&self.name, 0, FIRST_READ_LEN).and_then(|bytes| match bytes.len() {
            FIRST_READ_LEN => self.client.read(&self.name, 0, STATE_LEN_MAX),
            _ => Ok(bytes),
        });
        let state: State = match read {
            Err(error) if error.is_not_found() => return Ok(None),
            read => record::decode(&read?).map_err(|fault| match fault {
                Fault::Version(found) => GatewayError::Newer(found),
                Fault::Damaged(reason) => self.damaged(reason),
            })?,
        };
        state.reservations.to_record().map_err(|reason| self.damaged(reason))?;
        Ok(Some(state))
    }

    /// Replaces the state that had version `expected`. Returns false if another gateway was faster.
    pub(super) fn swap(&self, expected: Option<u64>, state: &State) -> Result<bool> {
        self.replace(expected, state, &[])
    }

    /// Swaps in the state in which `instance` has joined, together with the digest of its masks.
    pub(super) fn admit(
        &self,
        expected: u64,
        state: &State,
        config: &LunConfig,
        instance: u64,
    ) -> Result<bool> {
        let masks = Masks { instance, digest: config.masks.clone() };
        let json = serde_json::to_vec(&masks).map_err(|error| self.damaged(error))?;
        self.replace(Some(expected), state, &[(&format!("{MASKS_PREFIX}{}", config.member()), &json)])
    }

    fn replace(&self, expected: Option<u64>, state: &State, attributes: &[(&str, &[u8])]) -> Result<bool> {
        let bytes = record::encode(state, 0).map_err(|error| self.damaged(error))?;
        let swapped = self.client.replace(&self.name, expected, state.version, &bytes, attributes)?;
        if swapped {
            // Only a hint to poll now: a gateway whose watch has timed out is in no list of a notification's
            // replies.
            self.client.notify(&self.name);
        }
        Ok(swapped)
    }

    pub(super) fn attributes(&self) -> Result<Attributes> {
        let attributes = match self.client.xattrs(&self.name) {
            Err(error) if error.is_not_found() => return Err(self.missing()),
            attributes => attributes?,
        };
        let version = attributes.get("version").and_then(|text| str::from_utf8(text).ok()?.parse().ok());
        let heartbeats = attributes.iter().filter(|(name, _)| name.starts_with(HEARTBEAT_PREFIX));
        let heartbeats = heartbeats.filter_map(|(_, json)| serde_json::from_slice::<Heartbeat>(json).ok());
        let masks = attributes.iter().filter(|(name, _)| name.starts_with(MASKS_PREFIX));
        let masks = masks.filter_map(|(_, json)| serde_json::from_slice::<Masks>(json).ok());
        Ok(Attributes {
            version,
            heartbeats: heartbeats.map(|beat| (beat.instance, beat)).collect(),
            masks: masks.map(|masks| (masks.instance, masks.digest)).collect(),
        })
    }

    /// Applies `change` to the current state, whose version is already incremented. `change` may run several
    /// times.
    pub(super) fn update(&self, mut change: impl FnMut(&mut State) -> Result<()>) -> Result<State> {
        for _ in 0..SWAP_ATTEMPTS_MAX {
            let mut state = self.read()?.ok_or_else(|| self.missing())?;
            let expected = state.version;
            state.version += 1;
            change(&mut state)?;
            if self.swap(Some(expected), &state)? {
                return Ok(state);
            }
        }
        Err(GatewayError::Contended)
    }
}

/// One instance of a gateway, with its access to the state.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) object: StateObject,
    pub(super) name: String,
    pub(super) id: u64,
    /// Once cancelled, this instance serves and acknowledges nothing more, because its writes may still be in
    /// flight.
    pub(super) lost: CancellationToken,
}

impl Link {
    fn check(&self, state: &State) -> Result<()> {
        let member = state.instances().any(|(_, instance)| instance.id == self.id);
        if member && !self.lost.is_cancelled() { Ok(()) } else { Err(GatewayError::NotMember) }
    }

    /// The current state, if this instance is still a member.
    pub(super) fn read(&self) -> Result<State> {
        let state = self.object.read()?.ok_or_else(|| self.object.missing())?;
        self.check(&state).map(|()| state)
    }

    /// Reads the attributes, and the state too if it has changed.
    pub(super) fn poll(&self, state: &mut State) -> Result<Attributes> {
        let attributes = self.object.attributes()?;
        if attributes.version != Some(state.version) {
            *state = self.read()?;
            if attributes.version.is_none_or(|version| version > state.version) {
                return Err(self.object.damaged("its version attribute does not match"));
            }
        }
        self.check(state).map(|()| attributes)
    }

    /// As [`StateObject::update`], for a member.
    pub(super) fn update(&self, mut change: impl FnMut(&mut State) -> Result<()>) -> Result<State> {
        self.object.update(|state| self.check(state).and_then(|()| change(state)))
    }

    pub(super) fn write_heartbeat(&self, heartbeat: &Heartbeat) -> Result<()> {
        let json = serde_json::to_vec(heartbeat).map_err(|error| self.object.damaged(error))?;
        Ok(self.object.client.set_xattr(
            &self.object.name,
            &format!("{HEARTBEAT_PREFIX}{}", self.name),
            &json,
        )?)
    }

    /// Blocklists the evicted clients that `state` lists. Needs a monitor quorum.
    pub(super) fn blocklist_evicted(&self, state: &mut State) -> Result<()> {
        let addresses = state.to_blocklist.clone();
        if addresses.is_empty() {
            return Ok(());
        }
        for address in &addresses {
            self.object.client.blocklist(address, BLOCKLIST_SECONDS)?;
        }
        self.object.client.wait_for_latest_osdmap()?;
        *state = self.update(|state| {
            state.to_blocklist.retain(|address| !addresses.contains(address));
            Ok(())
        })?;
        Ok(())
    }
}
