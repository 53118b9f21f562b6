//! `bench/run initiator`: compares our initiator with libiscsi against one target, and measures how quickly
//! I/O resumes after a network outage.
//!
//! Each round runs a load with every generator in turn, so that background noise affects all of them equally.
//! Ratios are medians of the per-round ratios. CPU time is the generator's own, as the kernel accounts it.

mod blocking;
mod replay;

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_initiator::block::{BlockDevice, Io, Lun, LunConfig};
use lunkeep_initiator::iscsi::engine::{Config, Identity};
use lunkeep_initiator::iscsi::session::Timing;
use lunkeep_tests::foreign;
use lunkeep_tests::process::run;
use lunkeep_tests::random::Random;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::valve_relay::{Valve, ValveRelay};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::programs::beside;

const HELP: &str = "\
Usage: bench/run initiator [--rounds N] [--time SECONDS] [--no-cut] [--replay] [--help]

Compares four load generators against one lunkeep-target: lunkeep-initiator's session, its block device and its blocking API, and
libiscsi's iscsi-perf (Debian: libiscsi-bin). Prints IOPS, MB/s, processor time per command of the generator, and the ratios to libiscsi. Then
compares writes under a claim with and without its replay buffer. Last, it cuts the network for a second under load,
several times, and prints how long after its return the first request is answered.

  --rounds N      rounds of each load (5)
  --time SECONDS  whole seconds measured in each round, for each generator (3)
  --no-cut        leave the cuts out
  --replay        measure only the replay buffer
Exit code: 0 done, 1 a failure, 2 a wrong call.";

/// Name, block size, queue depth, random.
const LOADS: &[(&str, u32, u32, bool)] = &[
    ("randread-4k-qd1", 4096, 1, true),
    ("randread-4k-qd32", 4096, 32, true),
    ("seqread-1m-qd8", 1 << 20, 8, false),
];

const SIZE: u64 = 256 << 20;
const GENERATORS: [&str; 4] = ["session", "block device", "blocking", "libiscsi"];

/// The result of one round.
#[derive(Clone, Copy, Debug)]
struct Round {
    iops: f64,
    cpu_us: f64,
}

pub(crate) fn main(words: Vec<String>) -> ExitCode {
    let (mut rounds, mut time, mut cuts, mut reads) = (5_usize, 3_u32, true, true);
    let mut arguments = words.into_iter();
    while let Some(flag) = arguments.next() {
        let mut number =
            || arguments.next().and_then(|text| text.parse::<u32>().ok()).filter(|n| (1..=600).contains(n));
        match flag.as_str() {
            "--help" | "-h" => {
                println!("{HELP}");
                return ExitCode::SUCCESS;
            }
            "--rounds" => match number() {
                Some(n) => rounds = n as usize,
                None => return wrong("--rounds needs a number from 1 to 600"),
            },
            "--time" => match number() {
                Some(n) => time = n,
                None => return wrong("--time needs a number from 1 to 600"),
            },
            "--no-cut" => cuts = false,
            "--replay" => (cuts, reads) = (false, false),
            // Internal: run the block device load in a child process, which reports its own CPU time.
            "--drive" => return drive(arguments),
            other => return wrong(&format!("unknown argument {other:?}")),
        }
    }
    let folder = Folder::new();
    let target = serve(&folder);
    let url = target.url(0);
    if reads {
        println!("| load | generator | IOPS | MB/s | CPU us | IOPS to libiscsi | CPU to libiscsi |");
        println!("|---|---|--:|--:|--:|--:|--:|");
        for &load in LOADS {
            compare(&url, &folder, load, rounds, time);
        }
    }
    replay::compare(&url, &folder, rounds, time);
    if cuts {
        cut(&target, &folder);
    }
    target.stop();
    ExitCode::SUCCESS
}

fn wrong(problem: &str) -> ExitCode {
    eprintln!("bench/run initiator: {problem} (see --help)");
    ExitCode::from(2)
}

fn serve(folder: &Folder) -> Target {
    let disk = folder.file("disk.raw");
    let mut file = File::create(&disk).expect("a file for the disk");
    let mut random = Random::new(1);
    let mut chunk = vec![0; 1 << 20];
    for _ in 0..SIZE >> 20 {
        random.fill(&mut chunk);
        file.write_all(&chunk).expect("room for the disk");
    }
    file.sync_all().expect("cannot sync the disk");
    let program = Box::leak(beside("lunkeep-target").into_boxed_str());
    let programs = Programs { target: program, initiator: "" };
    Target::serve(programs, ["--disk", disk.to_str().expect("a UTF-8 path"), "--log", "warn"])
}

