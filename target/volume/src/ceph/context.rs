//! What RADOS clients with the same configuration share: librados's `CephContext`, with its network threads, its
//! log and librbd's timers.
//!
//! Each client still has an address of its own. Ceph blocklists addresses, so fencing one client leaves the others
//! working.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::config::EarlyArguments;
use super::error::Errno;
use super::ffi::{Cluster, Connected};

/// The options that say which cluster a client reaches, and with which key.
const IDENTIFYING_OPTIONS: [&str; 6] = ["fsid", "mon_host", "mon_dns_srv_name", "keyring", "key", "keyfile"];

/// The contexts that have a client, by the values that identify them.
static CONTEXTS: Mutex<BTreeMap<Vec<String>, Weak<Context>>> = Mutex::new(BTreeMap::new());

pub(super) struct Context {
    /// Holds the configuration, and never connects.
    template: Cluster,
    /// Whether a client has connected. The first connection starts the context's threads without a lock
    /// (`RadosClient::connect`), so no other may run beside it.
    is_started: Mutex<bool>,
}

impl Context {
    /// Returns the context of the clients that are configured like `configured`, which becomes that context if
    /// there are none.
    pub(super) fn shared(configured: Cluster, early: &EarlyArguments) -> Arc<Self> {
        let mut identity = vec![early.cluster.clone(), early.name.clone()];
        identity.push(early.conf.clone().unwrap_or_default().display().to_string());
        for option in IDENTIFYING_OPTIONS {
            identity.push(configured.get(option).unwrap_or_default());
        }

        let mut contexts = CONTEXTS.lock();
        contexts.retain(|_, context| context.strong_count() > 0);
        if let Some(context) = contexts.get(&identity).and_then(Weak::upgrade) {
            return context;
        }
        let context = Arc::new(Self { template: configured, is_started: Mutex::new(false) });
        contexts.insert(identity, Arc::downgrade(&context));
        context
    }

    /// Connects a new client. Waits at most for `limit` while another client is making the first connection.
    pub(super) fn connect(&self, limit: Duration) -> Result<Connected, Errno> {
        let mut is_started = self.is_started.try_lock_for(limit).ok_or(Errno(libc::ETIMEDOUT))?;
        if *is_started {
            drop(is_started);
            return self.template.sibling()?.connect();
        }
        let connected = self.template.sibling()?.connect()?;
        *is_started = true;
        Ok(connected)
    }
}
