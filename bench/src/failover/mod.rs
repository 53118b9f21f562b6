//! `bench/run failover`: kills, freezes, partitions and moves the owner of a LUN while it writes. It checks
//! the disk after each failover, and measures the outage.

mod cluster;
mod network;
mod overlap;
mod plot;
mod records;
mod summary;
mod timeline;
mod writer;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

use lunkeep_tests::random::{Random, seed};

use cluster::{Cluster, Programs, TIMERS, Timers};
use network::Network;
use summary::{Failover, Summary};
use timeline::Fault;

use crate::programs::beside;

const HELP: &str = "\
Usage: bench/run failover [--failovers N] [--parallel N] [--only FAULT]... [--timers NAME]... [--json FILE] [--plot FILE.svg] [--help]

Starts clusters of three nodes as real processes, each with a program that writes tagged records to a LUN all the time. The LUN's owner is
killed (kill), paused (freeze), disconnected (cut), disconnected from the other nodes only (split) or asked to hand over (move), and another
node takes over. After each failover the image is checked: every acknowledged record must be present, and no former owner may have overwritten
a successor's record. The old program's last output must precede the new one's first, and a floating address must never be on two nodes.
Prints the duration of each step of the outage. A third of the clusters each use the default timers, aggressive timers, and the default
timers with `allow_overlap`, whose overlaps are only counted.

  --failovers N    total number of failovers (45)
  --parallel N     clusters at a time (1); use 1 for accurate times
  --only FAULT     this fault alone: kill, freeze, cut, split or move; may be given several times
  --timers NAME    these clusters alone: default, aggressive or allow_overlap; may be given several times
  --json FILE      write each failover with its steps, in microseconds
  --plot FILE.svg  draw the outages
  --target-program FILE, --initiator-program FILE
                   the programs (those beside this one)

LUNKEEP_SEED repeats the order of faults and their moments. Images are in TMPDIR. Needs root, for network namespaces; `unshare --user
--map-root-user bench/run failover` does where users may have those.
Exit code: 0 done, 1 a failure, 2 a wrong call, 3 it cannot run here.";

struct Arguments {
    failovers: usize,
    parallel: usize,
    faults: Vec<Fault>,
    timers: Vec<&'static Timers>,
    json: Option<PathBuf>,
    plot: Option<PathBuf>,
    programs: Programs,
}

/// Microseconds since the Unix epoch, which are comparable across processes.
fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_micros()).unwrap_or(u64::MAX)
}

pub(crate) fn main(words: Vec<String>) -> ExitCode {
    if let [flag, folder] = &words[..]
        && flag == "--write"
    {
        // Run as the writer process, which the cluster nodes start as their managed resource.
        return match writer::run(folder.as_ref()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(1, &error.to_string()),
        };
    }
    if words.iter().any(|word| word == "--help" || word == "-h") {
        println!("{HELP}");
        return ExitCode::SUCCESS;
    }
    let arguments = match parse(words) {
        Ok(arguments) => arguments,
        Err(problem) => return fail(2, &format!("{problem} (see --help)")),
    };
    if let Some(unavailable_reason) = Network::unavailable_reason() {
        return fail(3, &unavailable_reason);
    }
    let Some(summary) = run(&arguments) else { return fail(1, "ended by a failure") };
    println!("{summary}");
    let files = [(&arguments.json, summary.json()), (&arguments.plot, plot::draw(&summary))];
    for (file, text) in files {
        if let Some(file) = file
            && let Err(error) = std::fs::write(file, text)
        {
            return fail(1, &format!("{}: {error}", file.display()));
        }
    }
    ExitCode::SUCCESS
}

fn fail(code: u8, problem: &str) -> ExitCode {
    eprintln!("bench/run failover: {problem}");
    ExitCode::from(code)
}

