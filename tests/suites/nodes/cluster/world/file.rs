//! The configuration file of a simulated cluster, which an operator can change.

use lunkeep_initiator_node::node_daemon::settings::{self, ClusterSettings};
use lunkeep_tests::random::Random;

/// The number of LUNs from which each group's are chosen.
pub(super) const LUNS_PER_GROUP: usize = 3;

pub(crate) struct File {
    /// The nodes are numbered from 1 to this.
    pub(crate) nodes: usize,
    pub(crate) heartbeat_millis: u64,
    /// The LUN numbers of each group.
    luns: Vec<Vec<usize>>,
    /// The other keys of each group, and its resources.
    groups: Vec<String>,
}

impl File {
    pub(super) fn random(nodes: usize, groups: usize, random: &mut Random) -> Self {
        let mut file =
            Self { nodes, heartbeat_millis: 200, luns: vec![Vec::new(); groups], groups: Vec::new() };
        for number in 0..groups {
            file.groups.push(random_group(number, random));
            file.choose_luns(number, random);
        }
        file
    }

    /// Gives a group between one and all of its LUNs, in any order.
    pub(crate) fn choose_luns(&mut self, group: usize, random: &mut Random) {
        let mut unused: Vec<_> = (group * LUNS_PER_GROUP..(group + 1) * LUNS_PER_GROUP).collect();
        self.luns[group].clear();
        for _ in 0..=random.index(LUNS_PER_GROUP) {
            self.luns[group].push(unused.remove(random.index(unused.len())));
        }
    }

    pub(super) fn parse(&self) -> ClusterSettings {
        let mut text = String::from("cluster = 'simulated'\nself_fence = '3s'\nsecret_file = 'secret'\n");
        text += &format!("heartbeat = '{}ms'\n", self.heartbeat_millis);
        for number in 1..=self.nodes {
            text += &format!("[[node]]\nname = 'n{number}'\naddresses = ['127.0.0.1:{number}']\n");
        }
        for (number, keys) in self.groups.iter().enumerate() {
            text += &format!("[[group]]\nname = 'g{number}'\nlun = [");
            for lun in &self.luns[number] {
                text += &format!("{{ url = 'iscsi://127.0.0.1/iqn.2026-11.org.example:lab/{lun}' }},");
            }
            text += &format!("]\n{keys}");
        }
        settings::parse("simulated", &text).unwrap_or_else(|error| panic!("{error}"))
    }
}

fn random_group(number: usize, random: &mut Random) -> String {
    let mut text = String::from("retry_after = '5s'\n");
    if random.one_in(4) {
        text += &format!("nodes_at_once = {}\n", 2 + random.index(2));
    } else {
        text += ["", "failback = 'immediate'\n", "failback = '10s'\n"][random.index(3)];
    }
    text += ["", "isolated = 'stop'\n"][random.index(2)];
    text += ["path_lost = 'move'\n", "path_wait = '1s'\n", "path_wait = '1s'\n"][random.index(3)];
    for resource in 0..=random.index(4) {
        text += &format!("[[group.resource]]\nname = 'r{resource}'\nstart = 'x'\nafter = [");
        for other in 0..resource {
            if random.one_in(2) {
                text += &format!("'r{other}',");
            }
        }
        text += "]\n";
        text += ["", "stop = 'x'\n", "", "allow_overlap = true\n"][(number + resource) % 4];
    }
    text
}
