//! The status page in a real browser.
//!
//! With `LUNKEEP_PICTURES` set to a directory, the tests save their screenshots there.

mod additions;
pub(crate) mod browser;
mod cluster;
mod confirmations;
mod controls;
mod conversions;
mod failover;
mod finding;
mod firefox;
mod history;
mod large;
mod outages;
mod overview;
mod proxy;
mod random;
mod reach;
mod refusals;
mod reservations;
mod tokens;

use std::cell::Cell;

use lunkeep_tests::http::Door;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::wait_until;
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::served::Served;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::Peer;
use serde_json::{Value, json};

use self::browser::{Browser, Engine};

const PROGRAMS: Programs = programs!();
const TOKEN: &str = "a+token/for+tests+only==";
const READ_TOKEN: &str = "a-token-that-only-reads";
const IQN: &str = "iqn.2026-11.org.example:cluster";
const GOOD: u8 = 0;
const DESKTOP: (u32, u32) = (1280, 900);
const PHONE: (u32, u32) = (390, 844);

const LUNS: &str = r#"
  { path = "quorum.vhdx", size = "1G" },
  { path = "data.vhdx", size = "2G" },
  { path = "tools.raw", size = "4M", read_only = true },"#;

thread_local! {
    static ENGINE: Cell<Engine> = const { Cell::new(Engine::Chromium) };
}

/// Starts a server with three LUNs and a browser, or skips the test.
fn start() -> Option<(Served, Browser)> {
    start_with(&target(IQN, LUNS))
}

fn target(name: &str, luns: &str) -> String {
    format!("[[target]]\nname = \"{name}\"\nlun = [{luns}\n]\n")
}

fn start_with(targets: &str) -> Option<(Served, Browser)> {
    let folder = Folder::new();
    let Some(browser) = Browser::start(ENGINE.get(), &folder.file("profile")) else {
        skip("the status page in a browser", &format!("there is no {:?}", ENGINE.get()));
        return None;
    };
    folder.write("token", TOKEN);
    folder.write("read-token", READ_TOKEN);
    let web = own_address();
    let portal = own_address();
    let config = format!(
        r#"state = "state"
faults = true
web = {{ listen = "{web}", token_file = "token", read_token_file = "read-token" }}
portal = [{{ listen = "{portal}" }}]
{targets}"#
    );
    Some((Served::configured(PROGRAMS, folder, &config), browser))
}

/// Ends the server with `end`, and starts it again on the same ports.
fn restart(served: Served, end: impl FnOnce(Target)) -> Served {
    let Served { folder, target, .. } = served;
    let config = std::fs::read_to_string(folder.file("lab.toml")).unwrap();
    end(target);
    Served::configured(PROGRAMS, folder, &config)
}

/// Opens the page, and waits until it shows the LUNs, their space and their snapshots.
fn open(browser: &mut Browser, served: &Served, token: &str, size: (u32, u32)) {
    browser.open("about:blank", size, "light");
    browser.wait("location.href == 'about:blank'");
    let scheme = if size == PHONE { "dark" } else { "light" };
    browser.open(&format!("http://{}/#token={token}", served.target.web()), size, scheme);
    browser.wait("document.body.dataset.rounds >= 1 && known.snapshots");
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

/// What `ctl` prints for a command of one word.
fn ctl_text(served: &Served, command: &str) -> String {
    PROGRAMS.target(["ctl", "--socket", served.target.socket(), command]).expect_success()
}

/// Registers `key` on a LUN, so that it survives a restart, and reserves the LUN.
fn reserve(peer: &mut Peer, lun: u8, key: u64) {
    assert_eq!(peer.reserve_out(lun, 0, 0, key, 1), GOOD);
    assert_eq!(peer.reserve_out(lun, 1, key, 0, 0), GOOD);
}

/// The label of each period in a LUN's lane.
fn lane(browser: &mut Browser, number: u16) -> Vec<String> {
    serde_json::from_value(browser.each(&format!("[data-lane='{IQN}/{number}'] span"), "textContent"))
        .unwrap()
}

/// The selector of a LUN's row.
fn row(number: u16) -> String {
    format!("[data-lun='{IQN}/{number}']")
}

/// Opens a LUN's row, and the dialog of one of its controls.
fn choose(browser: &mut Browser, number: u16, control: &str) {
    browser.wait(&format!("document.querySelector({}).open = true", json!(row(number))));
    browser.click(&format!("{} [data-control={control}]", row(number)));
}

/// Waits until the element that matches `selector` has the focus, and is within the window.
#[track_caller]
fn wait_for_focus(browser: &mut Browser, selector: &str) {
    let place = "document.activeElement.getBoundingClientRect()";
    let is_focused = format!("document.activeElement.matches({})", json!(selector));
    browser.wait(&format!("{is_focused} && {place}.bottom > 0 && {place}.top < innerHeight"));
}

/// Checks that the page fits the window's width, and saves a screenshot if that is asked for.
fn check_layout(browser: &mut Browser, name: &str, (width, _): (u32, u32)) {
    assert!(
        browser.value("document.documentElement.scrollWidth").as_u64() <= Some(width.into()),
        "{name} overflows"
    );
    let name = if ENGINE.get() == Engine::Firefox { format!("{name}-firefox") } else { name.into() };
    if let Some(folder) = std::env::var_os("LUNKEEP_PICTURES") {
        std::fs::write(std::path::Path::new(&folder).join(format!("{name}.png")), browser.picture()).unwrap();
    }
}
