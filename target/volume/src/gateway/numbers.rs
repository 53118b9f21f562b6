//! Keeps gateways from serving different images under one LUN number.
//!
//! Each gateway lists its images in the attributes of the object `lunkeep.target.TARGET` in the image's
//! namespace. It searches for conflicting entries in all pools and namespaces that it may read. Once it sends
//! heartbeats, it adds its own entry and searches again, so if two conflicting gateways start together, at
//! least one is refused.

use std::collections::{BTreeMap, BTreeSet};

use lunkeep_common::name::IscsiName;

use super::config::LunConfig;
use super::error::{GatewayError, Result};
use super::join::running;
use super::link::StateObject;
use super::search::{TIMEOUT, everywhere};
use super::state::State;
use crate::ceph::{Client, ImageName, Presence};

/// The images served under one LUN number. The key is the location of an image's state object (pool,
/// namespace and object name), and the value is that object and the image's name.
type Entries = BTreeMap<ImageName, (StateObject, String)>;

fn object_name(target: &impl std::fmt::Display) -> String {
    format!("lunkeep.target.{target}")
}

fn key_of(object: &StateObject) -> ImageName {
    object.client.name_of(&object.name)
}

/// Reads the images listed under LUN `number` in the client's namespace. The attributes are named
/// `NUMBER.GATEWAY`, or `NUMBER` for the image that was served last, and have the value `IMAGE-ID IMAGE`.
pub(super) fn entries(client: &Client, target: &IscsiName, number: u16) -> Result<Entries> {
    let attributes = client.xattrs_or_empty(&object_name(target))?;
    let number = number.to_string();
    let values = attributes.iter().filter(|(name, _)| name.split('.').next() == Some(&number));
    let entry = |(_, value): (_, &Vec<u8>)| {
        let (id, image) = str::from_utf8(value).ok()?.split_once(' ')?;
        let object = StateObject::of(client.clone(), id);
        Some((key_of(&object), (object, image.to_owned())))
    };
    Ok(values.filter_map(entry).collect())
}

/// Searches all pools for the LUNs that gateways have recorded for `targets`. Returns the target name, LUN
/// number and image name of each.
pub(super) fn luns_of(client: &Client, targets: BTreeSet<String>) -> Result<Vec<(String, u16, String)>> {
    let read = move |place: &Client| {
        let mut luns = Vec::new();
        for target in &targets {
            let lun = |(name, value): (String, Vec<u8>)| {
                let (_, image) = str::from_utf8(&value).ok()?.split_once(' ')?;
                Some((target.clone(), name.split('.').next()?.parse().ok()?, image.to_owned()))
            };
            luns.extend(place.xattrs_or_empty(&object_name(target))?.into_iter().filter_map(lun));
        }
        Ok(luns)
    };
    Ok(everywhere(client, &[], TIMEOUT, read)?.0.concat())
}

fn search(client: &Client, config: &LunConfig) -> Result<Entries> {
    let config = config.clone();
    let (found, _) =
        everywhere(client, &[], TIMEOUT, move |place| entries(place, &config.target, config.number))?;
    Ok(found.into_iter().flatten().collect())
}

/// Fails if initiators may have seen a different disk under this LUN's number. `state` is the LUN's shared
/// state, if it exists.
pub(super) fn check_history(config: &LunConfig, state: Option<&State>) -> Result<()> {
    let block_len = config.block_len.or(state.map(|it| it.block_len));
    match config.predecessors.iter().find(|old| !old.is(state.map(|it| it.naa), block_len)) {
        Some(old) => {
            Err(GatewayError::Refused(old.refusal(&config.target, config.image.to_string().as_ref())))
        }
        None => Ok(()),
    }
}

