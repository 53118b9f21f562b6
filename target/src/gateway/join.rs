//! Makes a new RADOS client a member of a LUN's group, or refuses it.

use std::collections::BTreeSet;
use std::thread::sleep;

use super::config::{LunConfig, portal_group, relative_port};
use super::error::{GatewayError, Result};
use super::link::{Link, StateObject};
use super::shared::{PERIOD, SILENCE_MAX};
use super::state::{Gateway, Instance, State};
use crate::store::Naa;

const ATTEMPTS_MAX: u32 = 20;

/// Creates the state of a LUN that has none.
pub(super) fn create_state(object: &StateObject, size: u64, block_len: u32) -> Result<()> {
    if object.read()?.is_none() {
        let random = getrandom::u64()
            .map_err(|error| GatewayError::Refused(format!("cannot get random bytes: {error}")))?;
        object.swap(None, &State::new(Naa::generate(random.to_be_bytes()), size, block_len))?;
    }
    Ok(())
}

/// Joins the group, evicting conflicting members that are dead. `previous` is this process's last instance.
pub(super) fn join(
    object: StateObject,
    config: &LunConfig,
    portals: &[String],
    previous: Option<u64>,
) -> Result<(Link, State)> {
    let name = config.member();
    let mut dead: BTreeSet<u64> = previous.into_iter().collect();
    for _ in 0..ATTEMPTS_MAX {
        let mut state = object.read()?.ok_or_else(|| object.missing())?;
        let expected = state.version;
        state.version += 1;
        dead.iter().for_each(|id| state.evict(*id));
        let difference = difference(&state, config);
        let masks = object.attributes()?.masks;
        let has_other_masks = |other: &str| {
            let instance = state.gateways.get(other).and_then(|gateway| gateway.instance.as_ref());
            instance.and_then(|instance| masks.get(&instance.id)).is_some_and(|it| *it != config.masks)
        };
        let in_the_way = |other: &str| other == name || difference.is_some() || has_other_masks(other);
        if let Some(other) = running(&object, &state, in_the_way)? {
            return Err(GatewayError::Refused(match difference {
                _ if config.gateway.is_none() && other == name => {
                    "another server is serving this image; to share it, start each with --gateway NAME".into()
                }
                Some(difference) if other != name => {
                    format!("the configuration conflicts with gateway {other}: {difference}")
                }
                None if other != name => format!(
                    "the configuration conflicts with gateway {other}: an initiator's `luns` hide LUN {} or give it another number on only one of the two",
                    config.number
                ),
                _ => format!("a gateway named {name} is already serving this image"),
            }));
        }
        let silent: Vec<u64> =
            state.instances().filter(|(other, _)| in_the_way(other)).map(|(_, it)| it.id).collect();
        if !silent.is_empty() {
            dead.extend(silent);
            continue;
        }
        if difference.is_some() {
            state.gateways.clear();
            state.settings = config.shared_settings();
            state.block_len = config.block_len.unwrap_or(state.block_len);
        }
        let id = add_member(&mut state, config, portals, object.client.address())?;
        if object.admit(expected, &state, config, id)? {
            return Ok((Link { object, name: name.into(), id, lost: Default::default() }, state));
        }
    }
    Err(GatewayError::Contended)
}

fn add_member(state: &mut State, config: &LunConfig, portals: &[String], address: String) -> Result<u64> {
    let (name, id) = (config.member(), state.version);
    let (portal_group, relative_port) = (portal_group(name).0, relative_port(name, &config.target));
    let collides = |(other, gateway): &(&String, &Gateway)| {
        *other != name && (gateway.portal_group == portal_group || gateway.relative_port == relative_port)
    };
    if let Some((other, _)) = state.gateways.iter().find(collides) {
        let reason =
            format!("the gateway names {name} and {other} give the same port number; choose another name");
        return Err(GatewayError::Refused(reason));
    }
    let before = state.gateways.get(name);
    let gateway = Gateway {
        portal_group,
        relative_port,
        portals: before.filter(|_| portals.is_empty()).map_or(portals, |gateway| &gateway.portals).to_vec(),
        drained: before.is_some_and(|gateway| gateway.drained),
        eligible_since: id,
        instance: Some(Instance { id, address }),
    };
    state.gateways.insert(name.into(), gateway);
    if state.instances().count() == 1 {
        state.assign(Some(name));
    }
    Ok(id)
}

/// The first setting that differs from the group's.
fn difference(state: &State, config: &LunConfig) -> Option<String> {
    if let Some(block_len) = config.block_len.filter(|block_len| *block_len != state.block_len) {
        return Some(format!("block size is {block_len} here, but {} there", state.block_len));
    }
    let ours = config.shared_settings();
    let key =
        ours.keys().chain(state.settings.keys()).find(|key| ours.get(*key) != state.settings.get(*key))?;
    let [here, there] =
        [&ours, &state.settings].map(|settings| settings.get(key).map_or("not set", String::as_str));
    Some(format!("{key} is {here} here, but {there} there"))
}

/// Finds one of the `chosen` members that sends heartbeats. If all are dead, this takes the failure detection
/// time.
pub(super) fn running(
    object: &StateObject,
    state: &State,
    chosen: impl Fn(&str) -> bool,
) -> Result<Option<String>> {
    let members: Vec<_> = state.instances().filter(|(name, _)| chosen(name)).collect();
    if members.is_empty() {
        return Ok(None);
    }
    let first = object.attributes()?.heartbeats;
    for _ in 0..SILENCE_MAX * 2 {
        sleep(PERIOD / 2);
        let now = object.attributes()?.heartbeats;
        let beats = |id| now.get(id).map(|beat| beat.count) > first.get(id).map(|beat| beat.count);
        if let Some((name, _)) = members.iter().find(|(_, instance)| beats(&instance.id)) {
            return Ok(Some((*name).to_owned()));
        }
    }
    Ok(None)
}
