//! How failovers and resource failures appear in the daemon's log and metrics.

use std::net::{SocketAddr, TcpListener, TcpStream};

use lunkeep_tests::http::Door;
use lunkeep_tests::process::TIMEOUT;
use rustix::process::{Pid, Signal, kill_process};

use super::fixture::ThreeNodes;

#[track_caller]
fn await_metrics(trio: &ThreeNodes, address: SocketAddr, samples: &[&str]) {
    trio.wait_for(&samples.join(", "), |_| {
        let page = Door::Web(address, None).ask("GET", "/metrics", None).body;
        samples.iter().all(|sample| page.contains(&format!("\nlunkeep_{sample}\n")))
    });
}

#[test]
fn metrics_show_failover_and_failure() {
    let mut trio = ThreeNodes::start("");
    let occupant = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupant.local_addr().unwrap();
    trio.node("b").kill();
    trio.edit("b", "name = \"b\"\n", &format!("name = \"b\"\nmetrics = \"{address}\"\n"));
    trio.boot("b");
    assert_eq!(trio.node("b").wait(TIMEOUT).unwrap().code(), Some(1));
    trio.node("b").wait_for_log(&format!("cannot listen on {address} (`metrics`)"));
    drop(occupant);
    trio.boot("b");
    trio.wait_for("b answers", |trio| trio.status("b").is_some());

    // Exceed the node's connection limit with idle connections.
    let _idle: Vec<_> = (0..100).map(|_| TcpStream::connect(address).unwrap()).collect();
    let door = Door::Web(address, None);
    assert!(door.ask("GET", "/metrics", None).head.contains("text/plain; version=0.0.4"));
    assert_eq!((door.ask("GET", "/", None).status, door.ask("POST", "/metrics", None).status), (404, 405));
    let before = [
        "cluster_quorum 1",
        r#"node_up{node="a"} 1"#,
        r#"node_configuration_differs{node="a"} 0"#,
        r#"group_active{group="data",node="a"} 1"#,
        r#"group_blocked{group="data",node="b"} 0"#,
        r#"group_eligible{group="data",node="b"} 1"#,
        r#"group_events_total{group="data",event="claimed"} 0"#,
        r#"resource_failures_total{group="data",resource="program"} 0"#,
    ];
    await_metrics(&trio, address, &before);

    trio.node("a").kill();
    kill_process(Pid::from_raw(trio.wait_for_start(1).pid.try_into().unwrap()).unwrap(), Signal::KILL)
        .unwrap();
    let after = [
        r#"node_up{node="a"} 0"#,
        r#"group_state{group="data",state="online"} 1"#,
        r#"group_active{group="data",node="a"} 0"#,
        r#"group_active{group="data",node="b"} 1"#,
        r#"resource_running{group="data",resource="program"} 1"#,
        r#"group_events_total{group="data",event="claimed"} 1"#,
        r#"resource_failures_total{group="data",resource="program"} 1"#,
    ];
    await_metrics(&trio, address, &after);
    trio.node("c").kill();
    await_metrics(&trio, address, &["cluster_quorum 0"]);
}

#[test]
fn log_uses_node_names() {
    let mut trio = ThreeNodes::start("");
    let program = Pid::from_raw(trio.wait_for_start(0).pid.try_into().unwrap()).unwrap();
    kill_process(program, Signal::KILL).unwrap();
    assert!(trio.node("a").wait_for_log("data/program: failed: ").contains("WARN"));
    trio.wait_for_start(1);

    trio.node("a").signal(Signal::STOP);
    trio.node("b").wait_for_log(", taken over from node a");
    trio.node("b").wait_for_log("data: online");
    trio.node("a").signal(Signal::CONT);
    trio.node("a").wait_for_log("data: released");

    trio.wait_for("c accepts the group", |trio| trio.cluster("b", &["move", "data", "c"]).success());
    trio.node("b").wait_for_log("data: leaving: it is assigned to node c");
    let diagnostics = trio.diagnostics();
    assert!(
        !["key 0x", "node 1", "node 2", "node 3"].iter().any(|number| diagnostics.contains(number)),
        "{diagnostics}"
    );
}
