//! The page and `ctl` follow a planned move and a crash in a real two-node cluster.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::process::Command;

use lunkeep_tests::process::{Daemon, TIMEOUT, wait_until};

use super::*;

const MOVED: &str = "b took over data from a, which had released it";
const FAILED_OVER: &str = "a took over data from b, which had stopped responding";

/// Two addresses that are free for UDP and TCP.
fn addresses() -> [SocketAddr; 2] {
    let bind = |_| {
        let listener = TcpListener::bind("127.0.0.1:0").ok()?;
        Some((UdpSocket::bind(listener.local_addr().ok()?).ok()?, listener))
    };
    let bound: Vec<_> = (0..100).filter_map(bind).take(2).collect();
    [0, 1].map(|n| bound[n].1.local_addr().unwrap())
}

fn configure_cluster(served: &Served) -> String {
    served.folder.write_cluster_secret();
    let [a, b] = addresses();
    let [coordinator, data] = [0, 1].map(|lun| format!("iscsi://{}/{IQN}/{lun}", served.target.portal()));
    let config = format!(
        r#"cluster = "lab"
state = "nodes"
secret_file = "cluster.secret"
node = [{{ name = "a", addresses = ["{a}"] }}, {{ name = "b", addresses = ["{b}"] }}]
coordinator = [{{ url = "{coordinator}" }}]
[[group]]
name = "data"
nodes = ["a", "b"]
lun = [{{ url = "{data}" }}]
resource = [{{ name = "program", run = "exec sleep 1000" }}]"#
    );
    served.folder.write("cluster.toml", config);
    served.folder.name("cluster.toml")
}

#[test]
fn page_and_ctl_tell_a_planned_move_from_a_crash() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, READ_TOKEN, DESKTOP);
    let config = configure_cluster(&served);
    let [mut a, mut b] = ["a", "b"]
        .map(|name| Daemon::start(Command::new(PROGRAMS.initiator).args(["node", &config, "--name", name])));
    let socket = served.folder.name("nodes/lab/a/control.sock");
    let move_to = |node| PROGRAMS.initiator(["cluster", "--socket", &socket, "move", "data", node]).success();
    wait_until("the group runs on a", || move_to("a"));
    browser.wait_for_text(&row(1), "held by a for group data");
    wait_until("the group runs on b", || move_to("b"));
    browser.wait_for_text("#events", MOVED);
    browser.wait_for_text(&row(1), "held by b for group data");
    b.kill();
    browser.wait_for_text("#events", FAILED_OVER);
    browser.wait_for_text(&row(1), "held by a for group data");

    let ctl =
        |command| PROGRAMS.target(["ctl", "--socket", served.target.socket(), command]).expect_success();
    let events = ctl("events");
    let shown = browser.each("#events li:not(.routine) [data-summary]", "textContent");
    for sentence in shown.as_array().unwrap() {
        assert!(events.contains(sentence.as_str().unwrap()), "{sentence}: {events}");
    }
    assert!(ctl("status").contains("LUN 1: held by a for group data"));
    assert_eq!(events.matches("a logged in").count(), 1, "{events}");
    assert_eq!(browser.each("#sessions [data-node]", "dataset.node"), json!(["a"]));

    // The timeline may be drawn after the rows.
    browser.wait("[...document.querySelectorAll('[data-lane] span')].map(it => it.dataset.node).join().endsWith('a,b,a')");
    let colours = browser.each("[data-lane] span", "style.background");
    let [.., first, second, third] = &colours.as_array().unwrap()[..] else { panic!("{colours}") };
    assert!(first != second && first == third, "{colours}");
    browser.wait("/\\d\\d:\\d\\d:\\d\\d/.test(document.querySelector('.axis').innerText)");

    assert!(!browser.text("body").contains("PREEMPT"));
    browser.click("#events li.holder summary");
    browser.wait_for_text("#events li.holder", "PREEMPT AND ABORT");
    assert!(!browser.text("#events").contains("registered"));
    check_layout(&mut browser, "failover", DESKTOP);
    browser.click("#routine");
    browser.wait_for_text("#events", "b registered for data");

    open(&mut browser, &served, TOKEN, PHONE);
    browser.wait_for_text("#events", FAILED_OVER);
    check_layout(&mut browser, "failover-phone", PHONE);
    assert!(browser.complaints.is_empty(), "{:?}", browser.complaints);
    assert!(a.interrupt(TIMEOUT).is_some(), "{a}");
    served.target.stop();
}
