//! The subjects of the comparison, and how each is measured. Every measurement starts a new target process.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::target::Target;
use lunkeep_tests::tgt::Tgt;
use serde_json::Value;

use super::images::{self, Format, Images};
use super::loads::{Baseline, Cache, Load};
use super::settings::Settings;
use super::{bare, fio, qemu};
use crate::memory;
use crate::programs::beside;

/// iSCSI parameters for tgt, which by default splits all data into PDUs of 8 KiB.
const TGT_TUNING: &[(&str, &str)] = &[
    ("MaxRecvDataSegmentLength", "262144"),
    ("InitialR2T", "No"),
    ("FirstBurstLength", "262144"),
    ("MaxBurstLength", "1048576"),
];

/// A run lasts at least `sessions / SESSIONS_PER_SECOND` seconds. Each command queues behind those of all
/// other sessions, so a shorter run would measure mostly ramp-up.
const SESSIONS_PER_SECOND: f64 = 400.0;

/// Assumed upper bound on sequential throughput in MiB/s. It limits a cold run so that it does not wrap
/// around its image.
const SEQUENTIAL_RATE_MAX: f64 = 5120.0;

/// Assumed rate of unflushed first writes in MiB/s. It limits a run to about half of the clone's sectors.
const FIRST_WRITE_RATE: f64 = 1024.0;

/// Extra time allowed for a run's setup and teardown.
const SLACK: Duration = Duration::from_secs(60);

/// A `lunkeep-target` and how it is started.
#[derive(Debug, Clone)]
pub(crate) struct Build {
    pub(crate) name: String,
    pub(crate) program: String,
    /// Appended to the path of `--disk`.
    pub(crate) disk_options: Option<String>,
    pub(crate) serve_flags: Vec<String>,
}

#[derive(Debug)]
pub(crate) enum Kind {
    /// `lunkeep-target` with default settings, or with `cache=none` where the workload allows it.
    /// `--required` checks the minimum IOPS ratios only for this kind.
    Judged(Build),
    /// An additional build or configuration of `lunkeep-target`, given by `--program` or `--variant`.
    Other(Build),
    /// `lunkeep-target` on the parent of a clone.
    Flat(Build),
    /// A qcow2 overlay with these options, behind `qemu-nbd`.
    Overlay(&'static str),
    Tgt,
    /// An already running target, given by `--target`.
    Running {
        url: String,
        pid: Option<u32>,
    },
    Fio,
    Bare(bare::Load),
}

#[derive(Debug)]
pub(crate) struct Subject {
    pub(crate) name: String,
    pub(crate) format: Format,
    pub(crate) kind: Kind,
}

/// The targets and baselines to measure under `load`, starting with `lunkeep-target`.
pub(crate) fn of(settings: &Settings, load: &Load) -> Vec<Subject> {
    let ours = |name: &str, disk_options: Option<&str>| Build {
        name: name.into(),
        program: beside("lunkeep-target"),
        disk_options: disk_options.map(str::to_owned),
        serve_flags: Vec::new(),
    };
    let formats = if load.is_on_clone() { &[Format::Vhdx] } else { &settings.formats[..] };
    let mut subjects = Vec::new();
    let mut each_format = |build: &Build, kind: fn(Build) -> Kind| {
        subjects.extend(formats.iter().map(|&format| Subject {
            name: format!("{} {}", build.name, format.extension()),
            format,
            kind: kind(build.clone()),
        }));
    };
    each_format(&ours("lunkeep", None), Kind::Judged);
    if load.direct {
        each_format(&ours("lunkeep cache=none", Some("cache=none")), Kind::Judged);
    }
    settings.builds.iter().for_each(|build| each_format(build, Kind::Other));
    if load.baseline == Baseline::Flat {
        let kind = Kind::Flat(ours("lunkeep", None));
        subjects.push(Subject { name: "flat vhdx".into(), format: Format::Vhdx, kind });
        return subjects;
    }
    let mut add = |name: &str, kind| subjects.push(Subject { name: name.into(), format: Format::Raw, kind });
    if load.baseline == Baseline::Overlay {
        add("qcow2 overlay", Kind::Overlay("extended_l2=off"));
        add("qcow2 extended_l2", Kind::Overlay("extended_l2=on"));
        return subjects;
    }
    if settings.tgt {
        add("tgt", Kind::Tgt);
    }
    match load.cache {
        Cache::Cold if settings.fio => add("fio", Kind::Fio),
        Cache::Cold => {}
        Cache::Warm => {
            for (name, url, pid) in &settings.targets {
                add(name, Kind::Running { url: url.clone(), pid: *pid });
            }
            if let Some(load) = bare::Load::from_flags(load.flags).filter(|_| !settings.required) {
                add("bare", Kind::Bare(load));
            }
        }
    }
    subjects
}

impl Build {
    fn serve(&self, settings: &Settings, image: &Path) -> Command {
        let options = self.disk_options.as_ref().map(|options| format!(",{options}")).unwrap_or_default();
        let mut command = Command::new(&self.program);
        command
            .args(["serve", "--json", "--listen", "127.0.0.1:0", "--log", "warn"])
            .args(["--disk", &format!("{}{options}", image.display())])
            .arg("--state")
            .arg(settings.dir.join("target.state"))
            .args(&self.serve_flags);
        command
    }