fn compare(url: &str, folder: &Folder, load: (&str, u32, u32, bool), rounds: usize, time: u32) {
    let libiscsi = foreign::find("iscsi-perf").is_some();
    let mut results = vec![Vec::new(); GENERATORS.len()];
    for round in 0..rounds {
        let mut order = [0, 1, 2, 3];
        if round % 2 == 1 {
            order.reverse();
        }
        for generator in order {
            results[generator].push(match generator {
                0 => session(url, folder.path(), load, time),
                1 => block_device(url, load, time),
                2 => blocking::read(url, folder.path(), load, time),
                _ if libiscsi => iscsi_perf(url, load, time),
                _ => Round { iops: f64::NAN, cpu_us: f64::NAN },
            });
        }
    }
    for (name, rounds) in GENERATORS.iter().zip(&results) {
        let middle = |value: fn(&Round) -> f64| median(rounds.iter().map(value));
        let ratio = |value: fn(&Round) -> f64| {
            median(rounds.iter().zip(&results[3]).map(|(ours, theirs)| value(ours) / value(theirs)))
        };
        let iops = middle(|round| round.iops);
        println!(
            "| {} | {name} | {iops:.0} | {:.0} | {:.1} | {:.2} | {:.2} |",
            load.0,
            iops * f64::from(load.1) / 1e6,
            middle(|round| round.cpu_us),
            ratio(|round| round.iops),
            ratio(|round| round.cpu_us),
        );
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn session(url: &str, folder: &Path, load: (&str, u32, u32, bool), time: u32) -> Round {
    let mut command = Command::new(beside("lunkeep-initiator"));
    command.args(["bench", url, "--json", "--warmup", "0.5", "--time", &time.to_string()]);
    command.args(["--request-size", &load.1.to_string(), "--queue-depth", &load.2.to_string()]);
    command
        .args(["--pattern", if load.3 { "randread" } else { "seqread" }, "--state"])
        .arg(folder.join("state"));
    let text = run(&mut command, Duration::from_secs(u64::from(time) + 60)).expect_success();
    let document: Value = serde_json::from_str(&text).expect("JSON");
    let number = |value: &Value| value.as_f64().expect("a number");
    Round {
        iops: number(&document["total"]["iops"]),
        cpu_us: number(&document["generator"]["cpu_us_per_command"]),
    }
}

fn block_device(url: &str, load: (&str, u32, u32, bool), time: u32) -> Round {
    let mut command = Command::new(crate::programs::this());
    let [size, depth] = [load.1, load.2].map(|number| number.to_string());
    command.args([
        "initiator",
        "--drive",
        url,
        &size,
        &depth,
        if load.3 { "random" } else { "sequential" },
        &time.to_string(),
    ]);
    let text = run(&mut command, Duration::from_secs(u64::from(time) + 60)).expect_success();
    let mut numbers = text.split_whitespace().map(|number| number.parse::<f64>().expect("a number"));
    let mut next = || numbers.next().expect("two numbers");
    Round { iops: next(), cpu_us: next() }
}

/// Runs `iscsi-perf`, which prints its average every second until it is interrupted.
fn iscsi_perf(url: &str, load: (&str, u32, u32, bool), time: u32) -> Round {
    let mut command = foreign::command("iscsi-perf");
    command.args(["-m", &load.2.to_string(), "-b", &(load.1 / 512).to_string()]);
    if load.3 {
        command.arg("-r");
    }
    let mut child =
        command.arg(url).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("iscsi-perf starts");
    let begun = Instant::now();
    std::thread::sleep(Duration::from_secs(time.into()) + Duration::from_millis(1200));
    let (cpu, seconds) = (processor_seconds(&child), begun.elapsed().as_secs_f64());
    let pid = Pid::from_child(&child);
    kill_process(pid, Signal::INT).expect("the child process is gone");
    let mut text = String::new();
    if let Some(mut output) = child.stdout.take() {
        drop(std::io::Read::read_to_string(&mut output, &mut text));
    }
    drop(child.wait());
    let average = text.rsplit("iops average ").next().and_then(|rest| rest.split_whitespace().next());
    let iops: f64 =
        average.and_then(|text| text.parse().ok()).unwrap_or_else(|| panic!("no average in {text:?}"));
    Round { iops, cpu_us: cpu * 1e6 / (iops * seconds) }
}

/// User and system time so far (proc(5), fields 14 and 15 of `stat`).
fn processor_seconds(child: &Child) -> f64 {
    let text =
        std::fs::read_to_string(format!("/proc/{}/stat", child.id())).expect("the child process is gone");
    let fields: Vec<&str> = text.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks: f64 = fields[11..13].iter().map(|field| field.parse::<f64>().expect("a number")).sum();
    ticks / 100.0
}

fn device(portal: &str, iqn: &str, lun: u16, isid: u8) -> LunConfig {
    let identity = Identity {
        name: "iqn.2024-01.invalid.lunkeep:bench".parse().expect("a name"),
        isid: lunkeep_common::name::Isid([0x80, 0, 0, 0, 0, isid]),
    };
    let engine = Config::new(identity).expect("the usual offer is valid");
    let number = LunNumber::from_number(lun).expect("a small number");
    LunConfig::new(engine, portal.parse().expect("a portal"), iqn.parse().expect("a name"), number)
}

/// Runs a read load on the block device, and prints IOPS and CPU microseconds per request.
fn drive(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let mut next = || arguments.next().expect("five arguments");
    let url = next();
    let mut number = || next().parse::<u64>().expect("a number");
    let (size, depth) = (number(), number());
    let (random, time) = (next() == "random", next().parse::<u64>().expect("a number"));
    let rest = url.strip_prefix("iscsi://").expect("an iSCSI URL");
    let mut parts = rest.split('/');
    let mut part = || parts.next().expect("portal, target and LUN");
    let config = device(part(), part(), part().parse().expect("a number"), 9);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let lun = Lun::open(config).await.expect("cannot open the LUN");
        let blocks = lun.geometry().size / size;
        let done = Arc::new(AtomicU64::new(0));
        let workers: Vec<_> = (0..depth)
            .map(|worker| {
                let (lun, done) = (lun.clone(), done.clone());
                let mut numbers = Random::new(worker);
                tokio::spawn(async move {
                    let mut at = worker;
                    loop {
                        let block = if random { numbers.below(blocks) } else { at % blocks };
                        at += depth;
                        let read =
                            lun.submit(Io::Read { offset: block * size, len: size }).await.expect("a read");
                        assert_eq!(read.len() as u64, size);
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        tokio::time::sleep(Duration::from_millis(500)).await;
        let (begun, before, cpu) = (Instant::now(), done.load(Ordering::Relaxed), own_processor_seconds());
        tokio::time::sleep(Duration::from_secs(time)).await;
        let requests = done.load(Ordering::Relaxed) - before;
        let (seconds, cpu) = (begun.elapsed().as_secs_f64(), own_processor_seconds() - cpu);
        workers.iter().for_each(tokio::task::JoinHandle::abort);
        #[expect(clippy::cast_precision_loss, reason = "counts of a few seconds")]
        let requests = requests as f64;
        println!("{} {}", requests / seconds, cpu * 1e6 / requests);
    });
    ExitCode::SUCCESS
}

fn own_processor_seconds() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
        .as_secs_f64()
}

/// Measures the time from the end of a network outage to the first completed request.
fn cut(target: &Target, _folder: &Folder) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    println!("\n| cut of 1 s | first answer after its end, ms: median | longest of 10 |\n|---|--:|--:|");
    for (name, valve) in [("silent", Valve::Silent), ("connections closed and refused", Valve::Closed)] {
        let mut times: Vec<f64> = (0..10).map(|_| runtime.block_on(one_cut(target, valve))).collect();
        times.sort_by(f64::total_cmp);
        println!("| {name} | {:.1} | {:.1} |", times[times.len() / 2], times[times.len() - 1]);
    }
}

async fn one_cut(target: &Target, valve: Valve) -> f64 {
    let relay = ValveRelay::to(target.portal());
    let mut config = device(&relay.portal().to_string(), &target.iqn(), 0, 10);
    config.engine.timing = Timing::tight();
    let lun = Lun::open(config).await.expect("cannot open the LUN");
    let done = Arc::new(AtomicU64::new(0));
    let workers: Vec<_> = (0..8_u64)
        .map(|worker| {
            let (lun, done) = (lun.clone(), done.clone());
            tokio::spawn(async move {
                loop {
                    let data = vec![1; 4096].into();
                    let io = Io::Write { offset: worker << 20, data, force_unit_access: false };
                    lun.submit(io).await.expect("the write failed");
                    done.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    tokio::time::sleep(Duration::from_millis(300)).await;
    relay.set(valve);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let before = done.load(Ordering::Relaxed);
    let back = Instant::now();
    relay.set(Valve::Open);
    while done.load(Ordering::Relaxed) == before {
        tokio::time::sleep(Duration::from_micros(200)).await;
    }
    let time = back.elapsed().as_secs_f64() * 1000.0;
    for worker in workers {
        worker.abort();
        drop(worker.await);
    }
    lun.close().await;
    time
}
