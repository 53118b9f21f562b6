//! Hosts that log in and reserve, and what `ctl` says about them.

use lunkeep_tests::served::Served;

use super::*;

pub(super) const REGISTER: u8 = 6;
pub(super) const RESERVE: u8 = 1;
pub(super) const RELEASE: u8 = 2;
pub(super) const CLEAR: u8 = 3;
pub(super) const PREEMPT_AND_ABORT: u8 = 5;

/// The keys of whole-disk claims in cluster 7.
pub(super) const CLAIM_A: u64 = 0x0007_0015_0000_0001;
pub(super) const PARKED_A: u64 = 0x0007_0016_0000_0001;
pub(super) const CLAIM_B: u64 = 0x0007_0025_0000_0002;

pub(super) fn login(served: &Served, host: &str, isid: u16, alias: Option<&str>) -> Peer {
    let name = format!("iqn.2026-11.org.example:{host}");
    let mut keys = vec![("InitiatorName", &*name)];
    keys.extend(alias.map(|alias| ("InitiatorAlias", alias)));
    Peer::login_with(served.target.portal(), &served.target.iqn(), isid, &keys).unwrap()
}

#[track_caller]
pub(super) fn send(peer: &mut Peer, action: u8, key: u64, action_key: u64) {
    assert!(peer.is_ready(0));
    assert_eq!(peer.reserve_out(0, action, key, action_key, 0), 0);
}

pub(super) fn text(served: &Served, line: &str) -> String {
    PROGRAMS
        .target(["ctl", "--socket", served.target.socket()].into_iter().chain(line.split(' ')))
        .expect_success()
}

/// Whether an event can be due to a busy machine, on which a request stalls or a test sends nothing for a while.
fn depends_on_timing(event: &Value) -> bool {
    let text = event["text"].as_str().unwrap();
    ["stalled", "LUN is ok", "stopped responding, and still", "responds again"]
        .iter()
        .any(|part| text.contains(part))
}

/// The sentences that are not routine, without the users who made the changes.
pub(super) fn story(served: &Served) -> Vec<String> {
    let events = served.ctl("events");
    let mut sentences = Vec::new();
    for event in events["events"].as_array().unwrap() {
        if event["routine"] == false && !depends_on_timing(event) {
            let summary = event["summary"].as_str().unwrap();
            let suffix = event["user"].as_str().map(|user| format!(" (by {user})")).unwrap_or_default();
            sentences.push(summary.strip_suffix(&suffix).unwrap().to_owned());
        }
    }
    sentences
}
