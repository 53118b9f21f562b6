//! `bench/run images`: compares our image formats with QEMU's drivers, using the same access pattern.
//!
//! To keep the comparison fair:
//! * Both run as separate processes (`run`) and use the host's page cache. Fully allocated images are the
//!   same file for both.
//! * Each round runs a load on all formats with both programs, starting at a different one. Ratios are
//!   computed within a round, so a change in machine speed affects both sides. The table shows their median.
//! * Elapsed time is noisy on a busy machine, so the table also shows CPU time, system calls and syncs per
//!   request (`costs`). System calls are counted in separate runs, because tracing is slow.

mod costs;
mod loads;
mod run;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;

use lunkeep_tests::foreign;

const HELP: &str = "\
Usage: bench/run images [--rounds N] [--dir DIR] [--only TEXT]... [--scale PERCENT] [--no-costs] [--help]

Compares the image formats with QEMU's drivers for them (qemu-img bench) under the same requests, and prints tables
for reading and for docs/reference/performance.md at the end. A whole run takes about ten minutes.

  --rounds N       rounds of each load (5)
  --dir DIR        folder for the images, on a real file system (.build/bench-images)
  --only TEXT      only loads whose name contains this; may be given several times
  --scale PERCENT  how many requests, of the usual number (100)
  --no-costs       do not count system calls (needs strace)
";

/// The command-line options.
struct Options {
    rounds: usize,
    dir: PathBuf,
    only: Vec<String>,
    scale: u64,
    costs: bool,
}

fn options(mut args: impl Iterator<Item = String>) -> Result<Option<Options>, String> {
    let mut options = Options {
        rounds: 5,
        dir: foreign::root().join(".build/bench-images"),
        only: Vec::new(),
        scale: 100,
        costs: foreign::find("strace").is_some(),
    };
    while let Some(arg) = args.next() {
        let mut value = || args.next().ok_or_else(|| format!("{arg} needs a value"));
        let number = |text: String| text.parse::<u64>().map_err(|e| format!("{text}: {e}"));
        match arg.as_str() {
            "--rounds" => options.rounds = usize::try_from(number(value()?)?.max(1)).unwrap_or(1),
            "--dir" => options.dir = value()?.into(),
            "--only" => options.only.push(value()?),
            "--scale" => options.scale = number(value()?)?,
            "--no-costs" => options.costs = false,
            "--help" | "-h" => return Ok(None),
            other => return Err(format!("unknown argument {other}; --help tells what there is")),
        }
    }
    Ok(Some(options))
}

pub(crate) fn main(words: Vec<String>) -> ExitCode {
    let mut args = words.into_iter().peekable();
    let done = if args.next_if(|arg| arg == "run").is_some() {
        run::run_workload(args).map(|seconds| println!("{seconds}"))
    } else {
        options(args).and_then(|options| match options {
            None => {
                print!("{HELP}");
                Ok(())
            }
            Some(options) => compare(&options),
        })
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("error: {e}");
            ExitCode::FAILURE
        }
    }
}

fn compare(options: &Options) -> Result<(), String> {
    std::fs::create_dir_all(&options.dir).map_err(|e| format!("{}: {e}", options.dir.display()))?;
    let mut results = Vec::new();
    for load in &loads::LOADS {
        if options.only.is_empty() || options.only.iter().any(|text| load.name.contains(text.as_str())) {
            results.push(run::rounds(load, options)?);
        }
    }
    table::print(&results, options.rounds)
}
