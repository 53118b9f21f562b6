//! Random kills, restarts and changes of LUNs. After each, the page must agree with `ctl status`, and both with
//! what the test has done.

use std::collections::BTreeMap;
use std::time::Instant;

use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::long_tier;

use super::cluster::{Cluster, NODES};
use super::*;

/// The numbers of the LUNs that come and go.
const SPARE: [u8; 2] = [3, 4];

/// For each row: the image, the holder in words, and the present period of its lane.
const SHOWN: &str =
    "at('stale').hidden && Object.fromEntries([...document.querySelectorAll('[data-lun]')].map(row => [
    row.dataset.lun,
    [
        row.querySelector('.name').innerText.split(' ')[0],
        row.querySelector('[data-holder]').innerText,
        document.querySelector(`[data-lane='${row.dataset.lun}'] .now`)?.textContent ?? null,
    ],
]))";

struct World {
    served: Served,
    cluster: Cluster,
    /// The spare LUNs, with the host that has reserved each, and that host's session.
    spare: BTreeMap<u8, Option<(String, Option<Peer>)>>,
}

impl World {
    fn step(mut self, random: &mut Random, step: usize) -> Self {
        let (node, lun) = (random.index(2), SPARE[random.index(2)]);
        match (random.below(6), self.spare.get_mut(&lun)) {
            (0 | 1, _) if self.cluster.nodes[node].is_some() => self.cluster.kill(node),
            (0 | 1, _) => self.cluster.start_node(node),
            (2, _) => {
                self.served =
                    restart(self.served, if random.one_in(2) { Target::kill } else { Target::stop });
                self.spare.values_mut().flatten().for_each(|(_, session)| *session = None);
            }
            (_, None) => {
                let image = self.served.folder.name(&format!("disk-{step}.raw"));
                self.served.ctl(&format!("lun add {image},size=4M --number {lun} --force"));
                self.spare.insert(lun, None);
            }
            (_, Some(holder @ None)) => {
                let host = format!("host{step}");
                let mut peer = login(&self.served, &format!("node-{step}0"), &host);
                assert!(peer.is_ready(lun));
                reserve(&mut peer, lun, 0xa);
                *holder = Some((host, Some(peer)));
            }
            (3, Some(Some((_, session @ Some(_))))) => *session = None,
            (_, Some(_)) => {
                self.served.ctl(&format!("lun remove {lun}"));
                self.spare.remove(&lun);
            }
        }
        self
    }

    /// Fails unless the holder is the one that the test knows.
    fn check_holder(&self, number: u8, summary: &str) -> Result<(), String> {
        let gone =
            |node: &str, is_gone| if is_gone { format!(", but {node} is gone") } else { String::new() };
        let is_down = self.cluster.nodes.iter().all(Option::is_none);
        let allowed = match (number, self.spare.get(&number)) {
            (_, Some(Some((host, session)))) => {
                vec![format!("held by {host}{}", gone(host, session.is_none()))]
            }
            // A single node may lack quorum, and so leave the group where it is.
            (1, _) => (0..2)
                .flat_map(|node| {
                    let (name, is_gone) = (NODES[node], is_down || self.cluster.nodes[node].is_none());
                    [
                        format!("held by {name} for group db{}", gone(name, is_gone)),
                        format!("released by {name}, and reserved for the next claim"),
                    ]
                })
                .collect(),
            _ => vec!["not reserved".into()],
        };
        if allowed.iter().any(|own| own == summary) {
            Ok(())
        } else {
            Err(format!("LUN {number} is {summary}"))
        }
    }

    fn compare(&self, browser: &mut Browser) -> Result<(), String> {
        let (status, text) = (self.served.ctl("status"), ctl_text(&self.served, "status"));
        let mut expected = serde_json::Map::new();
        for lun in status["targets"][0]["luns"].as_array().unwrap() {
            let number = u8::try_from(lun["number"].as_u64().unwrap()).unwrap();
            let summary = lun["summary"].as_str().unwrap_or("not reserved");
            self.check_holder(number, summary)?;
            if text.contains(&format!("LUN {number}: {summary}")) != lun["summary"].is_string() {
                return Err(text);
            }
            // From the row's words, so that the lane is compared with its row.
            let node = summary.strip_prefix("held by ").and_then(|rest| rest.split([' ', ',']).next());
            let lane = node
                .map(|node| if summary.ends_with("is gone") { format!("{node}: gone") } else { node.into() });
            let image = lun["path"].as_str().unwrap().rsplit('/').next();
            expected.insert(format!("{IQN}/{number}"), json!([image, summary, lane]));
        }
        let expected = json!([status["pid"], expected, status["problems"].as_array().unwrap().len()]);
        let shown = browser.value(&format!(
            "[known.status.pid, {SHOWN}, document.querySelectorAll('[data-problem]').length]"
        ));
        if shown == expected { Ok(()) } else { Err(format!("the page has {shown}, and ctl {expected}")) }
    }
}

#[test]
#[ignore = "system tier"]
pub(crate) fn page_agrees_with_ctl_after_every_step() {
    let Some((served, mut browser)) = start() else { return };
    let mut random = Random::new(seed("page"));
    open(&mut browser, &served, READ_TOKEN, DESKTOP);
    let cluster = Cluster::start(&served, &mut browser);
    let mut world = World { served, cluster, spare: BTreeMap::new() };
    for step in 0..if long_tier() { 150 } else { 10 } {
        world = world.step(&mut random, step);
        let deadline = Instant::now() + TIMEOUT;
        while let Err(difference) = world.compare(&mut browser) {
            assert!(Instant::now() < deadline, "step {step}: {difference}");
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }
    drop((world.cluster, world.spare));
    world.served.target.stop();
}
