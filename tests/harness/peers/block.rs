//! The LUN as a block device.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::login::{DigestPolicy, Offer};
use lunkeep_initiator::block::multipath::{Multipath, MultipathSettings, PathConfig};
use lunkeep_initiator::block::{BlockDevice, Cause, Event, Io, Lun};
use lunkeep_initiator::iscsi::engine::Initiator;
use lunkeep_initiator::iscsi::session::Timing;

use super::{Peer, Refused, SIZE, Verdict};
use crate::foreign;
use crate::load::{Load, event, verify};
use crate::random::{Random, seed};
use crate::report::{long_tier, test_name};
use crate::valve_relay::{Valve, ValveRelay};

fn write(offset: u64, data: Bytes) -> Io {
    Io::Write { offset, data, force_unit_access: false }
}

fn random(len: usize, random: &mut Random) -> Bytes {
    let mut data = vec![0; len];
    random.fill(&mut data);
    data.into()
}

async fn read(lun: &Lun, offset: u64, len: usize) -> Bytes {
    lun.submit(Io::Read { offset, len: len as u64 }).await.expect("a read")
}

pub(super) async fn discovery(peer: &Peer) -> Verdict {
    let initiator = Initiator::new(peer.config(0, peer.portal).engine);
    let portal = peer.portal.to_string().parse().expect("a portal");
    let found = initiator.discover(&portal).await.expect("SendTargets");
    assert!(found.iter().any(|target| target.name == peer.target), "{found:?}");
    Ok(())
}

pub(super) async fn digests(peer: &Peer) -> Verdict {
    let mut config = peer.config(0, peer.portal);
    let required = DigestPolicy::Require;
    let offer = Offer { header_digest: required, data_digest: required, ..Offer::initiator() };
    config.engine.offer = offer.validate().expect("a valid offer");
    let lun = match Lun::open(config).await {
        Ok(lun) => lun,
        Err(error) => return Err(Refused(error.to_string())),
    };
    let data = random(1 << 20, &mut Random::new(seed(&test_name())));
    lun.submit(write(0, data.clone())).await.expect("a write");
    assert!(read(&lun, 0, data.len()).await == data);
    lun.close().await;
    Ok(())
}

pub(super) async fn lengths(peer: &Peer) -> Verdict {
    let lun = peer.open().await;
    let block_len = lun.geometry().block_len as usize;
    let mut numbers = Random::new(seed(&test_name()));
    for blocks in [1, 7, 128, 513, 2048, 2049, 10_000] {
        let data = random((blocks * block_len).min(8 << 20), &mut numbers);
        let offset = numbers.below(100) * block_len as u64;
        lun.submit(write(offset, data.clone())).await.expect("a write");
        assert!(read(&lun, offset, data.len()).await == data, "{blocks} blocks");
    }
    lun.close().await;
    Ok(())
}

pub(super) async fn durable(peer: &Peer) -> Verdict {
    let lun = peer.open().await;
    let data = Bytes::from(vec![0x5a; 8192]);
    lun.submit(Io::Write { offset: 4096, data: data.clone(), force_unit_access: true }).await.expect("FUA");
    lun.submit(Io::Flush).await.expect("SYNCHRONIZE CACHE");
    assert_eq!(read(&lun, 4096, data.len()).await, data);
    lun.close().await;
    Ok(())
}

/// Writes 1 MiB and submits `io`, which must not change the first and last 4 KiB. Returns the data in
/// between.
async fn emptied(lun: &Lun, io: Io) -> Bytes {
    lun.submit(write(0, vec![0xee; 1 << 20].into())).await.expect("a write");
    lun.submit(io).await.expect("the request failed");
    let data = read(lun, 0, 1 << 20).await;
    let (first, rest) = data.split_at(4096);
    let (middle, last) = rest.split_at(rest.len() - 4096);
    assert!(first.iter().chain(last).all(|byte| *byte == 0xee), "data outside the range changed");
    Bytes::copy_from_slice(middle)
}

pub(super) async fn zeroes(peer: &Peer) -> Verdict {
    let lun = peer.open().await;
    let (offset, len) = (4096, (1 << 20) - 8192);
    let io = Io::WriteZeroes { offset, len, may_unmap: false, force_unit_access: false };
    assert!(emptied(&lun, io).await.iter().all(|byte| *byte == 0));
    lun.close().await;
    Ok(())
}

pub(super) async fn unmap(peer: &Peer) -> Verdict {
    let lun = peer.open().await;
    let geometry = lun.geometry();
    if !geometry.unmap {
        return Err(Refused("the LUN says that it has none".into()));
    }
    let ranges = std::iter::once(4096..(1 << 20) - 4096).collect();
    let left = emptied(&lun, Io::Unmap { ranges }).await;
    assert!(!geometry.unmapped_reads_zero || left.iter().all(|byte| *byte == 0), "LBPRZ is not true");
    lun.close().await;
    Ok(())
}

