//! Records the client that last opened an image for writing, apart from the LUN's state. A state that replaces
//! a lost or damaged one has it blocklisted, since it may only be paused.

use super::error::Result;
use super::state::State;
use crate::ceph::Client;

const ATTRIBUTE: &str = "owner";

/// The object of the LUN's claim metadata.
pub(super) fn claims_object(image_id: &str) -> String {
    format!("lunkeep.claims.{image_id}")
}

pub(super) fn record(client: &Client, image_id: &str) -> Result<()> {
    Ok(client.set_xattr(&claims_object(image_id), ATTRIBUTE, client.address().as_bytes())?)
}

/// Makes `state` wait for the blocklisting of the last owner.
pub(super) fn evict(client: &Client, image_id: &str, state: &mut State) -> Result<()> {
    let mut attributes = match client.xattrs(&claims_object(image_id)) {
        Err(error) if error.is_not_found() => return Ok(()),
        attributes => attributes?,
    };
    if let Some(address) = attributes.remove(ATTRIBUTE).and_then(|bytes| String::from_utf8(bytes).ok()) {
        state.to_blocklist.insert(address.clone());
        state.lock_holders.insert(address);
    }
    Ok(())
}
