//! Moves the default portals from loopback to all addresses when a target gets its first access rule.

use crate::server::ServerHandle;
use crate::settings::access::AccessRules;
use crate::settings::model::ServeSpec;

/// Call it once `access` is in force. The portals never move back, since the rules decide who may log in.
pub(super) async fn listen_for(server: &ServerHandle, spec: &ServeSpec, access: &AccessRules) {
    // `tgtadm` manages the portals of `tgtd`.
    if spec.chooses_portals() && !spec.is_tgtd && access.has_rule() {
        server.listen_on_all_addresses().await;
    }
}
