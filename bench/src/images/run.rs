//! Creates images, runs loads in child processes, and times them.

use std::ffi::OsStr;
use std::io::{IoSlice, Read as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use lunkeep_target::backend::file::{HostEnvironment, HostFile};
use lunkeep_target::image::{Access, Disk, Environment, Format};
use lunkeep_tests::foreign;
use rustix::fs::{Advice, fadvise};

use super::Options;
use super::costs::{self, Costs};
use super::loads::{KINDS, Kind, Load, MIB, PROGRAMS, Program};
use crate::memory;

/// One run of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    /// From the first request to the end of the last.
    pub(crate) seconds: f64,
    /// CPU time of the whole process, in seconds.
    pub(crate) cpu: f64,
}

/// One program's results on one format: its run in each round, or `None` where it failed.
#[derive(Debug)]
pub(crate) struct Series {
    pub(crate) runs: Vec<Option<Run>>,
    pub(crate) costs: Option<Costs>,
}

/// All runs of one load.
#[derive(Debug)]
pub(crate) struct LoadResult {
    pub(crate) load: &'static Load,
    pub(crate) count: u64,
    /// Our series and QEMU's for each format, in the order of `KINDS`.
    pub(crate) series: Vec<[Series; 2]>,
}

/// Runs a load on every format with both programs, round by round.
pub(crate) fn rounds(load: &'static Load, options: &Options) -> Result<LoadResult, String> {
    let count = (load.count * options.scale / 100).max(load.depth * 2);
    let image = |kind: &Kind| options.dir.join(format!("image.{}", kind.format.name()));
    for kind in KINDS.iter().filter(|_| load.full) {
        make(&image(kind), load, kind)?;
        if load.request < MIB {
            cache_in_small_folios(&image(kind))?;
        }
    }
    let pairs: Vec<(usize, Program)> =
        (0..KINDS.len()).flat_map(|kind| PROGRAMS.map(|program| (kind, program))).collect();
    let none = || Series { runs: vec![None; options.rounds], costs: None };
    let mut series: Vec<[Series; 2]> = KINDS.iter().map(|_| [none(), none()]).collect();
    #[expect(clippy::needless_range_loop, reason = "a round adds to every series")]
    for round in 0..options.rounds {
        eprintln!("{}: round {} of {}", load.name, round + 1, options.rounds);
        let order = pairs.iter().cycle().skip(round % pairs.len()).take(pairs.len());
        for (kind_index, program) in order.copied() {
            let kind = &KINDS[kind_index];
            let image = image(kind);
            if !load.full {
                make(&image, load, kind)?;
            }
            settle(&image, load)?;
            if !load.full {
                let written = (count * load.request).div_ceil(MIB);
                memory::prefault(&options.dir, written)
                    .map_err(|e| format!("{}: {e}", options.dir.display()))?;
            }
            match timed(&image, kind, load, count, program) {
                Ok(run) => series[kind_index][program as usize].runs[round] = Some(run),
                Err(e) => eprintln!("{} {} {program:?} failed: {e}", kind.format.name(), load.name),
            }
        }
    }
    for (kind_index, program) in pairs.into_iter().filter(|_| options.costs) {
        let kind = &KINDS[kind_index];
        let image = image(kind);
        let counted = costs::count(load, |requests| {
            if !load.full {
                make(&image, load, kind)?;
            }
            Ok(command(&image, kind, load, requests, program))
        });
        match counted {
            Ok(costs) => series[kind_index][program as usize].costs = Some(costs),
            Err(e) => eprintln!("{} {} {program:?} cannot be counted: {e}", kind.format.name(), load.name),
        }
    }
    for kind in &KINDS {
        drop(std::fs::remove_file(image(kind)));
    }
    Ok(LoadResult { load, count, series })
}

/// Syncs the image, and reads it into the page cache if it is fully allocated.
fn settle(image: &Path, load: &Load) -> Result<(), String> {
    let failed = |e: std::io::Error| format!("{}: {e}", image.display());
    let mut file = std::fs::File::open(image).map_err(failed)?;
    file.sync_all().map_err(failed)?;
    // Reading a sparse image would fill the cache with zeros.
    if load.full { read_all(&mut file).map_err(failed) } else { Ok(()) }
}

/// Caches the image in small folios, as random reads would. Sequential writes leave large folios, on which
/// ext4's small writes are so much slower that they would dominate both programs' results.
fn cache_in_small_folios(image: &Path) -> Result<(), String> {
    let failed = |e: std::io::Error| format!("{}: {e}", image.display());
    let mut file = std::fs::File::open(image).map_err(failed)?;
    file.sync_all().map_err(failed)?;
    for advice in [Advice::DontNeed, Advice::Random] {
        fadvise(&file, 0, None, advice).map_err(|e| failed(e.into()))?;
    }
    read_all(&mut file).map_err(failed)
}

fn read_all(file: &mut std::fs::File) -> std::io::Result<()> {
    let mut piece = vec![0; 1 << 20];
    while file.read(&mut piece)? > 0 {}
    Ok(())
}