/// Fails if a running gateway serves a different image under this LUN number. Otherwise returns the
/// conflicting gateways that have stopped sending heartbeats, without evicting them. `own` is the LUN's state
/// object, if its image exists.
pub(super) fn check(
    client: &Client,
    config: &LunConfig,
    own: Option<&StateObject>,
) -> Result<Vec<(StateObject, u64)>> {
    let mut silent = Vec::new();
    if config.gateway.is_none() {
        return Ok(silent);
    }
    let (own, ours) = (own.map(key_of), config.shared_settings());
    let same_place = |state: &State| {
        ["target name", "LUN number"].iter().all(|key| state.settings.get(*key) == ours.get(*key))
    };
    // Ignore conflicts with this gateway itself, because a reload opens a LUN's new image before it closes
    // the old image.
    let is_other = |name: &str| name != config.member();
    for (_, (other, image)) in
        search(client, config)?.into_iter().filter(|(key, _)| Some(key) != own.as_ref())
    {
        let Some(state) = other.read().ok().flatten().filter(same_place) else { continue };
        if let Some(name) = running(&other, &state, is_other)? {
            return Err(GatewayError::Refused(format!(
                "LUN {} of {} is {} here, but {image} on gateway {name}",
                config.number, config.target, config.image
            )));
        }
        silent.extend(
            state.instances().filter(|(name, _)| is_other(name)).map(|(_, it)| (other.clone(), it.id)),
        );
    }
    Ok(silent)
}

/// Fails if the LUN's image was renamed but the configuration still uses the old name. `id` is the ID of the
/// image that currently has the configured name, if any.
pub(super) fn check_name(client: &Client, config: &LunConfig, id: Option<&str>) -> Result<()> {
    let object = object_name(&config.target);
    let mut attributes = client.xattrs_or_empty(&object)?;
    let last = attributes.remove(&config.number.to_string()).and_then(|entry| String::from_utf8(entry).ok());
    let Some((last_id, name)) = last.as_ref().and_then(|entry| entry.split_once(' ')) else { return Ok(()) };
    let is_renamed = config.gateway.is_some() && name == config.image.to_string() && Some(last_id) != id;
    if !is_renamed || client.presence(last_id)? != Presence::Listed {
        return Ok(());
    }
    Err(GatewayError::Refused(format!(
        "the image of LUN {} of {target} (identifier {last_id}) is no longer named {name}; put its new name into the \
         configuration, or rename it back. To serve another disk under that name, remove the old one on the initiators \
         and run `lunkeep-target image state release {name} {target}`",
        config.number,
        target = config.target,
    )))
}

/// Undoes [`record_name`] for every LUN number of `target` that had the image `name`. Returns false if there
/// was no such number.
pub(super) fn forget_name(client: &Client, target: &IscsiName, name: &ImageName) -> Result<bool> {
    let object = object_name(target);
    let mut attributes = client.xattrs_or_empty(&object)?;
    attributes.retain(|key, entry| !key.contains('.') && entry.ends_with(format!(" {name}").as_bytes()));
    // An empty value counts as missing.
    attributes.keys().try_for_each(|number| client.set_xattr(&object, number, &[]))?;
    Ok(!attributes.is_empty())
}

/// Records that the image `name` is served under the LUN's number.
pub(super) fn record_name(
    client: &Client,
    config: &LunConfig,
    image_id: &str,
    name: &ImageName,
) -> Result<()> {
    let entry = format!("{image_id} {name}");
    Ok(client.set_xattr(&object_name(&config.target), &config.number.to_string(), entry.as_bytes())?)
}

/// Records which image this gateway serves under the LUN number, then checks again that no other gateway
/// serves a different image there. Call it after joining the LUN's group.
pub(super) fn claim(own: &StateObject, config: &LunConfig, image_id: &str) -> Result<()> {
    let Some(gateway) = &config.gateway else { return Ok(()) };
    let (object, entry) = (object_name(&config.target), format!("{image_id} {}", config.image));
    own.client.set_xattr(&object, &format!("{}.{gateway}", config.number), entry.as_bytes())?;
    // Evict unresponsive gateways that have a different image under this LUN number. A gateway that was
    // merely paused must then rejoin, and is checked again.
    for (other, id) in check(&own.client, config, Some(own))? {
        other.update(|state| {
            state.evict(id);
            Ok(())
        })?;
    }
    record_name(&own.client, config, image_id, &config.image)
}