pub(super) async fn compare(peer: &Peer) -> Verdict {
    let lun = peer.open().await;
    let len = lun.geometry().block_len as usize;
    let [old, new] = [1, 2].map(|value| Bytes::from(vec![value; len]));
    lun.submit(write(0, old.clone())).await.expect("a write");
    let swap = || Io::CompareAndWrite { offset: 0, expected: old.clone(), data: new.clone() };
    match lun.submit(swap()).await {
        Ok(_) => {}
        Err(error) if matches!(error.cause, Cause::NotSupported) => return Err(Refused(error.to_string())),
        Err(error) => panic!("{error}"),
    }
    let error = lun.submit(swap()).await.expect_err("it holds something else now");
    assert!(matches!(error.cause, Cause::Miscompare { .. }), "{error}");
    assert_eq!(read(&lun, 0, len).await, new);
    lun.close().await;
    Ok(())
}

/// Cancels a write by dropping its future while the network is stalled. That write must not overwrite a newer
/// write.
pub(super) async fn dropped(peer: &Peer) -> Verdict {
    let relay = ValveRelay::to(peer.portal);
    let lun = Lun::open(peer.config(0, relay.portal())).await.expect("the LUN can be opened");
    for round in 1..=3 {
        relay.set(Valve::Silent);
        let old = lun.submit(write(0, vec![0xee; 4096].into()));
        tokio::time::sleep(Duration::from_millis(20)).await;
        drop(old);
        let new = lun.submit(write(0, vec![round; 4096].into()));
        relay.set(Valve::Open);
        new.await.expect("the newer write gets through");
        assert_eq!(read(&lun, 0, 4096).await, vec![round; 4096]);
    }
    lun.close().await;
    Ok(())
}

pub(super) async fn cuts(peer: &Peer) -> Verdict {
    let relay = ValveRelay::to(peer.portal);
    let mut config = peer.config(0, relay.portal());
    config.engine.timing = Timing::tight();
    let lun = Lun::open(config).await.expect("the LUN can be opened");
    let device: Arc<dyn BlockDevice> = Arc::new(lun.clone());
    let mut events = lun.events();
    // Ignore `CacheLost` errors from flushes, because tgt reports a possible restart to every new session.
    let load = Load::start(&device, SIZE, seed(&test_name()), true);
    for round in 0..if long_tier() { 20 } else { 2 } {
        load.progress(40).await;
        relay.set(if round % 2 == 0 { Valve::Closed } else { Valve::Silent });
        event(&mut events, |event| matches!(event, Event::PathLost { .. })).await;
        relay.set(Valve::Open);
        event(&mut events, |event| matches!(event, Event::PathUp { .. })).await;
    }
    load.progress(40).await;
    verify(&*device, &load.end().await).await;
    lun.close().await;
    Ok(())
}

pub(super) async fn paths(peer: &Peer) -> Verdict {
    let relays = [0, 1].map(|_| ValveRelay::to(peer.portal));
    let configs = (0..).zip(&relays).map(|(slot, relay)| {
        let mut config = peer.config(slot, relay.portal());
        config.engine.timing = Timing::tight();
        let portal = config.portals.remove(0);
        PathConfig {
            engine: config.engine,
            slot: config.slot,
            portal,
            target: config.target,
            lun: config.lun,
        }
    });
    let several = Multipath::open(configs.collect(), MultipathSettings::default()).await.expect("two paths");
    assert!(several.paths().iter().all(|path| path.up), "{:?}", several.paths());
    let device: Arc<dyn BlockDevice> = Arc::new(several.clone());
    let load = Load::start(&device, SIZE, seed(&test_name()), true);
    load.progress(40).await;
    // Fail the first path permanently. I/O must continue on the second path.
    relays[0].set(Valve::Closed);
    load.progress(80).await;
    verify(&*device, &load.end().await).await;
    several.close().await;
    Ok(())
}

pub(super) async fn attach(peer: &Peer) -> Verdict {
    if !foreign::available_for("attach", &["qemu-io"]) {
        return Ok(());
    }
    let qemu_io = foreign::find("qemu-io").expect("qemu-io not found");
    let commands = "-c 'write -P 0x5a 1M 3M' -c flush -c 'read -P 0x5a 1M 3M'";
    let script = format!("{} -f raw {commands} \"$NBD_URI\"", qemu_io.display());
    let state = peer.folder.name("state");
    let run = ["attach", &peer.url, "--state", &state, "--", "sh", "-ec", &script];
    let said = peer.programs.initiator(run).expect_success();
    assert!(said.contains("read 3145728") && !said.contains("Pattern verification failed"), "{said}");
    Ok(())
}
