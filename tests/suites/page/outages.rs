//! The page says when the server no longer answers, and recovers by itself.

use lunkeep_tests::target::Target;
use rustix::process::Signal;

use super::*;

const STATE: &str = "document.getElementById('state').textContent";

#[test]
fn hung_target_is_reported_within_ten_seconds() {
    let Some((mut served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("#luns", "Add LUN");
    assert_eq!(browser.text("#state"), "serving");
    served.target.daemon().signal(Signal::STOP);
    // A timer of the page itself, which a slow machine delays as much as the page's own.
    browser.value(&format!("setTimeout(() => window.later = {STATE}, 10000)"));
    browser.wait("window.later");
    assert_eq!(browser.value("later"), "server not responding");
    assert!(browser.text("#stale").contains("out of date"));
    assert!(!browser.text("#luns").contains("Add LUN"));
    check_layout(&mut browser, "hung", DESKTOP);

    served.target.daemon().signal(Signal::CONT);
    browser.wait(&format!("{STATE} == 'serving' && document.getElementById('stale').hidden"));
    served.ctl("lun grow 0 2G");
    browser.wait_for_text("#events", "LUN 0: grown to 2 GiB");
    served.target.stop();
}

#[test]
fn negative_control_page_stays_green_without_its_time_limit() {
    let Some((mut served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.value(
        "{ const limited = fetch; fetch = (path, options) => limited(path, { ...options, signal: null }); }",
    );
    let rounds = browser.value("Number(document.body.dataset.rounds)");
    browser.wait(&format!("document.body.dataset.rounds > {rounds}"));
    served.target.daemon().signal(Signal::STOP);
    browser.value(&format!("setTimeout(() => window.later = {STATE}, 10000)"));
    browser.wait("window.later");
    assert_eq!(browser.value("later"), "serving");
    served.target.daemon().signal(Signal::CONT);
    served.target.stop();
}

#[test]
fn page_follows_a_restarted_server() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    assert_eq!(peer.reserve_out(0, 0, 0, 0xa, 1), GOOD);
    assert_eq!(peer.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    peer.logout();
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("#events", "a took LUN 0");
    let Served { folder, target, .. } = served;
    let config = folder.write("lab.toml", config(target.web().port()));
    target.stop();
    browser.wait_for_text("#state", "server not responding");
    let target = Target::configured(PROGRAMS, &config, &[]);
    browser.wait_for_text("#about", &format!("process {} ", target.document()["pid"]));
    assert_eq!(browser.text("#state"), "serving");
    // The events and aliases are gone, but the reservation is not.
    assert_eq!(browser.text("#events"), "");
    assert_eq!(browser.each("[data-lane] span", "dataset.node"), json!(["host"]));
    target.stop();
}
