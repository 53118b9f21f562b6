//! The version of the gateway group's configuration that the server enforces, shared with its LUNs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Identifies the version of the gateway group's configuration that this server enforces, meaning that it has
/// applied that version's access rules and its target and LUN removals. 0 if the group has no configuration.
/// Clones of this handle share the value.
#[derive(Clone, Debug, Default)]
pub struct RulesVersion(Arc<AtomicU64>);

impl RulesVersion {
    pub fn set(&self, id: u64) {
        self.0.store(id, Ordering::SeqCst);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// The version is not a setting, so it never makes two configurations differ.
impl PartialEq for RulesVersion {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for RulesVersion {}
