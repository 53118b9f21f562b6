//! The administrator's controls, and who cannot use them.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};

use super::*;

const GIB: u64 = 1 << 30;
const CLOSED: &str = "!document.getElementById('dialog').open";

fn luns(served: &Served) -> Vec<Value> {
    ask(served, "/v1/status")["targets"][0]["luns"].as_array().unwrap().clone()
}

fn snapshots(served: &Served) -> usize {
    ask(served, "/v1/snapshots")["snapshots"].as_array().unwrap().len()
}

fn confirm(browser: &mut Browser) {
    browser.click("#confirm");
    browser.wait(CLOSED);
}

#[test]
fn administrator_adds_a_lun() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, PHONE);
    browser.click("[data-control=add]");
    browser.set("[name=path]", "logs.vhdx");
    browser.click("#confirm");
    browser.wait_for_text("#problem", "not an absolute path");
    check_layout(&mut browser, "add-phone", PHONE);
    assert_eq!(luns(&served).len(), 3);

    browser.set("[name=path]", &served.folder.name("logs.vhdx"));
    browser.set("[name=size]", "1.5");
    confirm(&mut browser);
    browser.wait_for_text(&row(3), "logs.vhdx · 1.5 GiB");
    browser.wait_for_text("#events", "LUN 3 added");
    let served = served.restart(|_| {});
    assert_eq!(luns(&served)[3]["size"], 3 * GIB / 2);
    served.target.stop();
}

#[test]
fn administrator_grows_a_lun_only_after_confirming() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    let grow = format!("{} [data-control=grow]", row(0));
    browser.click(&grow);
    browser.set("[name=size]", "8");
    browser.click("#cancel");
    browser.wait(CLOSED);
    browser.click(&grow);
    browser.set("[name=size]", "3");
    confirm(&mut browser);
    browser.wait_for_text(&row(0), "3 GiB");
    assert_eq!(luns(&served)[0]["size"], 3 * GIB);
    assert!(!browser.text(&row(2)).contains("Grow"), "the LUN is read-only");
    assert!(browser.complaints.is_empty(), "{:?}", browser.complaints);
    served.target.stop();
}

#[test]
fn administrator_creates_a_snapshot_and_reverts_to_it() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.click("[data-control=snapshot]");
    browser.set("[name=name]", "before");
    assert_eq!(snapshots(&served), 0);
    confirm(&mut browser);
    browser.wait_for_text("[data-snapshot]", "snapshot before");

    assert!(peer.is_ready(0));
    assert_eq!(peer.write_blocks(0, 0, &[2; 512], 512).status, GOOD);
    browser.click("[data-control=revert]");
    browser.click("#confirm");
    browser.wait_for_text("#problem", "still logged in");
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [2; 512]);
    browser.click("[name=force]");
    confirm(&mut browser);
    assert!(peer.is_ready(0));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [1; 512]);

    assert_eq!(peer.write_blocks(0, 0, &[2; 512], 512).status, GOOD);
    assert_eq!(peer.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    assert_eq!(peer.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    browser.wait_for_text(&row(0), "held by a");
    browser.click("[data-control=revert]");
    browser.wait_for_text("#dialog", "Revert although LUN 0 is held by a");
    browser.click("#confirm");
    browser.wait_for_text("#problem", "--force");
    check_layout(&mut browser, "revert", DESKTOP);
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [2; 512]);

    browser.click("[name=force]");
    confirm(&mut browser);
    browser.wait_for_text("#events", "LUN 0: reverted to snapshot before");
    assert!(peer.is_ready(0));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [1; 512]);
    drop(peer);
    served.target.stop();
}

#[test]
fn read_only_token_shows_no_controls() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create base");
    for (token, controls) in
        [(TOKEN, json!(["add", "grow", "grow", "snapshot", "revert"])), (READ_TOKEN, json!([]))]
    {
        open(&mut browser, &served, token, DESKTOP);
        let rounds = browser.value("Number(document.body.dataset.rounds)");
        browser.wait(&format!("document.body.dataset.rounds > {rounds}"));
        assert_eq!(browser.each("main button", "dataset.control"), controls);
    }
    served.target.stop();
}

/// Serves an empty page from another origin.
fn other_site() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(16) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream
                .write_all(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n<title>other</title><p>");
        }
    });
    address
}

#[test]
fn another_site_cannot_use_the_controls_of_a_logged_in_browser() {
    let Some((served, mut browser)) = start() else { return };
    let origin = format!("http://{}", served.target.web());
    let send = |browser: &mut Browser, options: &str| {
        let request =
            format!("fetch('{origin}/v1/snapshots', {{ method: 'POST', body: '{{}}', {options} }})");
        browser
            .value(&format!("window.done = false; {request}.catch(() => {{}}).then(() => done = true); 0"));
        browser.wait("done");
    };
    let with_token = format!("headers: {{ Authorization: 'Bearer {TOKEN}' }}");
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.open(&format!("http://{}/", other_site()), DESKTOP, "light");
    browser.wait("document.title == 'other' && document.body");
    send(&mut browser, "mode: 'no-cors', credentials: 'include'");
    served.target.wait_for_log("authentication required");
    // The browser asks the server before it sends a header to another origin.
    send(&mut browser, &with_token);
    assert_eq!(snapshots(&served), 0);
    browser.value(&format!(
        "document.body.append(Object.assign(document.createElement('iframe'), {{ src: '{origin}' }}))"
    ));
    lunkeep_tests::process::wait_until("the frame is refused", || {
        browser.value("0");
        browser.complaints.iter().any(|complaint| complaint.contains("frame-ancestors"))
    });

    // The control: the page's own origin may send the same request.
    open(&mut browser, &served, TOKEN, DESKTOP);
    send(&mut browser, &with_token);
    assert_eq!(snapshots(&served), 1);
    served.target.stop();
}
