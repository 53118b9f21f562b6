//! Writes this gateway's heartbeats, and stops serving when Ceph stops responding.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::error::GatewayError;
use super::link::{Heartbeat, Link};
use super::shared::{PERIOD, Shared};
use super::sync::lock;
use crate::device::AccessState;

/// Periods after which a gateway that cannot write its heartbeat asks the monitors whether it is fenced.
const HEARTBEAT_STALL_SUSPECT: u32 = 2;
/// Periods for which the others may stay silent after the OSDs were slow. A client can take several seconds
/// longer than another to learn that an OSD has been replaced.
const GRACE: u32 = 20;
/// Periods after which a gateway that reaches neither its OSD nor the monitors fails its requests. The others
/// have evicted it by then.
const HEARTBEAT_STALL_MAX: u32 = 8;
/// The same for a coordinator that is stuck, for example on an image that does not drain or open.
const COORDINATOR_STALL_MAX: u32 = 60;
/// Periods for which an initiator still counts on a standby after its logout. One that finds only standby
/// ports logs in to each in turn. Shorter than the delay of a move, so that a single visit moves no LUN.
const INITIATOR_LINGER: u64 = 3;

/// Runs until the gateway has left. It has a thread of its own, so that a slow takeover does not look like a
/// failure.
pub(super) fn run(shared: &Shared) {
    let (mut count, mut next) = (0, Instant::now());
    let mut last_seen = BTreeMap::new();
    while !shared.left.load(Ordering::SeqCst) {
        if Instant::now() >= next {
            (count, next) = (count + 1, Instant::now() + PERIOD);
        }
        // Read before the link is checked: a drain that ended because requests were abandoned must not be
        // acknowledged.
        let applied = lock(&shared.following).applied;
        let aborts = shared.resets.drained.load(Ordering::SeqCst);
        if let Ok(link) = shared.link() {
            let unit = shared.unit();
            let ready = unit.is_some()
                && !shared.retiring.load(Ordering::SeqCst)
                && !shared.unfit.load(Ordering::SeqCst);
            let names = unit.iter().flat_map(|unit| unit.initiators());
            if shared.gate.access.get() == AccessState::Active {
                last_seen.clear();
            }
            last_seen.extend(names.map(|name| (crc32c::crc32c(name.as_str().as_bytes()), count)));
            last_seen.retain(|_, seen| count < *seen + INITIATOR_LINGER);
            let initiators = last_seen.keys().copied().collect();
            if let Err(error) = link.write_heartbeat(&Heartbeat {
                instance: link.id,
                count,
                applied,
                aborts,
                ready,
                initiators,
            }) {
                tracing::debug!(image = %shared.config.image, %error, "cannot write a heartbeat");
            }
        }
        shared.heartbeat_stall.store(0, Ordering::SeqCst);
        shared.heartbeat.wait(next.saturating_duration_since(Instant::now()));
    }
}

/// Runs until the gateway has left. A LUN's only gateway waits for Ceph instead, since initiators have no
/// other path.
pub(super) async fn watchdog(shared: &Arc<Shared>) {
    while !shared.left.load(Ordering::SeqCst) {
        tokio::time::sleep(PERIOD).await;
        _ = shared.grace.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
        let stall = shared.heartbeat_stall.fetch_add(1, Ordering::SeqCst);
        if stall == HEARTBEAT_STALL_SUSPECT
            && shared.state().gateways.len() > 1
            && let Ok(link) = shared.link()
        {
            let shared = shared.clone();
            // Without a thread the gateway counts as cut off.
            drop(
                std::thread::Builder::new()
                    .name("gateway-monitor".into())
                    .spawn(move || ask_monitors(&shared, &link)),
            );
        }
        let heartbeat = stall >= HEARTBEAT_STALL_MAX;
        let coordinator = shared.coordinator_stall.fetch_add(1, Ordering::SeqCst) >= COORDINATOR_STALL_MAX;
        if let (true, Ok(link)) = (heartbeat || coordinator, shared.link()) {
            shared.complain(&GatewayError::Timeout);
            if shared.state().gateways.len() > 1 {
                shared.gate.access.lose(&link);
                shared.announce_ports();
            }
        }
    }
}

/// Distinguishes slow OSDs from an isolated gateway. Ceph takes 20 s to replace an OSD that has died, and no
/// other gateway could serve meanwhile, so requests wait. If only this gateway cannot reach the OSDs, the
/// others blocklist it.
fn ask_monitors(shared: &Shared, link: &Link) {
    match link.object.client.is_blocklisted() {
        Ok(false) => {
            // One slow heartbeat is no reason to report the LUN as failed.
            if shared.grace.swap(GRACE, Ordering::SeqCst) > 0 {
                shared.complain(&GatewayError::Timeout);
            }
            shared.heartbeat_stall.store(0, Ordering::SeqCst);
            shared.coordinator_stall.store(0, Ordering::SeqCst);
        }
        Ok(true) => {
            shared.complain(&GatewayError::NotMember);
            shared.gate.access.lose(link);
            shared.announce_ports();
        }
        Err(error) => tracing::debug!(image = %shared.config.image, %error, "cannot ask the monitors"),
    }
}