fn parse(words: Vec<String>) -> Result<Arguments, String> {
    let programs = Programs { target: beside("lunkeep-target"), initiator: beside("lunkeep-initiator") };
    let mut arguments = Arguments {
        failovers: 45,
        parallel: 1,
        faults: Vec::new(),
        timers: Vec::new(),
        json: None,
        plot: None,
        programs,
    };
    let mut words = words.into_iter();
    while let Some(flag) = words.next() {
        let mut value = || words.next().ok_or(format!("{flag} needs a value"));
        let number = |text: String, most: usize| {
            let number = text.parse().ok().filter(|number| (1..=most).contains(number));
            number.ok_or(format!("{flag} needs a number from 1 to {most}"))
        };
        match flag.as_str() {
            "--failovers" => arguments.failovers = number(value()?, 100_000)?,
            "--parallel" => arguments.parallel = number(value()?, 64)?,
            "--only" => {
                let name = value()?;
                let fault = Fault::ALL.into_iter().find(|fault| fault.name() == name);
                arguments.faults.push(fault.ok_or(format!("there is no fault {name:?}"))?);
            }
            "--timers" => {
                let name = value()?;
                let timers = TIMERS.iter().find(|timers| timers.name == name);
                arguments.timers.push(timers.ok_or(format!("there are no timers {name:?}"))?);
            }
            "--json" => arguments.json = Some(value()?.into()),
            "--plot" => arguments.plot = Some(value()?.into()),
            "--target-program" => arguments.programs.target = value()?,
            "--initiator-program" => arguments.programs.initiator = value()?,
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    if arguments.faults.is_empty() {
        arguments.faults = Fault::ALL.into();
    }
    if arguments.timers.is_empty() {
        arguments.timers = TIMERS.iter().collect();
    }
    Ok(arguments)
}

/// Runs all failovers. Returns `None` after a failure, which has already been printed.
fn run(arguments: &Arguments) -> Option<Summary> {
    let seed = seed("failovers");
    let summary = Mutex::new(Summary::new(arguments.parallel));
    let failed = AtomicBool::new(false);
    // Use at least one cluster per timer set, regardless of `--parallel`.
    let clusters = arguments.parallel.max(arguments.timers.len());
    let works = (0..clusters).map(|cluster| {
        let count = (arguments.failovers + cluster) / clusters;
        (
            arguments.timers[cluster % arguments.timers.len()],
            count,
            Random::new(seed.wrapping_add(cluster as u64)),
        )
    });
    let works = Mutex::new(works);
    thread::scope(|scope| {
        let work = || {
            let _alarm = StopOnFailure(&failed);
            loop {
                let next = works.lock().unwrap_or_else(PoisonError::into_inner).next();
                let Some((timers, count, random)) = next else { return };
                serve(arguments, timers, count, random, &summary, &failed);
            }
        };
        let threads: Vec<_> = (0..arguments.parallel).map(|_| scope.spawn(work)).collect();
        // Ignore join errors, because a thread's panic message has already been printed.
        threads.into_iter().for_each(|thread| drop(thread.join()));
    });
    let summary = summary.into_inner().unwrap_or_else(PoisonError::into_inner);
    (!failed.into_inner()).then_some(summary)
}

/// Runs `count` failovers on one cluster.
fn serve(
    arguments: &Arguments,
    timers: &'static Timers,
    count: usize,
    mut random: Random,
    summary: &Mutex<Summary>,
    failed: &AtomicBool,
) {
    if count == 0 {
        return;
    }
    let mut cluster = Cluster::start(&arguments.programs, timers, random.clone());
    let mut faults = Vec::new();
    let mut done = 0;
    while done < count && !failed.load(Ordering::Relaxed) {
        // Draw without replacement, so that all faults are equally frequent.
        if faults.is_empty() {
            faults = arguments.faults.clone();
        }
        let fault = faults.swap_remove(random.index(faults.len()));
        let outcome = cluster.fail(fault);
        let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
        match outcome {
            Some((steps, overlapped)) => {
                done += 1;
                summary.failovers.push(Failover { fault, timers, steps, overlapped });
            }
            None => summary.spontaneous += 1,
        }
    }
    let acknowledged = cluster.end();
    summary.lock().unwrap_or_else(PoisonError::into_inner).acknowledged += acknowledged;
}

/// Stops the other clusters when one has failed.
struct StopOnFailure<'a>(&'a AtomicBool);

impl Drop for StopOnFailure<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}
