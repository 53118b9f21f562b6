//! The requests and responses about access rules and login keys. None implements `Debug`, since some hold secrets.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::manager::model::SessionsEnded;
use crate::settings::login::LoginKeys;

/// Selects a target, or discovery.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AccessAsked {
    /// The target; optional if there is only one.
    pub(crate) target: Option<String>,
    /// Discovery sessions instead of a target.
    pub(crate) discovery: bool,
}

/// A CHAP account. A request has one of `secret` and `secret_file`, and a response has neither.
#[derive(Default, Serialize, Deserialize)]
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
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct MappedLun {
    /// The number that the initiator sees.
    pub(crate) number: u16,
    /// The target's LUN.
    pub(crate) lun: u16,
}

/// Names an entry of the access list.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct InitiatorSelector {
    /// Its `name`, if it has one.
    pub(crate) name: Option<String>,
    /// All of its `from`.
    pub(crate) from: Vec<String>,
}

/// An entry of the access list. It has `name`, `from` or both, and applies to the logins that match all of them.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Initiator {
    /// Name of the initiator; absent: any.
    pub(crate) name: Option<String>,
    /// Addresses or networks (CIDR); empty: any.
    pub(crate) from: Vec<String>,
    /// The LUNs that it sees; absent: all.
    pub(crate) luns: Option<Vec<MappedLun>>,
    /// All LUNs are write-protected for it.
    pub(crate) read_only: bool,
    /// The LUNs that are write-protected for it, by the numbers that it sees.
    pub(crate) read_only_luns: Vec<u16>,
    /// CHAP users that replace the target's `chap` and `mutual_chap`.
    pub(crate) chap: Vec<Account>,
    /// The target's own credential towards these users.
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
    /// The entries. A name takes precedence over an address, and a longer prefix over a shorter one.
    pub(crate) initiators: Vec<Initiator>,
    /// What a login gets that matches no entry: `allow`, `read-only` or `deny`.
    pub(crate) others: String,
    /// CHAP users; empty: no authentication.
    pub(crate) chap: Vec<Account>,
    /// The target's own credential.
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
    /// Change discovery instead of a target. It has only `allow_from` and CHAP.
    pub(crate) discovery: bool,
    /// What a login gets that matches no entry: `allow`, `read-only` or `deny`; absent: unchanged.
    pub(crate) others: Option<String>,
    /// The networks from which all logins must come; empty: any; absent: unchanged.
    pub(crate) allow_from: Option<Vec<String>>,
    /// Entries to remove.
    pub(crate) remove_initiators: Vec<InitiatorSelector>,
    /// Entries to add. Each replaces the one with the same `name` and `from`.
    pub(crate) set_initiators: Vec<Initiator>,
    /// CHAP users to remove.
    pub(crate) remove_chap: Vec<String>,
    /// CHAP users to add, or to give a new secret.
    pub(crate) set_chap: Vec<Account>,
    /// Remove the target's own credential.
    pub(crate) remove_mutual_chap: bool,
    /// The target's own credential, for mutual CHAP.
    pub(crate) mutual_chap: Option<Account>,
    /// Remove the last CHAP user, or show another disk under a number that a logged-in initiator has seen.
    pub(crate) force: bool,
    /// End the sessions that the new rules would refuse, or give other LUNs or write protection.
    pub(crate) end_sessions: bool,
    /// Seconds to wait for their initiators to log out; absent: 2.
    pub(crate) within: Option<u16>,
}

/// The result of a change to access rules.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AccessChanged {
    /// The target; null for discovery.
    pub(crate) target: Option<String>,
    /// How sessions ended.
    pub(crate) sessions: SessionsEnded,
    /// Sessions that go on with their earlier access, because `end_sessions` was not set.
    pub(crate) kept: usize,
    /// Warnings.
    pub(crate) notes: Vec<String>,
}

/// Selects a target.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LoginAsked {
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
    /// In a request the keys to change, where a preset first resets all. In a response every key.
    pub(crate) login: LoginKeys,
}
