//! Records, apart from a LUN's state, what a state that replaces a lost or damaged one must know: the last owner,
//! which may only be paused, and an unfinished revert.

use std::collections::BTreeMap;

use super::error::Result;
use super::state::State;
use crate::ceph::Client;

const OWNER: &str = "owner";
/// Empty once the revert has ended.
const REVERTING: &str = "reverting";

/// The object of the LUN's claim metadata, which has these attributes.
pub(super) fn claims_object(image_id: &str) -> String {
    format!("lunkeep.claims.{image_id}")
}

pub(super) fn record_owner(client: &Client, image_id: &str) -> Result<()> {
    Ok(client.set_xattr(&claims_object(image_id), OWNER, client.address().as_bytes())?)
}

pub(super) fn record_revert(client: &Client, image_id: &str, snapshot: Option<&str>) -> Result<()> {
    Ok(client.set_xattr(&claims_object(image_id), REVERTING, snapshot.unwrap_or_default().as_bytes())?)
}

/// Carries the records over into a new state.
pub(super) fn apply(client: &Client, image_id: &str, state: &mut State) -> Result<()> {
    let attributes = match client.xattrs(&claims_object(image_id)) {
        Err(error) if error.is_not_found() => BTreeMap::new(),
        attributes => attributes?,
    };
    let text = |name| String::from_utf8(attributes.get(name)?.clone()).ok().filter(|text| !text.is_empty());
    state.to_blocklist.extend(text(OWNER));
    state.lock_holders.extend(text(OWNER));
    state.reverting = text(REVERTING);
    Ok(())
}
