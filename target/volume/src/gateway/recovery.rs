//! Recovery records, used to rebuild a LUN's shared state if it is lost or damaged. They are kept in a
//! separate RADOS object, and name the last owning gateway (which may be paused rather than dead), any
//! unfinished snapshot revert, and the gateway group. That object also records which RBD snapshots are being
//! deleted, and which were protected by a revert.

use std::collections::BTreeMap;

use super::config::GROUP;
use super::error::Result;
use super::state::State;
use crate::ceph::Client;

const OWNER: &str = "owner";
/// The xattr that names the snapshot to which the image is being reverted. Empty after the revert.
const REVERTING: &str = "reverting";

/// The name of the RADOS object that holds the LUN's claim metadata. The recovery records are stored in that
/// object's xattrs.
pub(super) fn claims_object(image_id: &str) -> String {
    format!("lunkeep.claims.{image_id}")
}

pub(super) fn record_owner(client: &Client, image_id: &str) -> Result<()> {
    Ok(client.set_xattr(&claims_object(image_id), OWNER, client.address().as_bytes())?)
}

pub(super) fn record_revert(client: &Client, image_id: &str, snapshot: Option<&str>) -> Result<()> {
    Ok(client.set_xattr(&claims_object(image_id), REVERTING, snapshot.unwrap_or_default().as_bytes())?)
}

pub(super) fn record_group(client: &Client, image_id: &str, group: Option<&str>) -> Result<()> {
    Ok(client.set_xattr(&claims_object(image_id), GROUP, group.unwrap_or_default().as_bytes())?)
}

/// Returns the snapshot that an unfinished revert is restoring, if any.
pub(super) fn reverting(client: &Client, image_id: &str) -> Result<Option<String>> {
    Ok(text(&attributes(client, image_id)?, REVERTING))
}

/// A stored marker that coordinates snapshot deletions and reverts between gateways.
#[derive(Clone, Copy)]
pub(super) enum Mark<'a> {
    /// The snapshot with this identifier is being deleted.
    Deleting(u64),
    /// RBD snapshot protection was set on this snapshot ID by a revert, not by an administrator.
    Protected(u64),
    /// The RADOS client with this address is removing the snapshot protection that earlier reverts have set.
    Unprotecting(&'a str),
}

impl Mark<'_> {
    fn attribute(self) -> String {
        match self {
            Self::Deleting(id) => format!("deleting.{id}"),
            Self::Protected(id) => format!("protected.{id}"),
            Self::Unprotecting(address) => format!("unprotecting.{address}"),
        }
    }

    pub(super) fn set(self, client: &Client, image_id: &str) -> Result<()> {
        Ok(client.set_xattr(&claims_object(image_id), &self.attribute(), b"1")?)
    }

    /// Removes this marker's xattr. Errors are ignored, because a leftover marker has no effect once the
    /// snapshot or RADOS client that it names is gone.
    pub(super) fn clear(self, client: &Client, image_id: &str) {
        drop(client.remove_xattr(&claims_object(image_id), &self.attribute()));
    }

    pub(super) fn is_set(self, client: &Client, image_id: &str) -> Result<bool> {
        Ok(attributes(client, image_id)?.contains_key(&self.attribute()))
    }
}

fn attributes(client: &Client, image_id: &str) -> Result<BTreeMap<String, Vec<u8>>> {
    Ok(client.xattrs_or_empty(&claims_object(image_id))?)
}

fn text(attributes: &BTreeMap<String, Vec<u8>>, name: &str) -> Option<String> {
    String::from_utf8(attributes.get(name)?.clone()).ok().filter(|text| !text.is_empty())
}

/// Restores the gateway group and any unfinished revert into a rebuilt `state`, and queues the LUN's last
/// owner for blocklisting.
pub(super) fn apply(client: &Client, image_id: &str, state: &mut State) -> Result<()> {
    let attributes = attributes(client, image_id)?;
    let text = |name| text(&attributes, name);
    state.to_blocklist.extend(text(OWNER));
    state.lock_holders.extend(text(OWNER));
    state.reverting = text(REVERTING);
    state.group = text(GROUP);
    Ok(())
}
