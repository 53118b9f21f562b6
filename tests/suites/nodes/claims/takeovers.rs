//! The LUN's owner is killed or suspended while it writes, and two standbys compete to take over. The owner
//! of each claim epoch writes to a separate part of the image.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lunkeep_initiator::block::Io;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::report::{long_tier, table};
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::standby_rig::{Rig, connect, events, exit_code};

/// Number of blocks that each epoch's owner writes to, with at most one write in flight per block.
const BLOCKS: usize = 8;

struct Owner {
    process: Daemon,
    epoch: usize,
    /// Each task returns the last sequence number acknowledged for its block.
    writers: Vec<JoinHandle<u64>>,
    acknowledged: Arc<AtomicU64>,
}

impl Owner {
    /// Starts tasks that write increasing numbers through the owner's NBD socket until a write fails. The
    /// claim's epoch selects the blocks.
    fn new(process: Daemon, claimed: &Value, runtime: &Runtime) -> Self {
        let epoch = usize::try_from(claimed["epoch"].as_u64().unwrap()).unwrap();
        let acknowledged = Arc::new(AtomicU64::new(0));
        let device = runtime.block_on(connect(claimed));
        let writer = |block| {
            let (device, acknowledged) = (device.clone()?, acknowledged.clone());
            Some(runtime.spawn(async move {
                let (offset, mut last) = (((epoch * BLOCKS + block) * 512) as u64, 0_u64);
                loop {
                    let data = (last + 1).to_be_bytes().repeat(64).into();
                    if device.submit(Io::Write { offset, data, force_unit_access: false }).await.is_err() {
                        return last;
                    }
                    last += 1;
                    acknowledged.fetch_add(1, Ordering::Relaxed);
                    // Sleep between writes, so that some are sent while the owner is suspended and are
                    // waiting in its NBD socket when it resumes.
                    tokio::time::sleep(Duration::from_millis(2 * block as u64)).await;
                }
            }))
        };
        Self { process, epoch, writers: (0..BLOCKS).filter_map(writer).collect(), acknowledged }
    }

    /// Resumes this former owner and waits for it to exit. Checks that `image`, read after the takeover, has
    /// all its acknowledged writes, and that none of its writes landed later.
    fn check(mut self, image: &[u8], rig: &Rig, runtime: &Runtime) {
        self.process.signal(Signal::CONT);
        assert!(matches!(exit_code(&mut self.process), None | Some(10)), "{}", self.process);
        let own = self.epoch * BLOCKS * 512..(self.epoch + 1) * BLOCKS * 512;
        for (writer, block) in self.writers.into_iter().zip(image[own.clone()].chunks(512)) {
            let last = runtime.block_on(writer).unwrap();
            let stored = u64::from_be_bytes(block[..8].try_into().unwrap());
            assert!(
                stored >= last,
                "epoch {}: write {last} was acknowledged, the image has {stored}",
                self.epoch
            );
        }
        assert!(rig.image()[own.clone()] == image[own], "epoch {} wrote after the takeover", self.epoch);
    }
}

fn until<T>(nodes: &[Daemon], mut find: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < end, "{}", nodes.iter().map(Daemon::to_string).collect::<String>());
        std::thread::sleep(Duration::from_millis(3));
    }
}

/// The index of the standby that claimed the LUN first, and its `claimed` event.
fn winner(standbys: &[Daemon]) -> Option<(usize, Value)> {
    let claimed =
        standbys.iter().enumerate().filter_map(|(at, node)| Some((at, events(node, "claimed").pop()?)));
    claimed.min_by_key(|(_, event)| event["epoch"].as_u64())
}

fn take_over(rounds: usize, timeout: &str) {
    let (rig, runtime) = (Rig::new(), Runtime::new().unwrap());
    let mut nodes = (1..).map(|node| rig.start(node, &["--standby", "--standby-timeout", timeout]));
    let mut standbys: Vec<Daemon> = nodes.by_ref().take(3).collect();
    let (mut owner, mut failure) = (None::<Owner>, None::<(usize, Instant)>);
    let (mut times, mut unprovoked) = ([Vec::new(), Vec::new()], 0);
    while times[0].len() + times[1].len() < rounds {
        let (at, claimed) = until(&standbys, || winner(&standbys));
        let took = failure.take().map(|(kind, since)| times[kind].push(since.elapsed()));
        let image = rig.image();
        let next = Owner::new(standbys.remove(at), &claimed, &runtime);
        if let Some(replaced) = owner.take() {
            assert!(next.epoch > replaced.epoch);
            // Tolerate some takeovers without an injected fault, because a healthy owner can be starved of
            // CPU on a loaded machine. Check their safety like that of any other takeover.
            unprovoked += usize::from(took.is_none());
            assert!(unprovoked <= rounds + 5, "too many takeovers from healthy owners");
            replaced.check(&image, &rig, &runtime);
            standbys.extend(nodes.next());
        }
        let watches =
            |node| events(node, "waiting").iter().any(|event| event["holder"]["epoch"] == next.epoch);
        let ready = || standbys.iter().all(watches) && next.acknowledged.load(Ordering::Relaxed) >= 20;
        until(&standbys, || (ready() || winner(&standbys).is_some()).then_some(()));
        // Let the standbys see a few heartbeats, as they would in real use.
        std::thread::sleep(Duration::from_millis(400 + 7 * (next.epoch as u64 % 15)));
        if winner(&standbys).is_none() {
            let kind = (times[0].len() + times[1].len()) % 2;
            next.process.signal([Signal::KILL, Signal::STOP][kind]);
            failure = Some((kind, Instant::now()));
        }
        owner = Some(next);
    }
    let [killed, stopped] = times.map(|mut times| {
        times.sort_unstable();
        let at = |percent: usize| times[(times.len() - 1) * percent / 100].as_millis();
        format!("median {} ms, p95 {} ms, longest {} ms", at(50), at(95), at(100))
    });
    table(
        &format!("standby-takeovers-{timeout}"),
        &format!(
            "{rounds} standby takeovers with a timeout of {timeout} s, no lost or stale write. SIGKILL: {killed}. SIGSTOP: {stopped}. \
             Healthy owners replaced: {unprovoked}"
        ),
    );
}

#[test]
fn takeovers_are_safe_with_fast_timers() {
    take_over(if long_tier() { 200 } else { 6 }, "0.3");
}

#[test]
fn takeovers_are_safe_with_default_timers() {
    take_over(if long_tier() { 20 } else { 2 }, "2");
}
