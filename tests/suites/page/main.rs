//! The status page in a real browser.
//!
//! With `LUNKEEP_PICTURES` set to a directory, the tests save their screenshots there.

mod controls;
mod failover;
mod outages;
mod overview;

use lunkeep_tests::chromium::{self, Browser};
use lunkeep_tests::http::Door;
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::served::Served;
use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::wire::Peer;
use serde_json::{Value, json};

const PROGRAMS: Programs = programs!();
const TOKEN: &str = "a+token/for+tests+only==";
const READ_TOKEN: &str = "a-token-that-only-reads";
const IQN: &str = "iqn.2026-11.org.example:cluster";
const GOOD: u8 = 0;
const DESKTOP: (u32, u32) = (1280, 900);
const PHONE: (u32, u32) = (390, 844);

fn config(web_port: u16) -> String {
    format!(
        r#"state = "state"
web = {{ listen = "127.0.0.1:{web_port}", token_file = "token", read_token_file = "read-token" }}
portal = [{{ listen = "127.0.0.1:0" }}]
[[target]]
name = "{IQN}"
lun = [
  {{ path = "quorum.vhdx", size = "1G" }},
  {{ path = "data.vhdx", size = "200G" }},
  {{ path = "tools.raw", size = "4M", read_only = true }},
]"#
    )
}

/// Starts a server and a browser, or skips the test.
fn start() -> Option<(Served, Browser)> {
    let Some(program) = chromium::program() else {
        skip("the status page in a browser", "there is no chromium");
        return None;
    };
    let folder = Folder::new();
    folder.write("token", TOKEN);
    folder.write("read-token", READ_TOKEN);
    let browser = Browser::start(program, &folder.file("profile"));
    Some((Served::configured(PROGRAMS, folder, &config(0)), browser))
}

/// Opens the page, and waits until it shows the LUNs and their space.
fn open(browser: &mut Browser, served: &Served, token: &str, size: (u32, u32)) {
    browser.open("about:blank", size, "light");
    browser.wait("location.href == 'about:blank'");
    let scheme = if size == PHONE { "dark" } else { "light" };
    browser.open(&format!("http://{}/#token={token}", served.target.web()), size, scheme);
    browser.wait("document.body.dataset.rounds >= 1 && document.querySelector('[data-usage]')");
}

fn login(served: &Served, node: &str, alias: &str) -> Peer {
    let name = format!("iqn.2026-11.org.example:{node}");
    let keys = [("InitiatorName", &*name), ("InitiatorAlias", alias)];
    let mut peer = Peer::login_with(served.target.portal(), IQN, 1, &keys).unwrap();
    assert!((0..3).all(|lun| peer.is_ready(lun)));
    peer
}

fn ask(served: &Served, path: &str) -> Value {
    Door::Web(served.target.web(), Some(TOKEN)).ask("GET", path, None).json()
}

/// The selector of a LUN's row.
fn row(number: u16) -> String {
    format!("[data-lun='{IQN}/{number}']")
}

/// Checks that the page fits the window's width, and saves a screenshot if that is asked for.
fn check_layout(browser: &mut Browser, name: &str, (width, _): (u32, u32)) {
    assert_eq!(browser.value("document.documentElement.scrollWidth"), width, "{name} overflows");
    if let Some(folder) = std::env::var_os("LUNKEEP_PICTURES") {
        std::fs::write(std::path::Path::new(&folder).join(format!("{name}.png")), browser.picture()).unwrap();
    }
}