    fn measure(&self, settings: &Settings, load: &Load, image: &Path) -> Value {
        let mut target = Target::start(self.serve(settings, image));
        let result = match load.baseline {
            Baseline::Overlay => qemu::generate(settings, load, &target.url(0)),
            Baseline::Tgt | Baseline::Flat => {
                generate(settings, load, &target.url(0), Some(target.daemon().id()))
            }
        };
        // Sync first: writing back gigabytes of dirty pages could exceed the stop timeout.
        images::sync(image).expect("the image can be synced");
        target.stop();
        // The next subject may be an earlier release, which cannot read this build's state.
        std::fs::remove_dir_all(image.with_added_extension("lunkeep")).expect("the state can be removed");
        result
    }
}

impl Subject {
    /// Fails if the subject uses `cache=none` and the target cannot start in that mode, as on a file system
    /// without O_DIRECT.
    pub(crate) fn check(&self, settings: &Settings, images: &mut Images, load: &Load) -> Result<(), String> {
        let Kind::Judged(build @ Build { disk_options: Some(_), .. }) = &self.kind else { return Ok(()) };
        let image = images.prepare(self.format, load.cache, settings.size(load.cache));
        let mut daemon = Daemon::start(&mut build.serve(settings, &image));
        let document =
            daemon.find_output(TIMEOUT, |lines| serde_json::from_str::<Value>(&lines.join("\n")).ok());
        if document.is_some_and(|document| document.get("portals").is_some()) {
            daemon.interrupt(TIMEOUT);
            return Ok(());
        }
        daemon.wait(TIMEOUT);
        Err(format!("{}{}", daemon.log(), daemon.output()))
    }

    /// Measures one round, and returns the result in the format of `lunkeep-initiator bench --json`. Only fio
    /// failures are returned as errors; a target failure aborts the benchmark.
    pub(crate) fn measure(
        &self,
        settings: &Settings,
        images: &mut Images,
        load: &Load,
    ) -> Result<Value, String> {
        let image = images.prepare(self.format, load.cache, settings.size(load.cache));
        let result = match &self.kind {
            Kind::Judged(build) | Kind::Other(build) if load.is_on_clone() => {
                images.with_clone(&image, |clone| build.measure(settings, load, clone))
            }
            Kind::Judged(build) | Kind::Other(build) | Kind::Flat(build) => {
                build.measure(settings, load, &image)
            }
            Kind::Overlay(options) => qemu::measure_overlay(settings, load, &image, options),
            Kind::Tgt => {
                let tgt = Tgt::serve(&settings.dir, &image);
                tgt.allow_digests();
                TGT_TUNING.iter().for_each(|(key, value)| tgt.set(key, value));
                generate(settings, load, &tgt.url(), Some(tgt.id()))
            }
            Kind::Running { url, pid } => generate(settings, load, url, *pid),
            Kind::Fio => {
                let seconds = cold_time(settings, load);
                fio::measure(&image, load, seconds, limit(seconds))?
            }
            Kind::Bare(load) => bare::measure(&image, *load, settings.time),
        };
        // Sync, so that this image's writeback does not slow down the next measurement, which may use another
        // file.
        images::sync(&image).expect("the image can be synced");
        Ok(result)
    }
}

/// The duration of a cold-cache measurement in seconds, the same for all subjects.
fn cold_time(settings: &Settings, load: &Load) -> f64 {
    let one_pass = (settings.size(Cache::Cold) as f64 / SEQUENTIAL_RATE_MAX).max(0.1);
    if load.is_sequential() { settings.cold_time.min(one_pass) } else { settings.cold_time }
}

fn limit(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds * 2.0) + SLACK
}

/// Runs the load generator, which also reads the target's CPU time from /proc/PID/stat. That figure covers
/// all threads, including exited threads and the kernel's io_uring workers.
fn generate(settings: &Settings, load: &Load, url: &str, pid: Option<u32>) -> Value {
    let (seconds, warmup) = match load.cache {
        Cache::Cold => (cold_time(settings, load), 0.0),
        Cache::Warm if load.has_first_writes() => {
            let size = settings.size(Cache::Warm);
            memory::prefault(&settings.dir, size).expect("room for a temporary file");
            (settings.time.min(size as f64 / FIRST_WRITE_RATE).max(0.1), 0.0)
        }
        Cache::Warm => {
            let sessions = load.flag("--sessions").map_or(1.0, |text| text.parse().expect("a number"));
            let seconds = settings.time.max(sessions / SESSIONS_PER_SECOND);
            (seconds, seconds / 4.0)
        }
    };
    let mut command = Command::new(beside("lunkeep-initiator"));
    command
        .args(["bench", url, "--json", "--destructive"])
        .args(["--time", &seconds.to_string(), "--warmup", &warmup.to_string()])
        .args(["--span", &format!("{}M", settings.size(load.cache))])
        .args(load.flags.split_whitespace())
        .arg("--state")
        .arg(settings.dir.join("initiator.state"));
    if let Some(pid) = pid {
        command.args(["--pid", &pid.to_string()]);
    }
    let text = run(&mut command, limit(seconds)).expect_success();
    let result: Value = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    if load.cache == Cache::Cold && revisits_pages(load, &result) {
        eprintln!(
            "bench/run targets: {}: part of the run hit the page cache; raise --cold-size or lower --cold-time",
            load.name
        );
    }
    result
}

/// Whether a sequential run wrapped around, or a random one touched so many pages that over a tenth of its
/// commands were cache hits.
fn revisits_pages(load: &Load, result: &Value) -> bool {
    let number = |pointer| result.pointer(pointer).and_then(Value::as_u64).expect("a number");
    let touched = number("/total/commands") * number("/block_size").max(4096);
    touched > number("/span") / if load.is_sequential() { 1 } else { 4 }
}
