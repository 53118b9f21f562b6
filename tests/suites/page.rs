//! The status page in a real browser: it matches the API, follows a takeover live, and contacts no other
//! server.

use lunkeep_tests::chromium::{self, Browser};
use lunkeep_tests::http::Door;
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::served::Served;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;
use serde_json::Value;

const PROGRAMS: Programs = programs!();
const TOKEN: &str = "a+token/for+tests+only==";
const IQN: &str = "iqn.2026-11.org.example:cluster";
const GOOD: u8 = 0;

fn serve() -> Served {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    let config = format!(
        "state = \"state\"\n[web]\nlisten = \"127.0.0.1:0\"\ntoken_file = \"token\"\n[[portal]]\nlisten = \"127.0.0.1:0\"\n\
         [[target]]\nname = \"{IQN}\"\nalias = \"Two nodes and their quorum\"\nlun = [{{ path = \"quorum.vhdx\", size = \"1G\" }}, \
         {{ path = \"data.vhdx\", size = \"200G\" }}, {{ path = \"tools.raw\", size = \"4M\", read_only = true }}]\n"
    );
    Served::configured(PROGRAMS, folder, &config)
}

fn login(served: &Served, node: &str, isid: u16) -> Peer {
    let name = format!("iqn.2026-11.org.example:{node}");
    let peer = Peer::login_with(served.target.portal(), IQN, isid, &[("InitiatorName", &name)]);
    let mut peer = peer.unwrap();
    assert!((0..3).all(|lun| peer.is_ready(lun)));
    peer
}

fn ask(served: &Served, path: &str) -> Value {
    Door::Web(served.target.web(), Some(TOKEN)).ask("GET", path, None).json()
}

fn start_browser(served: &Served) -> Option<Browser> {
    let Some(program) = chromium::program() else {
        skip("the status page in a browser", "there is no chromium");
        return None;
    };
    Some(Browser::start(program, &served.folder.file("profile")))
}

fn page_url(served: &Served) -> String {
    format!("http://{}/#token={TOKEN}", served.target.web())
}

const HOLDER: &str = "document.querySelector('[data-lun$=\"cluster/0\"] [data-holder]').dataset.holder";

/// Checks a screenshot, and saves it in `LUNKEEP_PICTURES` if that is set.
fn check_screenshot(name: &str, picture: &[u8]) {
    assert!(picture.starts_with(b"\x89PNG") && picture.len() > 10_000, "{name}: {} bytes", picture.len());
    if let Some(folder) = std::env::var_os("LUNKEEP_PICTURES") {
        std::fs::write(std::path::Path::new(&folder).join(name), picture).unwrap();
    }
}

#[test]
fn page_shows_snapshots_and_clones() {
    let served = serve();
    let Some(mut browser) = start_browser(&served) else { return served.target.stop() };
    for name in ["base", "later"] {
        PROGRAMS.ctl(&served.target, &["snapshot", "create", name]);
    }
    PROGRAMS
        .ctl(&served.target, &["lun", "clone", "0", "--snapshot", "base", &served.folder.name("clone.vhdx")]);
    browser.open(&page_url(&served), (1280, 900), "light");
    browser.wait("document.querySelector('[data-golden$=\"quorum.base.vhdx\"]') !== null");
    let tree =
        browser.value("[...document.querySelectorAll('[data-snapshot]')].map(row => row.dataset.snapshot)");
    assert_eq!(tree, serde_json::json!(["0/base", "1/later"]));
    assert_eq!(browser.value("document.querySelectorAll('[data-usage]').length"), 4);
    served.target.stop();
}

