//! The requests and responses about access rules and login keys. None implements `Debug`, since some hold secrets.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::manager::model::SessionsEnded;
use crate::settings::login::LoginKeys;

/// Selects the access rules of a target, or those for discovery sessions.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AccessQuery {
    /// The target; optional if there is only one.
    pub(crate) target: Option<String>,
    /// Select the rules for discovery sessions instead of a target's rules.
    pub(crate) discovery: bool,
}

/// A CHAP account. A request has one of `secret` and `secret_file`, and a response has neither.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Account {
    /// CHAP name.
    pub(crate) user: String,
    /// The secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<String>,
    /// Absolute path of a file on the server that contains the secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) secret_file: Option<PathBuf>,
}

/// A LUN as an initiator sees it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MappedLun {
    /// The number that the initiator sees.
    pub(crate) number: u16,
    /// The LUN's number in the target.
    pub(crate) lun: u16,
}

/// Names an entry of the access list.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct InitiatorSelector {
    /// The entry's initiator name, if it has one.
    pub(crate) name: Option<String>,
    /// The entry's complete `from` list.
    pub(crate) from: Vec<String>,
}

/// An access list entry. Set `name`, `from` or both. If both are set, a login must match both.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Initiator {
    /// Name of the initiator; absent: any.
    pub(crate) name: Option<String>,
    /// Addresses or networks (CIDR); empty: any.
    pub(crate) from: Vec<String>,
    /// The LUNs visible to the initiator; absent: all.
    pub(crate) luns: Option<Vec<MappedLun>>,
    /// Write-protect all LUNs for this initiator.
    pub(crate) read_only: bool,
    /// The LUNs to write-protect, numbered as the initiator sees them.
    pub(crate) read_only_luns: Vec<u16>,
    /// CHAP users for this initiator. If set, the target's `chap` and `mutual_chap` do not apply.
    pub(crate) chap: Vec<Account>,
    /// The target's mutual CHAP credential for this entry's users.
    pub(crate) mutual_chap: Option<Account>,
}

/// The access rules of a target or of discovery, without secrets.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AccessRules {
    /// The target; null for discovery.
    pub(crate) target: Option<String>,
    /// The networks from which all logins must come; empty: any.
    pub(crate) allow_from: Vec<String>,
    /// The access list. A name match takes precedence over an address match, and a longer network prefix over
    /// a shorter one.
    pub(crate) initiators: Vec<Initiator>,
    /// Access for initiators that match no entry: `allow`, `read-only` or `deny`.
    pub(crate) others: String,
    /// Whether all logins of an initiator name are one port.
    pub(crate) one_port_per_name: bool,
    /// CHAP users; empty: no authentication.
    pub(crate) chap: Vec<Account>,
    /// The target's mutual CHAP credential.
    pub(crate) mutual_chap: Option<Account>,
}

/// A change to access rules, which is applied as a whole or not at all. Removals come before additions.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[allow(clippy::struct_excessive_bools, reason = "independent members of a request")]
pub(crate) struct ChangeAccess {
    /// The target; optional if there is only one.
    pub(crate) target: Option<String>,
    /// Change the rules for discovery sessions instead of a target's rules. Discovery supports only
    /// `allow_from` and CHAP.
    pub(crate) discovery: bool,
    /// Access for initiators that match no entry: `allow`, `read-only` or `deny`; absent: unchanged.
    pub(crate) others: Option<String>,
    /// The networks from which all logins must come; empty: any; absent: unchanged.
    pub(crate) allow_from: Option<Vec<String>>,
    /// Make all logins of an initiator name one port; absent: unchanged. A change ends the sessions.
    pub(crate) one_port_per_name: Option<bool>,
    /// Entries to remove. One stays, without a LUN, if another rule would admit its initiators.
    pub(crate) remove_initiators: Vec<InitiatorSelector>,
    /// Entries to add. Each replaces the one with the same `name` and `from`.
    pub(crate) set_initiators: Vec<Initiator>,
    /// CHAP users to remove.
    pub(crate) remove_chap: Vec<String>,
    /// CHAP users to add. For an existing user, replaces the secret.
    pub(crate) set_chap: Vec<Account>,
    /// Remove the target's mutual CHAP credential.
    pub(crate) remove_mutual_chap: bool,
    /// The target's own credential, for mutual CHAP.
    pub(crate) mutual_chap: Option<Account>,
    /// Allow the change even if it removes the last CHAP user, drops an entry or its restrictions, cuts off
    /// an initiator that it does not name, or shows a logged-in initiator a different disk under a LUN number that it has seen.
    pub(crate) force: bool,
    /// Also end the sessions that logged in with a replaced secret, and those whose LUNs or write protection
    /// change.
    pub(crate) end_sessions: bool,
    /// Let sessions keep their access until they end, as `tgtd` does.
    pub(crate) keep_sessions: bool,
    /// Seconds to wait for initiators to log out; absent: 2.
    pub(crate) within: Option<u16>,
}

/// The result of a change to access rules.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AccessChanged {
    /// The target; null for discovery.
    pub(crate) target: Option<String>,
    /// Logout results for the affected sessions.
    pub(crate) sessions: SessionsEnded,
    /// Number of sessions that keep their previous access because of `keep_sessions`.
    pub(crate) kept: usize,
    /// Warnings.
    pub(crate) notes: Vec<String>,
}

/// Selects a target.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LoginQuery {
    /// The target; optional if there is only one.
    pub(crate) target: Option<String>,
}

/// The login keys of a target.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct TargetLogin {
    /// The target; optional in a request if there is only one.
    pub(crate) target: Option<String>,
    /// A request lists the keys to change; setting `preset` resets all keys first. A response lists every
    /// key.
    pub(crate) login: LoginKeys,
}
