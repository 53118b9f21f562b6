//! What the page shows: it matches the API, updates itself, and treats names as text.

use super::*;

#[test]
fn page_shows_snapshots_and_clones() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create base");
    served.ctl("snapshot create later");
    served.ctl(&format!("lun clone 0 --snapshot base {}", served.folder.name("clone.vhdx")));
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("[data-golden]", "quorum.base.vhdx");
    assert_eq!(browser.each("[data-snapshot]", "dataset.snapshot"), json!(["0/base", "1/later"]));
    assert_eq!(browser.value("document.querySelectorAll('[data-usage]').length"), 4);
    served.target.stop();
}

#[test]
fn preempted_session_is_marked_until_it_registers_again() {
    let Some((served, mut browser)) = start() else { return };
    let mut a = login(&served, "host-1", "a");
    let mut b = login(&served, "host-2", "b");
    assert_eq!(a.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    assert_eq!(b.reserve_out(0, 0, 0, 0xb, 0), GOOD);
    assert_eq!(a.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&row(0), "held by a");
    browser.wait_for_text(&row(1), "not reserved");
    assert_eq!(browser.each("[data-fenced]", "dataset.fenced"), json!([]));
    browser.click(&format!("{} summary", row(0)));
    browser.wait_for_text(&row(0), "host-1,i,0x800000000001, key 0x000000000000000a, holder");

    assert_eq!(b.reserve_out(0, 5, 0xb, 0xa, 0), GOOD);
    browser.wait_for_text("#events", "b took over LUN 0 from a and fenced it");
    browser.wait_for_text("#sessions [data-node=a]", "fenced");
    assert_eq!(browser.each("[data-fenced]", "dataset.fenced"), json!(["a"]));
    // The detail is still open after the refresh.
    browser.wait_for_text(&row(0), "key 0x000000000000000b, holder");
    let holder = ask(&served, "/v1/status")["targets"][0]["luns"][0]["holder"].clone();
    assert_eq!(browser.each("[data-holder]", "dataset.holder"), json!([holder, "", ""]));
    check_layout(&mut browser, "fenced", DESKTOP);

    assert!(a.is_ready(0));
    assert_eq!(a.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    browser.wait("!document.querySelector('[data-fenced]')");
    drop(a);
    browser.wait("document.querySelectorAll('[data-session]').length == 1");
    assert!(browser.complaints.is_empty(), "{:?}", browser.complaints);
    drop(b);
    served.target.stop();
}

#[test]
fn disk_looks_idle_unless_it_is_used() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("#throughput", "idle");
    assert_eq!(browser.each("[data-activity]", "innerText"), json!(["idle", "idle", "idle"]));
    lunkeep_tests::process::wait_until("the page shows the writes", || {
        assert_eq!(peer.write_blocks(0, 0, &[7; 65536], 512).status, GOOD);
        browser.text("#write").ends_with("B/s")
    });
    assert!(!browser.text("#throughput").contains("idle"));
    assert_eq!(browser.text(&format!("{} [data-activity]", row(1))), "idle");
    browser.wait_for_text(&row(0), "idle");
    let lun = "{ luns: [{ naa: '3a', counted: {} }] }";
    let units = browser.value(&format!("countersOf({{ targets: [{lun}, {lun}] }}).size"));
    assert_eq!(units, 1, "a LUN shared by two targets must be counted once");
    drop(peer);
    served.target.stop();
}

#[test]
fn failed_lun_is_shown_with_its_reason() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, PHONE);
    let image = served.folder.file("data.vhdx");
    let aside = served.folder.file("aside");
    std::fs::rename(&image, &aside).unwrap();
    std::fs::write(&image, "another file").unwrap();
    browser.wait_for_text(&format!("{} [data-health=failed]", row(1)), "replaced");
    browser.wait_for_text("#events", "LUN 1 is failed");
    assert_eq!(browser.text("#state"), "serving, 1 LUN failed");
    check_layout(&mut browser, "failed-phone", PHONE);
    std::fs::rename(aside, image).unwrap();
    served.target.stop();
}

#[test]
fn names_from_initiators_stay_text() {
    let Some((served, mut browser)) = start() else { return };
    let node = "<i>wwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwww</i>";
    let mut peer = login(&served, "host", &format!("<i>data</i> on {node}"));
    assert_eq!(peer.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    assert_eq!(peer.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    open(&mut browser, &served, TOKEN, PHONE);
    for part in ["#luns", "#events", "#sessions", "#lanes"] {
        browser.wait_for_text(part, node);
    }
    browser.click("[data-control=snapshot]");
    assert_eq!(browser.each("i", "outerHTML"), json!([]));
    check_layout(&mut browser, "names-phone", PHONE);
    drop(peer);
    served.target.stop();
}

#[test]
fn page_requires_a_token_and_contacts_no_other_server() {
    let Some((served, mut browser)) = start() else { return };
    browser.open(&format!("http://{}/", served.target.web()), PHONE, "light");
    browser.wait_for_text("#state", "token required");
    assert_eq!(browser.text("#luns"), "");
    browser.set("#token", "wrong-token-0123456789");
    browser.click("#login button");
    browser.wait_for_text("#refused", "Invalid token");
    browser.set("#token", TOKEN);
    browser.click("#login button");
    browser.wait(
        "document.querySelectorAll('[data-lun]').length == 3 && document.getElementById('door').hidden",
    );
    let hosts =
        "[...new Set(performance.getEntriesByType('resource').map(entry => new URL(entry.name).host))]";
    assert_eq!(browser.value(hosts), json!([served.target.web().to_string()]));
    served.target.stop();
}
