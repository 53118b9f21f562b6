//! A read load through the blocking API, with one thread for each request in flight.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use lunkeep_initiator::Options;
use lunkeep_initiator::blocking::Disk;
use lunkeep_tests::random::Random;

use super::{Round, own_processor_seconds};

pub(super) fn read(url: &str, folder: &Path, load: (&str, u32, u32, bool), seconds: u32) -> Round {
    let (_, size, depth, is_random) = load;
    let disk = Disk::open(Options::new(url).state_dir(folder.join("state"))).expect("cannot open the LUN");
    let time = Duration::from_secs(seconds.into());
    let processor_before = own_processor_seconds();
    let requests: u32 = thread::scope(|scope| {
        let mut threads = Vec::new();
        for first in 0..depth {
            let reader = Reader { disk: &disk, size, first, step: depth, is_random };
            threads.push(scope.spawn(move || reader.run(time)));
        }
        threads.into_iter().map(|thread| thread.join().expect("a reader failed")).sum()
    });
    let processor = own_processor_seconds() - processor_before;
    disk.close();
    Round { iops: f64::from(requests) / time.as_secs_f64(), cpu_us: processor * 1e6 / f64::from(requests) }
}

struct Reader<'a> {
    disk: &'a Disk,
    size: u32,
    /// A sequential reader begins at request `first`, and leaves `step` requests to the others.
    first: u32,
    step: u32,
    is_random: bool,
}

impl Reader<'_> {
    /// Reads for `time`, and returns the number of requests.
    fn run(&self, time: Duration) -> u32 {
        let places = self.disk.size() / u64::from(self.size);
        let mut random = Random::new(self.first.into());
        let mut buffer = vec![0; self.size as usize];
        let mut requests = 0;
        let start = Instant::now();
        while start.elapsed() < time {
            let next = u64::from(self.first + requests * self.step);
            let place = if self.is_random { random.below(places) } else { next % places };
            self.disk.read_exact_at(&mut buffer, place * u64::from(self.size)).expect("a read");
            requests += 1;
        }
        requests
    }
}
