//! `--scale`: the cost of idle sessions and LUNs, and the latency of reservation and abort commands under
//! load.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use lunkeep_common::name::Isid;
use lunkeep_common::pdu::task_management::TaskManagementFunction;
use lunkeep_common::scsi::Lun;
use lunkeep_common::scsi::persistent::{BasicList, Key};
use lunkeep_initiator::iscsi::commands::PersistentReserveOut;
use lunkeep_initiator::iscsi::engine::{Config, Identity, Initiator, Session};
use lunkeep_tests::target::{Programs, Target};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::images::{Format, Images};
use super::loads::Cache;
use super::report::median;
use super::settings::Settings;
use crate::programs::beside;

/// Number of idle sessions for the CPU measurement.
const IDLE: u16 = 100;

/// Number of sessions for the memory measurement.
const MANY: u16 = 1000;

/// Number of LUNs for the memory measurement.
const LUNS: usize = 1000;

/// Number of sessions that load the LUN. `TRIES` reservations and aborts are timed meanwhile.
const BUSY: u16 = 32;
const TRIES: usize = 500;

const MIB: f64 = (1 << 20) as f64;

/// One line of the table.
fn line(what: &str, value: f64, unit: &str) -> Value {
    json!({ "what": what, "value": value, "unit": unit })
}

fn serve(folder: &Path, disks: &[String]) -> Target {
    let programs = Programs { target: Box::leak(beside("lunkeep-target").into_boxed_str()), initiator: "" };
    let state = folder.join("scale.state").to_str().expect("a UTF-8 path").to_owned();
    let mut arguments = vec!["--state", &state, "--no-control", "--log", "warn"];
    disks.iter().for_each(|disk| arguments.extend(["--disk", disk]));
    Target::serve(programs, arguments)
}

/// Logs in the sessions `from..to`. Each does one read, so that it allocates the memory of an active session.
async fn log_in(target: &Target, from: u16, to: u16) -> Vec<Session> {
    let mut sessions = Vec::new();
    for number in from..to {
        let [high, low] = number.to_be_bytes();
        // Use a name per session, because one initiator may hold only three quarters of the session limit.
        let name = format!("iqn.2024-01.invalid.lunkeep:scale{number}").parse().expect("a name");
        let config = Config::new(Identity { name, isid: Isid([0x80, 0, 0, 1, high, low]) });
        let portal = target.portal().to_string().parse().expect("a portal");
        let name = target.iqn().parse().expect("a name");
        let initiator = Initiator::new(config.expect("the usual offer is valid"));
        let session = initiator.login(&portal, &name).await.expect("a login");
        let lun = session.lun(Lun(0));
        lun.ready().await.expect("the LUN is ready");
        lun.read(0, 128, 512).await.expect("a read");
        sessions.push(session);
    }
    sessions
}

/// CPU time of each thread of a process so far, in nanoseconds (proc(5), first field of `schedstat`).
fn processor_times(pid: u32) -> HashMap<OsString, u64> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs");
    let times = threads.filter_map(|thread| {
        let thread = thread.ok()?;
        let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        Some((thread.file_name(), text.split_whitespace().next()?.parse().ok()?))
    });
    times.collect()
}

fn resident_mib(target: &mut Target) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
    let bytes = target.daemon().resident_memory() as f64;
    bytes / MIB
}

/// Measures the CPU time and memory of idle sessions.
fn idle(settings: &Settings, target: &mut Target) -> Vec<Value> {
    let runtime = Runtime::new().expect("a runtime");
    let before = resident_mib(target);
    let mut sessions = runtime.block_on(log_in(target, 0, IDLE));
    let pid = target.daemon().id();
    let time = Duration::from_secs_f64(settings.time * 10.0);
    std::thread::sleep(Duration::from_secs(3));
    let begun = processor_times(pid);
    std::thread::sleep(time);
    // Subtract per thread instead of comparing totals, because idle threads may have exited in the meantime.
    let used = processor_times(pid).into_iter().map(|(thread, time)| time - begun.get(&thread).unwrap_or(&0));
    let share = Duration::from_nanos(used.sum()).as_secs_f64() / time.as_secs_f64() * 100.0;
    sessions.extend(runtime.block_on(log_in(target, IDLE, MANY)));
    std::thread::sleep(Duration::from_secs(3));
    let after = resident_mib(target);
    drop(sessions);
    vec![
        line("memory without a session", before, "MiB"),
        line(&format!("memory with {MANY} idle sessions"), after, "MiB"),
        line(&format!("one processor's time that {IDLE} idle sessions take"), share, "%"),
    ]
}

