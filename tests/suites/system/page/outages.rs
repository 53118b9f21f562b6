//! The page says when the server no longer answers, recovers by itself, and is right afterwards.

use lunkeep_tests::mount::Unresponsive;
use rustix::process::Signal;

use super::cluster::Cluster;
use super::*;

const STATE: &str = "document.getElementById('state').textContent";

/// The state that the page shows after some seconds. They are counted by a timer of the page itself, which a
/// slow machine delays as much as the page's own.
fn state_after(browser: &mut Browser, seconds: u32) -> Value {
    browser.value(&format!("window.later = null, setTimeout(() => later = {STATE}, {seconds}000)"));
    browser.wait("later");
    browser.value("later")
}

#[test]
#[ignore = "system tier"]
pub(crate) fn hung_target_is_reported_and_its_lanes_agree_afterwards() {
    let Some((mut served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    let cluster = Cluster::start(&served, &mut browser);
    assert_eq!(browser.text("#state"), "serving");
    served.target.daemon().signal(Signal::STOP);
    assert_eq!(state_after(&mut browser, 10), "server not responding");
    assert!(browser.text("#stale").contains("out of date"));
    assert!(!browser.text("#luns").contains("Add LUN"));
    check_layout(&mut browser, "hung", DESKTOP);
    state_after(&mut browser, 2);

    served.target.daemon().signal(Signal::CONT);
    browser.wait(&format!("{STATE} == 'serving' && document.getElementById('stale').hidden"));
    served.ctl("lun grow 0 2G");
    browser.wait_for_text("#events", "LUN 0: grown to 2 GiB");
    browser.wait(&format!(
        "document.querySelector(\"{} [data-holder]\").innerText ==
            `held by ${{document.querySelector('[data-lane] .now').innerText}} for group db`",
        row(1)
    ));
    assert!(!browser.text("main").contains("node-"), "a node has lost its name");
    drop(cluster);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
pub(crate) fn lane_belongs_to_the_disk_and_not_to_its_number() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    reserve(&mut peer, 0, 0xa);
    reserve(&mut peer, 1, 0xa);
    open(&mut browser, &served, TOKEN, DESKTOP);
    assert_eq!(lane(&mut browser, 1), ["a"]);
    peer.logout();
    browser.wait_for_text("#events", "a is gone: it logged out, and still holds 2 LUNs");
    served.ctl("lun remove 1");
    served.ctl(&format!("lun add {},size=1G", served.folder.name("new.vhdx")));
    browser.wait_for_text(&row(1), "new.vhdx");
    assert!(browser.text(&row(1)).contains("not reserved"));
    assert_eq!(browser.each("[data-lane]", "dataset.lane"), json!([format!("{IQN}/0")]));

    let served = restart(served, |target| {
        target.stop();
        browser.wait_for_text("#state", "server not responding");
    });
    browser.wait_for_text("#about", &format!("process {} ", served.target.document()["pid"]));
    assert_eq!(browser.text("#events").matches("a is gone: it logged out").count(), 1);
    assert_eq!(lane(&mut browser, 0), ["a", "a: gone"]);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
pub(crate) fn seven_tabs_work() {
    let Some((served, mut browser)) = start() else { return };
    let tabs = [(); 7].map(|()| {
        browser.new_tab();
        open(&mut browser, &served, TOKEN, DESKTOP);
        browser.value("new MutationObserver(() => window.wasStale ||= !at('stale').hidden).observe(at('stale'), { attributes: true })");
        browser.tab.clone()
    });
    // Further rounds without any event, which a request that waits for events would block.
    browser.wait("document.body.dataset.rounds >= 3");
    served.ctl("lun grow 0 2G");
    for tab in tabs {
        browser.tab = tab;
        browser.wait_for_text(&row(0), "2 GiB");
        assert_eq!(browser.value(&format!("[{STATE}, Boolean(window.wasStale)]")), json!(["serving", false]));
    }
    served.target.stop();
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn negative_control_page_stays_green_without_its_time_limit() {
        let Some((mut served, mut browser)) = start() else { return };
        open(&mut browser, &served, TOKEN, DESKTOP);
        browser.value(
            "window.limited = fetch, fetch = (path, options) => limited(path, { ...options, signal: null }), 0",
        );
        let rounds = browser.value("Number(document.body.dataset.rounds)");
        browser.wait(&format!("document.body.dataset.rounds > {rounds}"));
        served.target.daemon().signal(Signal::STOP);
        assert_eq!(state_after(&mut browser, 10), "serving");
        served.target.daemon().signal(Signal::CONT);
        served.target.stop();
    }

    #[test]
    #[ignore = "long tier"]
    fn hung_file_system_hides_no_other_snapshots() {
        let Some((served, mut browser)) = start() else { return };
        std::fs::create_dir(served.folder.file("hung")).unwrap();
        served.ctl(&format!("lun add {},size=4M", served.folder.name("hung/b.vhdx")));
        served.ctl("snapshot create base");
        let Some(hung) = Unresponsive::cover(served.folder.file("hung")) else { return };
        open(&mut browser, &served, TOKEN, DESKTOP);
        browser.wait_for_text(&row(3), "cannot read its snapshots");
        browser.wait_for_text("#luns", "snapshot base");
        assert_eq!(browser.text("#state"), "serving");
        drop(hung);
        browser.wait("document.getElementById('problems').hidden");
        served.target.stop();
    }
}