#[test]
fn status_page_updates_when_reservation_holder_changes() {
    let served = serve();
    let Some(mut browser) = start_browser(&served) else { return served.target.stop() };
    let (mut a, mut b) = (login(&served, "node-a", 1), login(&served, "node-b", 2));
    for lun in 0..2 {
        assert_eq!(a.reserve_out(lun, 0, 0, 0xa, 0), GOOD);
        assert_eq!(b.reserve_out(lun, 0, 0, 0xb, 0), GOOD);
    }
    assert_eq!(a.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    assert_eq!(b.reserve_out(1, 1, 0xb, 0, 0), GOOD);
    browser.open(&page_url(&served), (1280, 900), "light");
    browser.wait("document.body.dataset.rounds >= 1");
    let status = ask(&served, "/v1/status");
    let before = status["targets"][0]["luns"][0]["holder"].as_str().unwrap().to_owned();
    assert!(before.starts_with("iqn.2026-11.org.example:node-a"), "{before}");
    assert_eq!(browser.value(HOLDER), before.as_str());
    for (n, lun) in status["targets"][0]["luns"].as_array().unwrap().iter().enumerate() {
        let row = format!("document.querySelector('[data-lun=\"{IQN}/{n}\"]')");
        let shown = browser.value(&format!("{row}.querySelector('[data-holder]').dataset.holder"));
        assert_eq!(shown, lun["holder"].as_str().unwrap_or_default());
        let name = lun["path"].as_str().unwrap().rsplit('/').next().unwrap();
        let text = browser.value(&format!("{row}.innerText"));
        assert!(text.as_str().unwrap().contains(name), "{text}");
    }
    let registered =
        "document.querySelector('[data-lun$=\"cluster/0\"] [data-registrations]').dataset.registrations";
    assert_eq!(
        browser.value(registered),
        ask(&served, "/v1/reservations")["luns"][0]["registrations"].as_array().unwrap().len().to_string()
    );
    let sessions = ask(&served, "/v1/sessions")["sessions"].as_array().unwrap().len();
    assert_eq!(browser.value("document.querySelectorAll('[data-session]').length"), sessions);
    assert_eq!(browser.value("document.getElementById('about').textContent.includes('process ' )"), true);
    // The other node takes over, and the open page updates itself.
    for lba in 0..64 {
        assert_eq!(a.write_blocks(0, lba * 8, &[7; 4096], 512).status, GOOD);
        assert_eq!(a.read_blocks(0, lba * 8, 8, 512).status, GOOD);
    }
    assert_eq!(b.reserve_out(0, 5, 0xb, 0xa, 0), GOOD);
    browser.wait(&format!("{HOLDER}.startsWith('iqn.2026-11.org.example:node-b')"));
    assert_eq!(browser.value(HOLDER), ask(&served, "/v1/status")["targets"][0]["luns"][0]["holder"]);
    browser.wait("document.querySelectorAll('[data-lane$=\"LUN 0\"] [data-holder]').length == 2");
    let lane = browser.value("[...document.querySelectorAll('[data-lane$=\"LUN 0\"] [data-holder]')].map(part => part.dataset.holder)");
    let after = ask(&served, "/v1/status")["targets"][0]["luns"][0]["holder"].clone();
    assert_eq!(lane, serde_json::json!([before, after]));
    let events = ask(&served, "/v1/events")["last"].clone();
    browser.wait(&format!("document.querySelector('#events li').dataset.number == '{events}'"));
    drop(a);
    browser.wait("document.querySelectorAll('[data-session]').length == 1");
    // Generate I/O for two page refreshes, so that the charts have data.
    let rounds = browser.value("Number(document.body.dataset.rounds)").as_u64().unwrap();
    while browser.value("Number(document.body.dataset.rounds)").as_u64().unwrap() < rounds + 2 {
        assert_eq!(b.write_blocks(0, 0, &[7; 65536], 512).status, GOOD);
        assert_eq!(b.read_blocks(0, 0, 64, 512).status, GOOD);
    }
    assert!(browser.value("document.getElementById('write').textContent") != "0 B/s");
    let lun = "{ luns: [{ naa: '3a', counted: { reads: 2 } }] }";
    let reads = browser.value(&format!("counted({{ targets: [{lun}, {lun}] }}).reads"));
    assert_eq!(reads, 2, "a LUN shared by two targets must be counted once");
    let axis = |id: &str| format!("document.getElementById('{id}').innerText");
    assert!(browser.value(&axis("throughput-y")).as_str().unwrap().ends_with("iB/s"));
    assert!(browser.value(&axis("latency-x")).as_str().unwrap().contains("s ago"));
    let image = status["targets"][0]["luns"][1]["path"].as_str().unwrap();
    let aside = format!("{image}.aside");
    std::fs::rename(image, &aside).unwrap();
    std::fs::write(image, "another file").unwrap();
    browser.wait("document.querySelector('[data-lun$=\"cluster/1\"] [data-health=failed]')?.innerText.includes('replaced')");
    assert_eq!(browser.value(&axis("state")), "serving, 1 LUN failed");
    check_screenshot("status-page.png", &browser.picture());
    browser.open("about:blank", (1280, 900), "light");
    browser.open(&page_url(&served), (390, 844), "dark");
    browser.wait("document.body.dataset.rounds >= 1 && document.querySelectorAll('#events li').length > 0");
    let overflow =
        browser.value("document.documentElement.scrollWidth - document.documentElement.clientWidth");
    assert_eq!(overflow, 0, "the page overflows a phone's screen width");
    check_screenshot("status-page-phone.png", &browser.picture());
    assert!(browser.complaints.is_empty(), "{:?}", browser.complaints);
    drop((browser, b));
    std::fs::rename(aside, image).unwrap();
    served.target.stop();
}

#[test]
fn status_page_has_no_external_resources_and_requires_token() {
    let served = serve();
    let page = include_str!("../../target/src/http/status.html");
    for outside in ["src=", "<link rel=\"stylesheet", "@import", "innerHTML", "url(http", "cdn"] {
        assert!(!page.contains(outside), "{outside}");
    }
    let Some(mut browser) = start_browser(&served) else { return served.target.stop() };
    browser.open(&format!("http://{}/", served.target.web()), (800, 600), "light");
    browser.wait("!document.getElementById('door').hidden");
    assert_eq!(browser.value("document.getElementById('luns').children.length"), 0);
    let enter = |browser: &mut Browser, token: &str| {
        browser.value(&format!(
            "document.querySelector('input').value = '{token}'; document.querySelector('form').requestSubmit(); 1"
        ));
    };
    enter(&mut browser, "wrong-token-0123456789");
    browser.wait("document.getElementById('refused').textContent.includes('Invalid token')");
    enter(&mut browser, TOKEN);
    browser.wait("document.querySelectorAll('[data-lun]').length == 3");
    assert_eq!(browser.value("document.getElementById('door').hidden"), true);
    drop(browser);
    served.target.stop();
}

#[test]
fn page_reconnects_after_restart() {
    let folder = Folder::new();
    folder.write("token", TOKEN);
    let Some(program) = chromium::program() else {
        return skip("the status page in a browser", "there is no chromium");
    };
    let config = |port: u16| {
        let text = format!(
            "state = \"state\"\n[web]\nlisten = \"127.0.0.1:{port}\"\ntoken_file = \"token\"\n[[portal]]\nlisten = \"127.0.0.1:0\"\n\
             [[target]]\nname = \"{IQN}\"\nlun = [{{ path = \"a.raw\", size = \"1M\" }}]\n"
        );
        folder.write("lab.toml", text)
    };
    let first = Target::configured(PROGRAMS, &config(0), &[]);
    let web = first.document()["web"].as_str().unwrap().to_owned();
    let address: std::net::SocketAddr =
        web.trim_start_matches("http://").trim_end_matches('/').parse().unwrap();
    let mut browser = Browser::start(program, &folder.file("profile"));
    browser.open(&format!("{web}#token={TOKEN}"), (800, 600), "light");
    browser.wait("document.getElementById('state').textContent == 'serving'");
    let process = |target: &Target| target.document()["pid"].to_string();
    let shows = |browser: &mut Browser, id: &str| {
        browser.wait(&format!("document.getElementById('about').textContent.includes('process {id} ')"))
    };
    shows(&mut browser, &process(&first));
    first.stop();
    browser.wait("document.getElementById('state').textContent == 'server not responding'");
    let second = Target::configured(PROGRAMS, &config(address.port()), &[]);
    browser.wait("document.getElementById('state').textContent == 'serving'");
    shows(&mut browser, &process(&second));
    drop(browser);
    second.stop();
}
