//! Redirected I/O between a node of the last release and a current one, in both roles.

use rustix::process::Signal;

use super::lab::{Lab, PROGRAMS};
use super::redirect::{Client, Tags};
use super::upgrade::last_release;

#[test]
fn redirection_works_across_releases() {
    let Some(released) = last_release() else { return };
    let mut lab = Lab::relayed("path_wait = \"200ms\"");
    let programs = [released.initiator, PROGRAMS.initiator];
    for (name, program) in ["a", "b"].into_iter().zip(programs) {
        lab.node(name).signal(Signal::TERM);
        lab.node(name).wait(lunkeep_tests::process::TIMEOUT).unwrap();
        lab.boot_as(name, &[program]);
        lab.wait_for("the node is back", |lab| {
            let group = lab.status(name).and_then(|status| status.group("data").cloned());
            group.is_some_and(|group| group.nodes.iter().all(|node| node.fitness == "able"))
        });
    }
    lab.cluster("c", &["move", "data", "a"]).expect_success();
    lab.wait_for("a runs the group", |lab| lab.starts().pop().is_some_and(|start| start.node == "a"));
    let client = Client::new(&lab.starts().pop().unwrap().socket);
    lab.relay.cut();
    lab.wait_for("b relays for a", |lab| lab.group("a").through.as_deref() == Some("b"));
    let tags: Tags = (0..64).map(|block| (block, block + lab.starts().len() as u64)).collect();
    tags.iter().for_each(|(&block, &tag)| client.write(block, tag));
    client.check(&tags);
    lab.relay.heal();
    lab.wait_for("a uses its direct path again", |lab| lab.group("a").through.is_none());
    client.check(&tags);
}
