//! How failovers and resource failures appear in the daemon's log and metrics.

use std::net::{SocketAddr, TcpListener, TcpStream};

use lunkeep_tests::http::Door;
use lunkeep_tests::process::TIMEOUT;
use rustix::process::{Pid, Signal, kill_process};

use super::lab::Lab;

#[track_caller]
fn await_metrics(lab: &Lab, address: SocketAddr, samples: &[&str]) {
    lab.wait_for(&samples.join(", "), |_| {
        let page = Door::Web(address, None).ask("GET", "/metrics", None).body;
        samples.iter().all(|sample| page.contains(&format!("\nlunkeep_{sample}\n")))
    });
}

#[test]
fn metrics_show_failover_and_failure() {
    let mut lab = Lab::start("");
    let occupant = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupant.local_addr().unwrap();
    lab.node("b").kill();
    lab.edit("b", "name = \"b\"\n", &format!("name = \"b\"\nmetrics = \"{address}\"\n"));
    lab.boot("b");
    assert_eq!(lab.node("b").wait(TIMEOUT).unwrap().code(), Some(1));
    lab.node("b").wait_for_log(&format!("cannot listen on {address} (`metrics`)"));
    drop(occupant);
    lab.boot("b");
    lab.wait_for("b answers", |lab| lab.status("b").is_some());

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
    await_metrics(&lab, address, &before);

    lab.node("a").kill();
    kill_process(Pid::from_raw(lab.wait_for_start(1).pid.try_into().unwrap()).unwrap(), Signal::KILL)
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
    await_metrics(&lab, address, &after);
    lab.node("c").kill();
    await_metrics(&lab, address, &["cluster_quorum 0"]);
}

#[test]
fn log_uses_node_names() {
    let mut lab = Lab::start("");
    let program = Pid::from_raw(lab.wait_for_start(0).pid.try_into().unwrap()).unwrap();
    kill_process(program, Signal::KILL).unwrap();
    assert!(lab.node("a").wait_for_log("data/program: failed: ").contains("WARN"));
    lab.wait_for_start(1);

    lab.node("a").signal(Signal::STOP);
    lab.node("b").wait_for_log(", taken over from node a");
    lab.node("b").wait_for_log("data: online");
    lab.node("a").signal(Signal::CONT);
    lab.node("a").wait_for_log("data: released");

    lab.wait_for("c accepts the group", |lab| lab.cluster("b", &["move", "data", "c"]).success());
    lab.node("b").wait_for_log("data: leaving: it is assigned to node c");
    let diagnostics = lab.diagnostics();
    assert!(
        !["key 0x", "node 1", "node 2", "node 3"].iter().any(|number| diagnostics.contains(number)),
        "{diagnostics}"
    );
}
