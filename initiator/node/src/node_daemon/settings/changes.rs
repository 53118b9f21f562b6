//! Compares two configurations for a reload.

use super::{ClusterSettings, GroupSettings, ResourceSettings};
use crate::cluster::keys::NodeId;
use crate::node_daemon::agent::{Agent, Timeouts};

impl ClusterSettings {
    /// The keys that differ in `next`, and that the daemon of node `me` reads only when it starts.
    pub(crate) fn keys_needing_restart(&self, next: &Self, me: NodeId) -> Vec<&'static str> {
        // Destructured in full, so that a new field forces a decision.
        let Self {
            file: _,
            groups: _,
            name,
            tag,
            state,
            heartbeat,
            misses,
            self_fence,
            join_wait,
            secret_file,
            portals,
            watchdog,
            replay_buffer,
            nodes: _,
            coordinators,
        } = self;
        let nodes = |cluster: &Self| -> Vec<_> {
            let nodes = cluster.nodes.clone().into_iter();
            nodes.map(|(id, node)| (id, node.name, node.addresses, node.votes, node.initiator)).collect()
        };
        // Open sessions keep their portals, but a target that no group used before may bring its own.
        let next_targets = || next.groups.iter().flat_map(|group| &group.luns).map(|lun| &lun.url.target);
        let targets = self.groups.iter().flat_map(|group| &group.luns).map(|lun| &lun.url.target);
        let mut kept = targets.filter(|target| next_targets().any(|next| next == *target));
        let keys = [
            ("`cluster`", *name != next.name),
            ("`tag`", *name == next.name && *tag != next.tag),
            ("`state`", *state != next.state),
            ("`heartbeat`", *heartbeat != next.heartbeat),
            ("`misses`", *misses != next.misses),
            ("`self_fence`", *self_fence != next.self_fence),
            ("`join_wait`", *join_wait != next.join_wait),
            ("`secret_file`", *secret_file != next.secret_file),
            ("`portals`", kept.any(|target| portals.get(target) != next.portals.get(target))),
            ("`watchdog`", *watchdog != next.watchdog),
            ("`replay_buffer`", *replay_buffer != next.replay_buffer),
            ("`[[node]]`", nodes(self) != nodes(next)),
            ("`metrics`", self.metrics(me) != next.metrics(me)),
            ("`[[coordinator]]`", *coordinators != next.coordinators),
        ];
        keys.into_iter().filter(|(_, differs)| *differs).map(|(key, _)| key).collect()
    }

    /// Lists the groups that `next` adds, changes and removes, for the log.
    pub(crate) fn describe_changes(&self, next: &Self) -> String {
        let present = next.groups.iter().filter_map(|group| match self.group(&group.name) {
            None => Some(format!("adds {}", group.name)),
            Some(before) => (before != group).then(|| format!("changes {}", group.name)),
        });
        let removed = self.groups.iter().filter(|group| next.group(&group.name).is_none());
        let changes: Vec<_> = present.chain(removed.map(|group| format!("removes {}", group.name))).collect();
        if changes.is_empty() { "changes nothing".to_owned() } else { changes.join(", ") }
    }
}

impl GroupSettings {
    /// Whether node `me` can keep its sessions and claims under `next`.
    pub(crate) fn has_same_storage(&self, next: &Self, me: NodeId) -> bool {
        self.luns == next.luns
            && self.is_shared() == next.is_shared()
            && self.path_lost == next.path_lost
            && self.nodes.contains(&me) == next.nodes.contains(&me)
    }

    /// The index of the resource with this name.
    pub(crate) fn position(&self, resource: &str) -> Option<usize> {
        self.resources.iter().position(|known| known.name == resource)
    }

    /// Whether `next` has this group's `resource` with the same settings and dependencies.
    pub(crate) fn keeps(&self, next: &Self, resource: &ResourceSettings) -> bool {
        let definition = |group: &Self| {
            let resource = group.resources.get(group.position(&resource.name)?)?;
            let after = resource.after.iter().filter_map(|index| group.resources.get(*index));
            let mut after: Vec<_> = after.map(|dependency| dependency.name.clone()).collect();
            after.sort();
            let mut resource = resource.clone();
            if resource.agent == Agent::Qemu {
                // Its `stop` command only repeats the timeout.
                resource.stop = None;
                resource.stop_timeout = None;
            }
            // Neither an upgraded agent's timeouts nor the way to move the resource are a reason for a restart.
            Some((
                ResourceSettings {
                    after: Vec::new(),
                    advertised: Timeouts::NONE,
                    migrate: true,
                    migrate_timeout: None,
                    ..resource
                },
                after,
            ))
        };
        definition(self) == definition(next)
    }
}

#[cfg(test)]
mod tests {

    use crate::node_daemon::settings::parse;

    const TEXT: &str = r#"cluster = "c"
        misses = 5
        node = [{ name = "a", addresses = ["10.0.0.1:1"] }, { name = "b", addresses = ["10.0.0.2:1"] }]
        [[group]]
        name = "db"
        lun = [{ url = "iscsi://10.0.0.9/iqn.2026-11.org.example:t/0" }]
        resource = [{ name = "x", run = "x" }, { name = "y", run = "y", after = ["x"] }]"#;

    #[test]
    fn only_settings_outside_groups_need_a_restart() {
        let portals = r#"portals = { "iqn.2026-11.org.example:t" = ["10.0.1.9"] }"#;
        let before = parse("x", TEXT).unwrap();
        for (from, to, keys) in [
            ("misses = 5", "misses = 6", &["`misses`"][..]),
            ("misses = 5", portals, &["`portals`"]),
            ("10.0.0.2:1", "10.0.0.3:1", &["`[[node]]`"]),
            (r#"name = "a","#, r#"name = "a", metrics = "10.0.0.1:2","#, &["`metrics`"]),
            (r#"name = "b","#, r#"name = "b", metrics = "10.0.0.2:2","#, &[]),
            ("t/0", "t/1", &[]),
        ] {
            let next = parse("x", &TEXT.replace(from, to)).unwrap();
            assert_eq!(before.keys_needing_restart(&next, before.node("a").unwrap()), keys, "{to}");
        }
    }

    #[test]
    fn resource_is_kept_if_only_its_position_changes() {
        let group = |text: &str| parse("x", text).unwrap().groups.remove(0);
        let before = group(TEXT);
        for (from, to, kept) in [
            ("resource = [", r#"resource = [{ name = "w", run = "w" }, "#, [true, true]),
            (r#"run = "x""#, r#"run = "z""#, [false, true]),
            (r#", after = ["x"]"#, "", [true, false]),
        ] {
            let next = group(&TEXT.replace(from, to));
            assert_eq!([0, 1].map(|index| before.keeps(&next, &before.resources[index])), kept, "{to}");
        }
    }
}
