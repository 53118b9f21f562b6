//! Who may log in: tgt's access control lists and accounts.
//!
//! tgt admits an initiator if either its address or its name is bound, so each binding becomes a separate
//! initiator entry in the control API. Only changed entries are sent to the server. As in tgt, a change does
//! not end existing sessions.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::Api;
use super::error::{Error, Result};

const ALL: &str = "ALL";

#[derive(Clone, PartialEq, Eq, Serialize)]
pub(super) struct Account {
    pub(super) user: String,
    pub(super) secret: String,
}

/// The addresses, initiator names and CHAP accounts that `tgtadm` has bound to a target or to discovery, in
/// the order in which they were bound.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Rules {
    pub(super) addresses: Vec<String>,
    pub(super) names: Vec<String>,
    pub(super) incoming: Vec<Account>,
    pub(super) outgoing: Option<Account>,
    /// Set if `tgtd` rejected the target's only incoming CHAP account. All logins are then denied, so that a
    /// script that ignores the error does not expose the target without CHAP.
    pub(super) lacks_account: bool,
}

/// An initiator entry of the control API.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Entry {
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(default)]
    from: Vec<String>,
}

/// The server's current access rules, as the control API reports them.
#[derive(Deserialize)]
struct InForce {
    #[serde(default)]
    initiators: Vec<Entry>,
    chap: Vec<Value>,
    mutual_chap: Option<Value>,
}

impl Rules {
    pub(super) fn bind_account(&mut self, account: &Account, outgoing: bool, bind: bool) -> Result<()> {
        match (outgoing, bind) {
            (false, true) if self.incoming.contains(account) => return Err(Error::Exists("account")),
            (false, true) => self.incoming.push(account.clone()),
            (false, false) if self.incoming.contains(account) => self.incoming.retain(|own| own != account),
            (true, true) if self.outgoing.is_some() => return Err(Error::OutgoingExists),
            (true, true) => self.outgoing = Some(account.clone()),
            (true, false) if self.outgoing.as_ref() == Some(account) => self.outgoing = None,
            (_, false) => return Err(Error::Missing("account")),
        }
        Ok(())
    }

    pub(super) fn bind(&mut self, address: Option<String>, name: Option<String>, bind: bool) -> Result<()> {
        if bind && self.lacks_account {
            return Err(Error::invalid(
                "the target's account was refused; bind another one first, or delete the target",
            ));
        }
        for (list, item) in [(&mut self.addresses, address), (&mut self.names, name)] {
            let Some(item) = item else { continue };
            match (list.contains(&item), bind) {
                (true, true) => return Err(Error::Exists("access control rule")),
                (false, false) => return Err(Error::NoRule),
                (false, true) => list.push(item),
                (true, false) => list.retain(|own| *own != item),
            }
        }
        Ok(())
    }

    fn admits_all(&self) -> bool {
        !self.lacks_account && self.addresses.iter().any(|address| address == ALL)
    }

    /// The outgoing (mutual CHAP) account. It takes effect only if there is an incoming account.
    fn mutual(&self) -> Option<&Account> {
        self.outgoing.as_ref().filter(|_| !self.incoming.is_empty())
    }

    fn entries(&self) -> Result<BTreeSet<Entry>> {
        if self.lacks_account {
            return Ok(BTreeSet::new());
        }
        let addresses = self.addresses.iter().filter(|address| *address != ALL);
        let addresses = addresses.map(|address| Ok(Entry { name: None, from: vec![network(address)?] }));
        let names = self.names.iter().map(|name| {
            let name = IscsiName::foreign(name).map_err(Error::invalid)?;
            Ok(Entry { name: Some(name.to_string()), from: Vec::new() })
        });
        addresses.chain(names).collect()
    }

    /// Applies `edit` to the access rules of `target` (of discovery if `None`), and updates the server in one
    /// API request. Changes nothing on failure.
    pub(super) fn change(
        &mut self,
        api: &Api,
        target: Option<&str>,
        edit: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let mut new = self.clone();
        edit(&mut new)?;
        new.lacks_account &= new.incoming.is_empty();
        if new == *self {
            return Ok(());
        }
        let now: InForce = api.get_of("/v1/access", target)?;
        let mut patch = target.map_or_else(|| json!({ "discovery": true }), |name| json!({ "target": name }));
        let (old_entries, new_entries) = (self.entries()?, new.entries()?);
        if old_entries != new_entries {
            let removed = old_entries.difference(&new_entries).filter(|entry| now.initiators.contains(entry));
            patch["remove_initiators"] = json!(Vec::from_iter(removed));
            patch["set_initiators"] = json!(Vec::from_iter(new_entries.difference(&old_entries)));
        }
        if self.admits_all() != new.admits_all() {
            patch["others"] = json!(if new.admits_all() { "allow" } else { "deny" });
        }
        let is_removed = |old: &&Account| {
            !new.incoming.contains(old) && now.chap.iter().any(|account| account["user"] == old.user)
        };
        patch["remove_chap"] = self.incoming.iter().filter(is_removed).map(|old| json!(old.user)).collect();
        patch["set_chap"] =
            json!(Vec::from_iter(new.incoming.iter().filter(|it| !self.incoming.contains(it))));
        // Allow removing the last CHAP account. As in tgt, the target then requires no authentication.
        patch["force"] = json!(true);
        patch["keep_sessions"] = json!(true);
        match new.mutual() {
            same if same == self.mutual() => {}
            Some(account) => patch["mutual_chap"] = json!(account),
            None => patch["remove_mutual_chap"] = json!(now.mutual_chap.is_some()),
        }
        api.post("/v1/access", &patch)?;
        *self = new;
        Ok(())
    }
}

/// Converts `ADDR`, `ADDR/BITS`, `[ADDR]` or `[ADDR]/BITS` to the form in which the server lists it.
fn network(text: &str) -> Result<String> {
    let bare = text.replace(['[', ']'], "");
    let network: crate::topology::sources::Network = bare.parse().map_err(Error::invalid)?;
    // In tgt, a network with host bits set matches no address. Clearing those bits would admit more
    // initiators than tgt did.
    if bare.parse::<IpAddr>().is_err() && bare.parse::<IpNet>().is_ok_and(|net| net != net.trunc()) {
        return Err(Error::invalid(format_args!(
            "{text} has host bits set; write the network or the address"
        )));
    }
    Ok(network.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acl_address_must_be_an_ip_or_a_network_without_host_bits() {
        assert_eq!(network("[2001:db8::]/64").unwrap(), "2001:db8::/64");
        assert_eq!(network("192.0.2.7"), network("192.0.2.7/32"));
        for text in ["192.0.2.7/24", "host.example.org", "", "all"] {
            assert!(network(text).is_err(), "{text}");
        }
    }
}
