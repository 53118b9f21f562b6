//! Writes this gateway's heartbeats, and stops serving when Ceph stops responding.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

use super::error::GatewayError;
use super::host::{Activity, Host, PERIOD};
use super::rados::{Heartbeat, Member as _};

/// Number of heartbeat periods after which a gateway that cannot write its heartbeat asks the monitors
/// whether it is blocklisted.
const HEARTBEAT_STALL_SUSPECT: u32 = 2;
/// Number of heartbeat periods for which evictions are suspended after an OSD stall. One RADOS client can
/// take several seconds longer than another to learn that an OSD has been replaced.
const GRACE: u32 = 20;
/// Number of heartbeat periods after which a gateway that reaches neither its OSD nor the monitors fails its
/// requests. The other gateways have evicted it by then.
const HEARTBEAT_STALL_MAX: u32 = 8;
/// Number of heartbeat periods after which a gateway with a stuck coordinator fails its requests, for example
/// when draining or opening the image hangs.
const COORDINATOR_STALL_MAX: u32 = 60;
/// Number of heartbeat periods for which a standby gateway keeps listing in its heartbeats an initiator that
/// has logged out. This is needed because an initiator that finds only standby ports tries each gateway in
/// turn. The value is less than `MOVE_DELAY`, so that a single brief login does not move the LUN.
const INITIATOR_LINGER: u64 = 3;

/// Sends heartbeats until the gateway has left the group. Runs independently of the coordinator, so that a
/// slow takeover does not look like a gateway failure.
pub(crate) async fn send_heartbeats(host: &impl Host) {
    let (local, mut count, mut next) = (host.local(), 0, host.now());
    let mut last_seen = BTreeMap::new();
    while !local.left.load(SeqCst) {
        if host.now() >= next {
            (count, next) = (count + 1, host.now() + PERIOD);
        }
        // Read `applied` and `aborts` before checking that this gateway is still a member. A gateway that
        // loses its membership stops waiting for I/O in flight, so values read later could wrongly report
        // that I/O as drained.
        let (applied, aborts) = (local.following().applied, local.aborts.load(SeqCst));
        if let Some(link) = host.current() {
            let ready = host.has_unit() && !local.retiring.load(SeqCst) && local.fit.load(SeqCst);
            if host.is_active() {
                last_seen.clear();
            }
            last_seen.extend(host.initiators().into_iter().map(|name| (name, count)));
            last_seen.retain(|_, seen| count < *seen + INITIATOR_LINGER);
            let initiators = last_seen.keys().copied().collect();
            let shown = Some(local.shown.load(SeqCst));
            let heartbeat =
                Heartbeat { instance: link.id(), count, applied, aborts, shown, ready, initiators };
            // Ignore errors: the coordinator's requests fail for the same reason, and it reports them.
            drop(link.write_heartbeat(&heartbeat).await);
        }
        local.heartbeat_stall.store(0, SeqCst);
        host.wait(Activity::Heartbeat, next.saturating_sub(host.now())).await;
    }
}

/// Checks for a stalled heartbeat or coordinator. Call it once per [`PERIOD`]. If it returns a link, run
/// [`ask_monitors`] for that link in the background.
///
/// If the LUN has no other gateway, a stall does not end the membership, since initiators have no path to
/// fail over to.
pub(crate) fn watchdog_tick<H: Host>(host: &H) -> Option<H::Link> {
    let local = host.local();
    _ = local.grace.try_update(SeqCst, SeqCst, |left| left.checked_sub(1));
    let stall = local.heartbeat_stall.fetch_add(1, SeqCst);
    let is_stuck = local.coordinator_stall.fetch_add(1, SeqCst) >= COORDINATOR_STALL_MAX;
    let (link, has_peers) = (host.current()?, host.group_size() > 1);
    if stall >= HEARTBEAT_STALL_MAX || is_stuck {
        host.set_trouble(Some(&GatewayError::Timeout));
        if has_peers {
            host.lose(&link);
        }
    }
    (stall == HEARTBEAT_STALL_SUSPECT && has_peers).then_some(link)
}

/// Asks the Ceph monitors whether this gateway is blocklisted, to find out why its heartbeat has stalled. If
/// only this gateway cannot reach the OSDs, the other gateways blocklist it. Otherwise the OSDs are slow, and
/// requests keep waiting: Ceph takes 20 s to replace a dead OSD, and no other gateway could serve the LUN
/// meanwhile.
pub(crate) async fn ask_monitors<H: Host>(host: &H, link: &H::Link) {
    let local = host.local();
    match link.is_blocklisted().await {
        Ok(false) => {
            // This gateway is not blocklisted, so the OSDs are slow: suspend evictions for a while. Report a
            // timeout only if evictions were still suspended from an earlier stall.
            if local.grace.swap(GRACE, SeqCst) > 0 {
                host.set_trouble(Some(&GatewayError::Timeout));
            }
            local.heartbeat_stall.store(0, SeqCst);
            local.coordinator_stall.store(0, SeqCst);
        }
        Ok(true) => {
            host.set_trouble(Some(&GatewayError::NotMember));
            host.lose(link);
        }
        // The monitors do not respond either, so this gateway counts as isolated.
        Err(_) => {}
    }
}
