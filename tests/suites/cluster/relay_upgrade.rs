//! Redirected I/O between a node of an earlier release and a current one, in both roles.

use lunkeep_tests::releases;
use rustix::process::Signal;

use super::fixture::{PROGRAMS, ThreeNodes};
use super::redirect::{Client, Tags};

#[test]
fn redirection_works_with_0_1_1() {
    redirect_with("0.1.1");
}

#[test]
fn redirection_works_with_0_1_2() {
    redirect_with("0.1.2");
}

fn redirect_with(release: &str) {
    let Some(released) = releases::programs(release) else { return };
    let mut trio = ThreeNodes::relayed("path_wait = \"200ms\"");
    let programs = [released.initiator, PROGRAMS.initiator];
    for (name, program) in ["a", "b"].into_iter().zip(programs) {
        trio.node(name).signal(Signal::TERM);
        trio.node(name).wait(lunkeep_tests::process::TIMEOUT).unwrap();
        trio.boot_as(name, &[program]);
        trio.wait_for("the node is back", |trio| {
            let group = trio.status(name).and_then(|status| status.group("data").cloned());
            group.is_some_and(|group| group.nodes.iter().all(|node| node.fitness == "able"))
        });
    }
    trio.cluster("c", &["move", "data", "a"]).expect_success();
    trio.wait_for("a runs the group", |trio| trio.starts().pop().is_some_and(|start| start.node == "a"));
    let client = Client::new(&trio.starts().pop().unwrap().socket);
    trio.relay.cut();
    trio.wait_for("b relays for a", |trio| trio.group("a").through.as_deref() == Some("b"));
    let tags: Tags = (0..64).map(|block| (block, block + trio.starts().len() as u64)).collect();
    tags.iter().for_each(|(&block, &tag)| client.write(block, tag));
    client.check(&tags);
    trio.relay.heal();
    trio.wait_for("a uses its direct path again", |trio| trio.group("a").through.is_none());
    client.check(&tags);
}