/// Measures the latency of reservations and aborts while other sessions load the LUN.
fn answers_under_load(settings: &Settings, target: &Target) -> Vec<Value> {
    let mut load = Command::new(beside("lunkeep-initiator"))
        .args(["bench", &target.url(0), "--json", "--destructive", "--time", "600", "--warmup", "0"])
        .args(["--pattern", "mixed", "--sessions", &BUSY.to_string()])
        .arg("--state")
        .arg(settings.dir.join("initiator.state"))
        .stdout(Stdio::null())
        .spawn()
        .expect("the load generator");
    std::thread::sleep(Duration::from_secs(2));
    let runtime = Runtime::new().expect("a runtime");
    let (mut reservations, mut aborts) = (Vec::new(), Vec::new());
    runtime.block_on(async {
        let sessions = log_in(target, MANY, MANY + 1).await;
        let session = sessions.first().expect("one session");
        let lun = session.lun(Lun(0));
        for key in (1..).take(TRIES) {
            let list = BasicList { service_action_key: Key(key), ..BasicList::default() };
            let begun = Instant::now();
            let register = PersistentReserveOut::RegisterAndIgnoreExistingKey(list);
            lun.run(&register).await.expect("a registration");
            reservations.push(begun.elapsed().as_secs_f64() * 1e3);
            let begun = Instant::now();
            session.manage(TaskManagementFunction::AbortTaskSet, Lun(0)).await.expect("an answer");
            aborts.push(begun.elapsed().as_secs_f64() * 1e3);
        }
    });
    drop(load.kill());
    drop(load.wait());
    let lines =
        [("PERSISTENT RESERVE OUT", reservations), ("ABORT TASK SET", aborts)].map(|(name, mut times)| {
            times.sort_by(f64::total_cmp);
            let p99 = times[times.len() * 99 / 100];
            [("p50", median(times.into_iter())), ("p99", p99)]
                .map(|(of, time)| line(&format!("{name} beside {BUSY} busy sessions, {of}"), time, "ms"))
        });
    lines.into_iter().flatten().collect()
}

/// Measures memory use and startup time with many LUNs.
fn luns(settings: &Settings) -> Vec<Value> {
    let folder = settings.dir.join("luns");
    drop(std::fs::remove_dir_all(&folder));
    std::fs::create_dir_all(&folder).expect("a folder for the disks");
    let disk = |number| {
        let path = folder.join(format!("{number}.raw"));
        File::create(&path).and_then(|file| file.set_len(16 << 20)).expect("a disk");
        path.to_str().expect("a UTF-8 path").to_owned()
    };
    let disks: Vec<_> = (0..LUNS).map(disk).collect();
    let begun = Instant::now();
    // Keep the state in the same directory, so that it is removed with the disks.
    let mut target = serve(&folder, &disks);
    let start = begun.elapsed().as_secs_f64();
    let memory = resident_mib(&mut target);
    target.stop();
    drop(std::fs::remove_dir_all(&folder));
    vec![
        line(&format!("memory with {LUNS} LUNs"), memory, "MiB"),
        line(&format!("start with {LUNS} LUNs"), start, "s"),
    ]
}

/// Runs all scale measurements.
pub(super) fn run(settings: &Settings, images: &mut Images) -> Vec<Value> {
    let disk = images.prepare(Format::Raw, Cache::Warm, settings.size(Cache::Warm));
    let disk = disk.to_str().expect("a UTF-8 path").to_owned();
    let mut target = serve(&settings.dir, &[disk]);
    let mut lines = idle(settings, &mut target);
    lines.extend(answers_under_load(settings, &target));
    target.stop();
    lines.extend(luns(settings));
    lines
}

/// Formats the results as a Markdown table.
pub(super) fn table(lines: &[Value]) -> String {
    let text = |line: &Value, key: &str| line[key].as_str().unwrap_or_default().to_owned();
    let rows = lines.iter().map(|line| {
        let value = line["value"].as_f64().unwrap_or(f64::NAN);
        format!("\n| {} | {value:.2} {} |", text(line, "what"), text(line, "unit"))
    });
    format!("| what | value |\n|---|--:|{}", rows.collect::<String>())
}
