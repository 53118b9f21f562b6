//! The cost of keeping unflushed writes: the same writes under a claim with and without its replay buffer.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use lunkeep_initiator::{Claim, Options};
use lunkeep_tests::random::Random;
use lunkeep_tests::target::Folder;
use tokio::task::{JoinSet, LocalSet};

use super::{Round, median, own_processor_seconds};

/// Name, request size, queue depth, and the number of writes between the application's flushes.
type Load = (&'static str, usize, u64, u32);

const LOADS: [Load; 5] = [
    ("randwrite-4k-qd1", 4096, 1, u32::MAX),
    ("randwrite-4k-qd32", 4096, 32, u32::MAX),
    ("randwrite-4k-qd1, flush every 8", 4096, 1, 8),
    ("randwrite-4k-qd32, flush every 1024", 4096, 32, 1024),
    ("randwrite-1m-qd8", 1 << 20, 8, u32::MAX),
];

pub(super) fn compare(url: &str, folder: &Folder, rounds: usize, time: u32) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let with = Options::new(url).state_dir(folder.file("claim"));
    let options = [with.clone(), with.replay_buffer(0)];
    println!(
        "\n| load under a claim | IOPS with replay | without | ratio | CPU ratio |\n|---|--:|--:|--:|--:|"
    );
    for load in LOADS {
        let pairs: Vec<[Round; 2]> = (0..rounds)
            .map(|round| {
                let run =
                    |index: usize| LocalSet::new().block_on(&runtime, measure(&options[index], load, time));
                let mut pair = [run(round % 2), run(1 - round % 2)];
                pair.rotate_left(round % 2);
                pair
            })
            .collect();
        let middle = |value: fn(&[Round; 2]) -> f64| median(pairs.iter().map(value));
        println!(
            "| {} | {:.0} | {:.0} | {:.2} | {:.2} |",
            load.0,
            middle(|[with, _]| with.iops),
            middle(|[_, without]| without.iops),
            middle(|[with, without]| with.iops / without.iops),
            middle(|[with, without]| with.cpu_us / without.cpu_us),
        );
    }
}

async fn measure(options: &Options, load: Load, time: u32) -> Round {
    let claim = options.acquire().await.expect("the LUN is free");
    let (done, began, cpu) = (Rc::new(Cell::new(0)), Instant::now(), own_processor_seconds());
    let end = began + Duration::from_secs(time.into());
    let mut workers = JoinSet::new();
    for seed in 0..load.2 {
        workers.spawn_local(write(claim.clone(), load, Random::new(seed), done.clone(), end));
    }
    workers.join_all().await;
    let (seconds, cpu) = (began.elapsed().as_secs_f64(), own_processor_seconds() - cpu);
    // The final flush is not timed. This favours the run without replay, whose writes may still be in the
    // target's cache.
    claim.release().await.expect("the claim is held");
    let done = f64::from(done.get());
    Round { iops: done / seconds, cpu_us: cpu * 1e6 / done }
}

async fn write(claim: Claim, load: Load, mut random: Random, done: Rc<Cell<u32>>, end: Instant) {
    let (_, len, _, flush_interval) = load;
    let blocks = claim.size() / len as u64;
    while Instant::now() < end {
        // Allocate a new buffer for each write, as the NBD server does.
        claim.write(random.below(blocks) * len as u64, vec![1; len]).await.expect("a write");
        done.set(done.get() + 1);
        if done.get().is_multiple_of(flush_interval) {
            claim.flush().await.expect("a flush");
        }
    }
}
