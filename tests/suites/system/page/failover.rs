//! The page and `ctl` follow a real two-node cluster.

use rustix::process::Signal;

use super::cluster::{Cluster, initiator};
use super::*;

const MOVED: &str = "bravo took over db from alpha, which had released it";
const FAILED_OVER: &str = "alpha took over db from bravo, which had stopped responding";
const NOBODY_FENCED: &str = "!document.querySelector('[data-fenced]')";

#[test]
#[ignore = "system tier"]
pub(crate) fn page_and_ctl_tell_a_planned_move_from_a_crash() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create installed");
    open(&mut browser, &served, TOKEN, DESKTOP);
    let mut cluster = Cluster::start(&served, &mut browser);
    cluster.move_to(1);
    browser.wait_for_text("#events", MOVED);
    browser.wait_for_text(&row(1), "held by bravo for group db");
    cluster.kill(1);
    browser.wait_for_text("#events", FAILED_OVER);
    browser.wait_for_text(&row(1), "held by alpha for group db");

    let events = ctl_text(&served, "events");
    let shown = browser.each("#events [data-summary]", "textContent");
    for sentence in shown.as_array().unwrap() {
        assert!(events.contains(sentence.as_str().unwrap()), "{sentence}: {events}");
    }
    assert!(ctl_text(&served, "status").contains("LUN 1: held by alpha for group db"));
    assert_eq!(events.matches("alpha logged in").count(), 1, "{events}");
    assert_eq!(browser.each("#sessions [data-node]", "dataset.node"), json!(["alpha"]));

    assert!(lane(&mut browser, 1).ends_with(&["alpha", "bravo", "bravo: gone", "alpha"].map(String::from)));
    let colours = browser.each("[data-lane] span:not(.gone)", "style.getPropertyValue('--node')");
    let [.., first, second, third] = &colours.as_array().unwrap()[..] else { panic!("{colours}") };
    assert!(first != second && first == third, "{colours}");
    browser.wait("/\\d\\d:\\d\\d:\\d\\d/.test(document.querySelector('.axis').innerText)");
    check_layout(&mut browser, "failover", DESKTOP);

    assert!(!browser.text("body").contains("PREEMPT"));
    browser.click("#events li.reservation summary");
    browser.wait_for_text("#events li.reservation", "PREEMPT AND ABORT");
    assert!(!browser.text("#events").contains("registered"));
    browser.click("#routine");
    browser.wait_for_text("#events", "bravo registered for db");

    open(&mut browser, &served, TOKEN, PHONE);
    browser.wait_for_text("#events", FAILED_OVER);
    check_layout(&mut browser, "failover-phone", PHONE);
    assert!(browser.complaints.is_empty(), "{:?}", browser.complaints);
    drop(cluster);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
pub(crate) fn dead_nodes_are_gone_and_keep_their_names_across_restarts() {
    const GONE: &str = "held by alpha for group db, but alpha is gone";
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, READ_TOKEN, DESKTOP);
    let mut cluster = Cluster::start(&served, &mut browser);

    // The nodes do not register again after a restart.
    let served = restart(served, Target::kill);
    browser.wait_for_text("#about", &format!("process {} ", served.target.document()["pid"]));
    browser.wait("document.querySelector('[data-lane] .now:not(.gone)')");
    cluster.kill(1);
    cluster.kill(0);
    browser.wait_for_text(&row(1), GONE);
    browser.wait_for_text("#events", "alpha is gone: it lost its connection, and still holds db");
    assert_eq!(lane(&mut browser, 1).last().unwrap(), "alpha: gone");
    assert_eq!(browser.text("#alarm.warn"), "1 problem");
    assert!(ctl_text(&served, "status").contains(GONE));
    check_layout(&mut browser, "gone", DESKTOP);

    let served = restart(served, Target::stop);
    browser.wait_for_text("#about", &format!("process {} ", served.target.document()["pid"]));
    assert!(browser.text(&row(1)).contains(GONE));
    let periods = lane(&mut browser, 1);
    assert!(periods.contains(&"alpha".into()) && periods.last().unwrap() == "alpha: gone", "{periods:?}");
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
pub(crate) fn relay_is_no_takeover() {
    const RELAYED: &str = "used by alpha for group db; bravo relays for alpha";
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, READ_TOKEN, DESKTOP);
    // On a busy machine, late heartbeats would turn the relay into a failover.
    let cluster = Cluster::start_with(&served, &mut browser, "misses = 50\nself_fence = \"30s\"");
    let before = ask(&served, "/v1/events")["last"].clone();
    served.ctl(&format!("fault isolate {}", initiator(0)));
    browser.wait_for_text(&row(1), RELAYED);
    browser.wait_for_text("#events", "bravo relays for alpha, which cannot reach db");
    browser.wait_for_text("#sessions [data-node=bravo]", "relays for alpha");
    assert_eq!(lane(&mut browser, 1).last().unwrap(), "alpha through bravo");
    assert!(ctl_text(&served, "status").contains(RELAYED));
    assert_eq!(browser.value(NOBODY_FENCED), true);
    assert_eq!(browser.text("#alarm.warn"), "1 problem");
    check_layout(&mut browser, "relay", DESKTOP);

    served.ctl(&format!("fault heal {}", initiator(0)));
    browser.wait_for_text("#events", "alpha reaches db directly again");
    browser.wait_for_text(&row(1), "held by alpha for group db");
    browser.wait(&format!(
        "!document.getElementById('sessions').innerText.includes('relays') && {NOBODY_FENCED}"
    ));
    let events = ask(&served, &format!("/v1/events?after={before}")).to_string();
    assert!(!events.contains("took over"), "{events}");
    drop(cluster);
    served.target.stop();
}

pub(crate) mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    pub(crate) fn standby_is_healthy_after_both_nodes_have_restarted() {
        let Some((served, mut browser)) = start() else { return };
        open(&mut browser, &served, READ_TOKEN, DESKTOP);
        let mut cluster = Cluster::start(&served, &mut browser);
        cluster.kill(0);
        browser.wait_for_text(&row(1), "held by bravo for group db");
        cluster.kill(1);
        (0..2).for_each(|node| cluster.start_node(node));
        // The group has usually gone there by itself.
        cluster.move_to(0);
        browser.wait_for_text("#events", "alpha took over db from bravo");
        browser.wait(&format!(
            "document.querySelectorAll('#sessions [data-node]').length == 2 && {NOBODY_FENCED}"
        ));
        assert!(!ask(&served, "/v1/sessions").to_string().contains(r#""fenced":true"#));
        assert_eq!(browser.text("#state.good"), "serving");

        // A node that hangs is fenced until it has noticed.
        cluster.nodes[0].as_ref().unwrap().signal(Signal::STOP);
        browser.wait_for_text("#sessions [data-node=alpha]", "fenced from db");
        cluster.nodes[0].as_ref().unwrap().signal(Signal::CONT);
        browser.wait(NOBODY_FENCED);
        drop(cluster);
        served.target.stop();
    }
}
