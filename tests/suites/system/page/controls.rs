//! The administrator's controls, and who cannot use them.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};

use super::*;

const GIB: u64 = 1 << 30;
pub(crate) const CLOSED: &str = "!document.getElementById('dialog').open";

fn luns(served: &Served) -> Vec<Value> {
    ask(served, "/v1/status")["targets"][0]["luns"].as_array().unwrap().clone()
}

fn snapshots(served: &Served) -> usize {
    ask(served, "/v1/snapshots")["snapshots"].as_array().unwrap().len()
}

pub(crate) fn confirm(browser: &mut Browser) {
    browser.click("#confirm");
    browser.wait(CLOSED);
}

pub(crate) fn cancel(browser: &mut Browser) {
    browser.click("#cancel");
    browser.wait(CLOSED);
}

#[test]
#[ignore = "system tier"]
pub(crate) fn administrator_adds_a_lun() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, PHONE);
    browser.click("[data-control=add]");
    browser.set("[name=path]", "logs.vhdx");
    browser.click("#confirm");
    browser.wait_for_text("#problem", "not an absolute path");
    check_layout(&mut browser, "add-phone", PHONE);
    served.folder.write("unknown.dat", "x".repeat(4096));
    browser.set("[name=size]", "");
    for (file, advice) in [("logs.vhdx", "give its size."), ("unknown.dat", "the format raw")] {
        browser.set("[name=path]", &served.folder.name(file));
        browser.click("#confirm");
        browser.wait_for_text("#problem", advice);
    }
    assert_eq!(luns(&served).len(), 3);
    browser.set("[name=format]", "raw");
    confirm(&mut browser);
    browser.wait_for_text(&row(3), "unknown.dat · 4 KiB");
    served.ctl("lun remove 3");
    browser.click("[data-control=add]");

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
#[ignore = "system tier"]
fn administrator_grows_a_lun_only_after_confirming() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    let grow = format!("{} [data-control=grow]", row(0));
    browser.click(&format!("{} summary", row(0)));
    browser.click(&grow);
    browser.set("[name=size]", "8");
    browser.click("#cancel");
    browser.wait(CLOSED);
    browser.click(&grow);
    browser.set("[name=size]", "3");
    confirm(&mut browser);
    browser.wait_for_text(&row(0), "3 GiB");
    assert_eq!(luns(&served)[0]["size"], 3 * GIB);
    served.ctl(&format!("lun grow 1 {}M", 200 * 1024 + 1));
    browser.wait_for_text(&row(1), "200.001 GiB");
    assert!(browser.complaints.is_empty(), "{:?}", browser.complaints);

    browser.click(&grow);
    browser.set("[name=size]", "2");
    browser.click("#confirm");
    browser.wait_for_text("#problem", "can only grow");
    assert!(!browser.text("#problem").contains('`'));
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
pub(crate) fn revert_names_every_target_and_host_that_it_affects() {
    const OTHER: &str = "iqn.2026-11.org.example:other";
    const APART: &str = "iqn.2026-11.org.example:apart";
    let shared = target(OTHER, &format!("{{ same_as = \"{IQN}/1\" }}"));
    let apart = target(APART, r#"{ path = "apart.vhdx", size = "1G" }"#);
    let Some((served, mut browser)) = start_with(&[target(IQN, LUNS), shared, apart].concat()) else {
        return;
    };
    let mut peer = login(&served, "host", "a");
    let others = [(OTHER, "reader"), (APART, "stranger")].map(|(target, host)| {
        let name = format!("iqn.2026-11.org.example:{host}");
        Peer::login_with(served.target.portal(), target, 1, &[("InitiatorName", &name)]).unwrap()
    });
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    open(&mut browser, &served, TOKEN, DESKTOP);
    let own = |control| format!("[data-target='{IQN}'] [data-control={control}]");
    browser.click(&own("snapshot"));
    browser.set("[name=name]", "before");
    assert_eq!(snapshots(&served), 0);
    confirm(&mut browser);
    browser.wait_for_text("[data-snapshot]", "snapshot before");

    assert!(peer.is_ready(0));
    assert_eq!(peer.write_blocks(0, 0, &[2; 512], 512).status, GOOD);
    for (is_reserved, cause) in [(false, "still logged in"), (true, "an initiator has it reserved")] {
        if is_reserved {
            reserve(&mut peer, 0, 0xa);
        }
        browser.click(&own("revert"));
        browser.wait_for_text("#overrides", "Revert although");
        assert_eq!(
            browser.each("#effect p", "innerText").as_array().unwrap()[1..4],
            [
                "Erases changes on 2 disks: quorum.vhdx (LUN 0), data.vhdx (LUN 1)",
                "Targets: cluster, other",
                "Logged-in hosts: a, reader"
            ]
        );
        browser.click("#confirm");
        browser.wait_for_text("#problem", cause);
        assert!(!browser.text("#dialog").contains("--") && !browser.text("#dialog").contains('`'));
        assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [if is_reserved { 1 } else { 2 }; 512]);
        check_layout(&mut browser, "revert", DESKTOP);
        browser.click("[name=force]");
        confirm(&mut browser);
        assert!(peer.is_ready(0));
        assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [1; 512]);
    }
    browser.wait_for_text("#events", "2 LUNs: reverted to snapshot before");
    drop((peer, others));
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
pub(crate) fn administrator_converts_renames_and_deletes_a_lun() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create base");
    let mut peer = login(&served, "host", "a");
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    open(&mut browser, &served, TOKEN, PHONE);
    let own = |control| format!("{} [data-control={control}]", row(0));
    browser.click(&format!("{} summary", row(0)));
    browser.click(&own("convert"));
    browser.set("[name=path]", "flat.raw");
    browser.wait_for_text("#effect", "Its 1 snapshot (base) will stay");
    browser.wait_for_text("#overrides", "leave its snapshots");
    assert!(!browser.text("#effect").contains("configuration file"));
    browser.click("#confirm");
    browser.wait_for_text("#problem", "tick the box");
    browser.click("[name=leave_snapshots]");
    confirm(&mut browser);
    browser.wait_for_text(&row(0), "flat.raw · 1 GiB");
    browser.wait_for_text("#luns", "Cannot create snapshot: LUN 0 is a raw image");

    browser.click(&own("rename"));
    browser.set("[name=path]", "<i>.raw");
    confirm(&mut browser);
    browser.wait_for_text(&row(0), "<i>.raw · 1 GiB");
    assert!(peer.is_ready(0));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [1; 512]);
    check_layout(&mut browser, "controls-phone", PHONE);

    browser.click(&own("delete"));
    browser.wait_for_text("#effect", "Logged-in host: a");
    browser.click("#confirm");
    browser.wait_for_text("#problem", "still logged in");
    assert!(served.folder.file("<i>.raw").exists());
    browser.click("[name=force]");
    confirm(&mut browser);
    browser.wait("document.querySelectorAll('[data-lun]').length == 2");
    assert!(!served.folder.file("<i>.raw").exists());
    drop(peer);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn page_offers_exactly_what_the_server_accepts() {
    let disks = ["a.vhdx", "b.vhd", "c.raw", "d.raw", "shared.vhdx", "golden.vhdx"];
    let luns = disks.map(|path| format!("{{ path = \"{path}\", size = \"4M\" }},")).concat();
    let luns = luns + r#"{ path = "tools.raw", size = "4M", read_only = true }"#;
    let other = target("iqn.2026-11.org.example:other", &format!("{{ same_as = \"{IQN}/4\" }}"));
    let Some((served, mut browser)) = start_with(&(target(IQN, &luns) + &other)) else { return };
    served.ctl(&format!("lun convert {IQN}/3 {}", served.folder.name("d.qcow2")));
    served.ctl(&format!("lun clone {IQN}/5 --target {IQN} {}", served.folder.name("clone.vhdx")));
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.click(&format!("[data-fold='{IQN}']"));
    browser.click(&format!("{} summary", row(6)));
    browser.wait_for_text(&row(6), "Cannot grow or delete: it is read-only.");
    let offers =
        (0..8).map(|number| browser.each(&format!("{} [data-control]", row(number)), "dataset.control"));
    for (number, offered) in Vec::from_iter(offers).iter().enumerate() {
        let lun = format!("{IQN}/{number}");
        let path = luns_path(&served, number);
        let renamed = path.with_file_name(format!("renamed-{}", path.file_name().unwrap().display()));
        let converted = served.folder.file(&format!("converted-{number}.raw"));
        let clone = served.folder.file(&format!("clone-{number}.vhdx"));
        for (action, request) in [
            ("grow", json!({"lun": lun, "size": 8 << 20})),
            ("clone", json!({"source": lun, "lun": {"path": clone}, "dry_run": true})),
            ("delete", json!({"lun": lun, "dry_run": true})),
            ("rename", json!({"lun": lun, "path": renamed})),
            ("convert", json!({"lun": lun, "path": converted, "leave_snapshots": true})),
        ] {
            let door = Door::Web(served.target.web(), Some(TOKEN));
            let reply = door.ask("POST", &format!("/v1/luns/{action}"), Some(&request.to_string()));
            let is_offered = offered.as_array().unwrap().contains(&action.into());
            assert_eq!(reply.status == 200, is_offered, "{action} {}: {}", path.display(), reply.body);
        }
    }
    served.target.stop();
}

