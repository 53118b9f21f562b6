//! Tells a gateway's LUNs which version of the group's configuration the server enforces.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The version of the group's configuration whose access rules and removals this server enforces. Clones share
/// the value.
#[derive(Clone, Debug, Default)]
pub(crate) struct RulesVersion(Arc<AtomicU64>);

impl RulesVersion {
    pub(crate) fn set(&self, version: u64) {
        self.0.store(version, Ordering::SeqCst);
    }

    /// Whether `stored` is another version. 0 means that the group has none.
    pub(crate) fn is_outdated(&self, stored: u64) -> bool {
        stored > 0 && stored != self.0.load(Ordering::SeqCst)
    }
}

/// The version is not a setting, so it never makes two configurations differ.
impl PartialEq for RulesVersion {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for RulesVersion {}
