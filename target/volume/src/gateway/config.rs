//! A gateway's configuration of a LUN, and the port numbers derived from its name.

use std::collections::BTreeMap;

use lunkeep_common::name::{IscsiName, PortalGroupTag};

use super::history::Binding;
use super::state::Lun;
use crate::ceph::{ClientConfig, ImageName};
use crate::store::rules_version::RulesVersion;

/// The name of the setting that identifies the gateway group. Gateways in a group must agree on this setting,
/// instead of on their login settings and LUN masks.
pub(super) const GROUP: &str = "group";
/// The member name of a server that is not a gateway.
pub(super) const SINGLE_SERVER: &str = "-";
const NAME_LEN_MAX: usize = 63;

/// One RBD LUN on this server.
#[derive(Clone, Debug)]
pub(crate) struct LunConfig {
    pub(crate) image: ImageName,
    pub(crate) client: ClientConfig,
    /// If the image is missing, create it with this size.
    pub(crate) create: Option<u64>,
    /// If the LUN's image is missing, clone it from this image and snapshot.
    pub(crate) golden: Option<(ImageName, String)>,
    /// Fail with [`GatewayError::New`](super::GatewayError::New) instead of creating a missing image or LUN
    /// state object.
    pub(crate) existing_only: bool,
    /// The logical block size. `None` selects the LUN's stored block size, or 512 for a new LUN.
    pub(crate) block_len: Option<u32>,
    pub(crate) read_only: bool,
    pub(crate) serial: Option<String>,
    /// The identity overrides that the operator has set, as option name and value.
    pub(crate) identity: Vec<(&'static str, String)>,
    /// This gateway's name, or `None` if this is the LUN's only server.
    pub(crate) gateway: Option<String>,
    /// The gateway group whose shared configuration this server follows.
    pub(crate) group: Option<String>,
    pub(crate) rules: RulesVersion,
    pub(crate) target: IscsiName,
    pub(crate) number: u16,
    /// The disks that initiators may have seen under the LUN numbers that this LUN uses. The gateway refuses
    /// to serve the LUN if any of them is a different disk.
    pub(crate) predecessors: Vec<Binding>,
    /// This server's portals, as `host:port`.
    pub(crate) portals: Vec<String>,
    /// Further settings that must be equal on all gateways. They are stored in RADOS and shown in errors, so
    /// they must not contain secrets.
    pub(crate) settings: BTreeMap<String, String>,
    /// A digest of the LUN masking rules that apply to this LUN. Like `settings`, it must be equal on all
    /// gateways.
    pub(crate) masks: String,
}

impl LunConfig {
    /// This server's name in the LUN's member list. Servers without `--gateway` all use the same name, so
    /// only one of them can serve the LUN at a time.
    pub(super) fn member(&self) -> &str {
        self.gateway.as_deref().unwrap_or(SINGLE_SERVER)
    }

    /// Returns a copy in which `settings` contains only the gateway group's name. The login settings are left
    /// out because the group may change them at any time.
    pub(crate) fn in_group(&self) -> Self {
        let settings = self.group.iter().map(|name| (GROUP.into(), name.clone())).collect();
        Self { settings, ..self.clone() }
    }

    /// Whether `state` restricts the LUN to the gateway group that this server belongs to.
    pub(super) fn is_restricted_to_own_group(&self, state: &Lun) -> bool {
        self.group.is_some() && state.group == self.group
    }

    /// Makes these settings the ones that all gateways of the LUN must have.
    pub(super) fn store_in(&self, state: &mut Lun) {
        state.settings = self.shared_settings();
        state.group = self.settings.get(GROUP).cloned();
    }

    /// Returns this server's configuration in the form to compare with the LUN's shared `state`: the result
    /// of `in_group` if the LUN is restricted to this server's gateway group, and otherwise a clone of
    /// `self`. A LUN becomes restricted at the group's first configuration change. Until then, gateways
    /// outside the group may serve it too.
    pub(super) fn adapted_to(&self, state: &Lun) -> Self {
        if self.is_restricted_to_own_group(state) { self.in_group() } else { self.clone() }
    }

    /// Everything that must be equal on all gateways.
    pub(super) fn shared_settings(&self) -> BTreeMap<String, String> {
        let own = [
            ("target name", self.target.to_string()),
            ("LUN number", self.number.to_string()),
            ("read-only", self.read_only.to_string()),
            ("serial number", self.serial.clone().unwrap_or_else(|| "the default".into())),
            ("--gateway", if self.gateway.is_some() { "set" } else { "not set" }.into()),
        ];
        own.into_iter()
            .chain(self.identity.clone())
            .map(|(key, value)| (key.to_owned(), value))
            .chain(self.settings.clone())
            .collect()
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "a gateway name has 1 to {NAME_LEN_MAX} letters, digits and `-_.`, and starts with a letter or digit"
)]
pub(crate) struct InvalidName;

pub(crate) fn check_name(name: &str) -> Result<(), InvalidName> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.len() <= NAME_LEN_MAX
        && name.chars().all(allowed);
    if is_valid { Ok(()) } else { Err(InvalidName) }
}

/// The portal group tag and ALUA group of a gateway. Stored registrations contain the tag, so its derivation
/// from the name must never change.
pub(crate) fn portal_group(gateway: &str) -> PortalGroupTag {
    PortalGroupTag(number_of(gateway))
}

/// The relative identifier of a target's port on a gateway. Its derivation from the names must never change.
pub(crate) fn relative_port(gateway: &str, target: &IscsiName) -> u16 {
    number_of(&format!("{gateway}/{target}"))
}

/// Hashes `text` to a number from 256 to 32767. This range is above the port numbers of non-gateway servers,
/// and stays positive for initiators that use a signed type.
fn number_of(text: &str) -> u16 {
    u16::try_from(crc32c::crc32c(text.as_bytes()) % (0x8000 - 256) + 256).unwrap_or(u16::MAX)
}