fn luns_path(served: &Served, number: usize) -> std::path::PathBuf {
    luns(served)[number]["path"].as_str().unwrap().into()
}

#[test]
#[ignore = "system tier"]
fn read_only_token_shows_no_controls() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create base");
    for (token, has_controls) in [(TOKEN, true), (READ_TOKEN, false)] {
        open(&mut browser, &served, token, DESKTOP);
        browser.wait_for_text("#luns", "snapshot base");
        assert_eq!(
            browser.value("document.querySelector('[data-control], [data-refusal]') !== null"),
            has_controls
        );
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
#[ignore = "system tier"]
fn another_site_cannot_use_the_controls_of_a_logged_in_browser() {
    let Some((served, mut browser)) = start() else { return };
    let origin = format!("http://{}", served.target.web());
    let send = |browser: &mut Browser, options: &str| {
        let request =
            format!("fetch('{origin}/v1/snapshots', {{ method: 'POST', body: '{{}}', {options} }})");
        browser
            .value(&format!("window.done = false, {request}.catch(() => {{}}).then(() => done = true), 0"));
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
    wait_until("the frame is refused", || {
        browser.value("0");
        browser.complaints.iter().any(|complaint| complaint.contains("frame-ancestors"))
    });

    // The control: the page's own origin may send the same request.
    open(&mut browser, &served, TOKEN, DESKTOP);
    send(&mut browser, &with_token);
    assert_eq!(snapshots(&served), 1);
    served.target.stop();
}