fn timed(image: &Path, kind: &Kind, load: &Load, count: u64, program: Program) -> Result<Run, String> {
    // Use the shell's `time`, so that CPU time is measured the same way for both programs.
    let command = command(image, kind, load, count, program);
    let mut shell = Command::new("bash");
    shell.args(["-c", "TIMEFORMAT='%3U %3S'; time \"$@\"", "time"]).arg(command.get_program());
    let (out, err) = output(shell.args(command.get_args()))?;
    let numbers =
        |text: &str| text.split_whitespace().filter_map(|word| word.parse().ok()).collect::<Vec<f64>>();
    let seconds = match program {
        Program::Ours => numbers(&out).first().copied(),
        // "Run completed in 0.123 seconds."
        Program::Qemu => numbers(out.lines().last().unwrap_or_default()).last().copied(),
    };
    let cpu = numbers(err.lines().last().unwrap_or_default());
    match (seconds, cpu.as_slice()) {
        (Some(seconds), [user, system]) => Ok(Run { seconds, cpu: user + system }),
        _ => Err(format!("it said {out:?} and {err:?}")),
    }
}

fn command(image: &Path, kind: &Kind, load: &Load, count: u64, program: Program) -> Command {
    match program {
        Program::Ours => {
            let mut command = Command::new(crate::programs::this());
            command.args(["images", "run"]).arg(kind.format.name()).arg(image);
            let write = u64::from(load.write);
            for value in [load.request, load.step, count, load.depth, load.flush, write] {
                command.arg(value.to_string());
            }
            command
        }
        Program::Qemu => {
            let mut command = foreign::command("qemu-img");
            command.args(["bench", "-f", kind.qemu, "-t", "writeback", "--pattern=90"]);
            for (flag, value) in [("-c", count), ("-d", load.depth), ("-s", load.request), ("-S", load.step)]
            {
                command.arg(flag).arg(value.to_string());
            }
            if load.write {
                command.arg("-w");
            }
            if load.flush > 0 {
                command.arg(format!("--flush-interval={}", load.flush));
            }
            command.arg(image);
            command
        }
    }
}

/// Runs a command, and returns its stdout and stderr if it succeeds.
pub(crate) fn output(command: &mut Command) -> Result<(String, String), String> {
    let output = command.output().map_err(|e| format!("{command:?}: {e}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok((text(&output.stdout), text(&output.stderr)))
    } else {
        Err(format!("{command:?}: {}", text(&output.stderr)))
    }
}

/// Creates the image with QEMU, for both programs, and fills it if the load requires that.
fn make(image: &Path, load: &Load, kind: &Kind) -> Result<(), String> {
    drop(std::fs::remove_file(image));
    let size = load.size.to_string();
    let mut args: Vec<&OsStr> = ["create", "-q", "-f", kind.qemu].map(OsStr::new).to_vec();
    if !kind.options.is_empty() {
        args.extend([OsStr::new("-o"), OsStr::new(kind.options)]);
    }
    args.extend([image.as_os_str(), OsStr::new(&size)]);
    output(foreign::command("qemu-img").args(args))?;
    if load.full {
        let disk = open(image, kind.format)?;
        let bytes = vec![0xa5; 1 << 20];
        for at in (0..load.size).step_by(1 << 20) {
            disk.write_at(&[IoSlice::new(&bytes)], at).map_err(|e| e.to_string())?;
        }
        disk.close().map_err(|e| e.to_string())?;
    }
    Ok(())
}

fn open(image: &Path, format: Format) -> Result<Arc<dyn Disk>, String> {
    let env: Arc<dyn Environment> = Arc::new(HostEnvironment);
    let file = HostFile::open(image, Access::ReadWrite).map_err(|e| e.to_string())?;
    format.open(Arc::new(file), Access::ReadWrite, &env).map_err(|e| e.to_string())
}

/// Runs a workload in the child process that [`command`] describes. Returns the seconds from the first
/// request to the end of the last.
///
/// [`Disk`] calls block, so concurrent requests are served by at most one thread per CPU: more would only
/// contend. QEMU's driver has its own thread pool.
pub(crate) fn run_workload(mut args: impl Iterator<Item = String>) -> Result<f64, String> {
    let mut next = || args.next().ok_or("too few arguments");
    let name = next()?;
    let kind = KINDS.iter().find(|kind| kind.format.name() == name).ok_or("unknown format")?;
    let image = PathBuf::from(next()?);
    let mut number = || next()?.parse::<u64>().map_err(|e| e.to_string());
    let (request, step, count) = (number()?, number()?, number()?);
    let (depth, flush, write) = (number()?, number()?, number()? != 0);
    let disk = open(&image, kind.format)?;
    let size = disk.geometry().size;
    let processors = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
    let taken = AtomicU64::new(0);
    let work = || -> Result<(), String> {
        let mut bytes = vec![90; usize::try_from(request).unwrap_or(0)];
        loop {
            let number = taken.fetch_add(1, Ordering::Relaxed);
            if number >= count {
                return Ok(());
            }
            // Like QEMU, wrap around instead of crossing the end of the disk.
            let at = number * step % (size - request);
            if write { disk.write_at(&[IoSlice::new(&bytes)], at) } else { disk.read_at(&mut bytes, at) }
                .map_err(|e| e.to_string())?;
            if flush > 0 && (number + 1).is_multiple_of(flush) {
                disk.flush().map_err(|e| e.to_string())?;
            }
        }
    };
    let start = Instant::now();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (1..depth.min(processors)).map(|_| scope.spawn(work)).collect();
        let first = work();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err("a thread failed".to_owned())))
            .fold(first, Result::and)
    })?;
    let seconds = start.elapsed().as_secs_f64();
    disk.close().map_err(|e| e.to_string())?;
    Ok(seconds)
}
