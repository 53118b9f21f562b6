//! The command line of `bench/run targets`.

use std::path::PathBuf;
use std::str::FromStr;

use lunkeep_tests::foreign;

use super::images::Format;
use super::loads::{Cache, LOADS, Load, QUICK};
use super::subjects::Build;
use crate::programs::beside;

pub(crate) const HELP: &str = "\
Usage: bench/run targets [--required | --quick] [--only TEXT]... [OPTION]...
       bench/run targets --scale [--time SECONDS] [--size MIB] [--dir DIR] [--json]

Compares lunkeep-target, on a raw file and on a dynamic VHDX, with tgt and with the disk (fio) under the loads of
lunkeep-initiator bench. In the clone loads it serves a new differencing VHDX in every round. That is compared with
a flat VHDX or, for FUA writes from qemu-img bench, with a qcow2 overlay behind qemu-nbd.
docs/reference/performance.md describes the method.

Loads:
  --required         the loads that have a required ratio; ends with a table of required and measured ratios.
                     Implies --previous
  --quick            three warm loads, 2 rounds of 1 second
  --only TEXT        only loads whose name contains TEXT, or is NAME for =NAME; may be repeated
  --list             print the loads and exit
  --scale            instead of loads: memory and CPU time of idle sessions, memory of many LUNs, and the latency of
                     a reservation and an abort while 32 sessions load the LUN
  --rounds N         rounds of each load (5)
  --time SECONDS     length of a warm measurement (2); at least 1 for every 400 sessions
  --cold-time SECONDS  length of a cold or FUA measurement (1.5); sequential ones at most 0.2 per GiB of image

Images, which are kept for the next run:
  --dir DIR          their folder (.build/bench); cold loads cannot run on tmpfs
  --size MIB         size of the warm images, which must fit the page cache (256)
  --cold-size MIB    size of the images for cold and FUA loads (4096)
  --pieces KIB       length of the writes that bring a warm image into the page cache (4). Long ones make large
                     folios, on which long writes are faster and short ones slower

Subjects:
  --format raw|vhdx  run lunkeep-target on this format only; the clone loads always use VHDX
  --variant 'NAME=[DISK-OPTIONS] [SERVE-FLAG]...'  also run lunkeep-target with these options of --disk and flags of
                     serve, such as direct=cache=none or 'threads=--io-engine threads'; may be repeated
  --previous         also run the previous release, which is built once from the history of this repository
  --program NAME=PATH  also run this build of lunkeep-target; may be repeated
  --target NAME=URL[,PID]  also run the warm loads on a target that is running already; it is WRITTEN TO. With PID its
                     CPU time is measured
  --no-tgt           leave out tgt; ratios are then to the first subject
  --no-fio           leave out fio

  --profile release|dist  the Cargo profile of all builds (dist, as in packages); release builds sooner
  --json             print JSON, with every round

Columns: IOPS, MB/s, the ratio of IOPS to the baseline, their share of fio's (medians over the rounds), microseconds of
the subject's CPU time per command, latency percentiles in microseconds, the generator's share of one CPU (near 1.00 it
was the limit, except at QD1, where it polls), and the IOPS of the fastest session over those of the slowest. The subject
`bare` of simple warm loads is two threads that exchange the same bytes over TCP
and read or write the file, without a protocol.
Exit code: 0 measured (whatever the ratios), 2 a wrong call, otherwise a failure.";

#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) rounds: usize,
    pub(crate) time: f64,
    pub(crate) cold_time: f64,
    only: Vec<String>,
    pub(crate) required: bool,
    size: u64,
    cold_size: u64,
    /// The size in bytes of the writes that bring an image into the page cache for a warm-cache load.
    pub(crate) pieces: usize,
    pub(crate) dir: PathBuf,
    pub(crate) formats: Vec<Format>,
    /// The builds given by `--program` and `--variant`.
    pub(crate) builds: Vec<Build>,
    pub(crate) targets: Vec<(String, String, Option<u32>)>,
    pub(crate) tgt: bool,
    pub(crate) fio: bool,
    pub(crate) scale: bool,
    pub(crate) json: bool,
}

pub(crate) enum Call {
    Run(Box<Settings>),
    Help,
    List,
}

impl Settings {
    /// The selected loads.
    pub(crate) fn loads(&self) -> Vec<&'static Load> {
        let matches = |name: &str, text: &str| match text.strip_prefix('=') {
            Some(exact) => name == exact,
            None => name.contains(text),
        };
        LOADS
            .iter()
            .filter(|load| !self.required || load.required.is_some())
            .filter(|load| self.only.is_empty() || self.only.iter().any(|text| matches(load.name, text)))
            .collect()
    }

    /// Size of the images in MiB.
    pub(crate) fn size(&self, cache: Cache) -> u64 {
        match cache {
            Cache::Warm => self.size,
            Cache::Cold => self.cold_size,
        }
    }
}

pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Call, String> {
    let mut settings = Settings {
        rounds: 5,
        time: 2.0,
        cold_time: 1.5,
        only: Vec::new(),
        required: false,
        size: 256,
        cold_size: 4096,
        pieces: 4 << 10,
        dir: foreign::root().join(".build/bench"),
        formats: vec![Format::Raw, Format::Vhdx],
        builds: Vec::new(),
        targets: Vec::new(),
        tgt: true,
        fio: true,
        scale: false,
        json: false,
    };
    let seconds = |seconds: &f64| (0.1..=3600.0).contains(seconds);
    let mebibytes = |size: &u64| (16..=1 << 20).contains(size);
    while let Some(flag) = arguments.next() {
        let mut value = || arguments.next().ok_or_else(|| format!("{flag} needs a value"));
        match flag.as_str() {
            "--quick" => {
                (settings.rounds, settings.time) = (2, 1.0);
                settings.only = QUICK.iter().map(|&name| format!("={name}")).collect();
            }
            "--required" => settings.required = true,
            "--rounds" => settings.rounds = number(&flag, &value()?, |&rounds| rounds > 0)?,
            "--time" => settings.time = number(&flag, &value()?, seconds)?,
            "--cold-time" => settings.cold_time = number(&flag, &value()?, seconds)?,
            "--only" => settings.only.push(value()?),
            "--size" => settings.size = number(&flag, &value()?, mebibytes)?,
            "--cold-size" => settings.cold_size = number(&flag, &value()?, mebibytes)?,
            "--pieces" => {
                let fits = |kib: &usize| kib.is_power_of_two() && (4..=1024).contains(kib);
                settings.pieces = number(&flag, &value()?, fits)? << 10;
            }
            "--dir" => settings.dir = value()?.into(),
            "--format" => {
                settings.formats = match value()?.as_str() {
                    "raw" => vec![Format::Raw],
                    "vhdx" => vec![Format::Vhdx],
                    other => return Err(format!("--format {other:?} is neither raw nor vhdx")),
                };
            }
            "--program" => {
                let (name, program) = pair(&flag, &value()?)?;
                settings.builds.push(Build { name, program, disk_options: None, serve_flags: Vec::new() });
            }
            "--variant" => {
                let (name, words) = pair(&flag, &value()?)?;
                let mut words = words.split_whitespace().map(str::to_owned).peekable();
                let disk_options = words.next_if(|word| !word.starts_with('-'));
                let program = beside("lunkeep-target");
                settings.builds.push(Build { name, program, disk_options, serve_flags: words.collect() });
            }
            "--target" => {
                let (name, rest) = pair(&flag, &value()?)?;
                let (url, pid) = match rest.rsplit_once(',') {
                    Some((url, pid)) => (url.to_owned(), Some(number(&flag, pid, |_| true)?)),
                    None => (rest, None),
                };
                settings.targets.push((name, url, pid));
            }
            "--no-tgt" => settings.tgt = false,
            "--no-fio" => settings.fio = false,
            "--scale" => settings.scale = true,
            "--list" => return Ok(Call::List),
            "--json" => settings.json = true,
            "--help" | "-h" => return Ok(Call::Help),
            other => return Err(format!("unknown argument {other:?}")),
        }
    }
    if settings.loads().is_empty() {
        return Err("no load matches; --list shows them".into());
    }
    if settings.required && !settings.tgt {
        return Err("--required compares with tgt and cannot be used with --no-tgt".into());
    }
    Ok(Call::Run(Box::new(settings)))
}

fn number<T: FromStr>(flag: &str, text: &str, fits: impl FnOnce(&T) -> bool) -> Result<T, String> {
    text.parse().ok().filter(fits).ok_or_else(|| format!("{flag}: {text:?} is not a number in range"))
}

fn pair(flag: &str, text: &str) -> Result<(String, String), String> {
    let (name, rest) = text.split_once('=').ok_or_else(|| format!("{flag} {text:?} is not NAME=..."))?;
    Ok((name.to_owned(), rest.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(words: &[&str]) -> Result<Box<Settings>, String> {
        match parse(words.iter().map(|&word| word.to_owned()))? {
            Call::Run(settings) => Ok(settings),
            Call::Help | Call::List => panic!("{words:?} was parsed as a help or list request"),
        }
    }

    #[test]
    fn errors_name_the_flag() {
        for (line, culprit) in [
            ("--rounds 0", "--rounds"),
            ("--time x", "--time"),
            ("--cold-size 1", "--cold-size"),
            ("--only nothing", "--list"),
            ("--required --only digests", "--list"),
            ("--required --no-tgt", "--no-tgt"),
            ("--format vhd", "--format"),
            ("--target url", "--target"),
            ("--target a=url,x", "--target"),
            ("--size", "--size"),
            ("--fast", "--fast"),
        ] {
            let problem = call(&line.split(' ').collect::<Vec<_>>()).unwrap_err();
            assert!(problem.contains(culprit), "{line}: {problem}");
        }
    }

    #[test]
    fn command_line_flags_filter_workloads() {
        let count = |words: &[&str]| call(words).unwrap().loads().len();
        assert_eq!(count(&[]), LOADS.len());
        assert_eq!(count(&["--quick"]), QUICK.len());
        assert_eq!(count(&["--required"]), 20);
        assert_eq!(count(&["--required", "--only", "randread"]), 5);
        assert_eq!(count(&["--only", "=randread-4k-qd32"]), 1);
    }

    #[test]
    fn variant_and_target_flags_are_parsed() {
        let both = "a=cache=none --io-engine threads";
        let target = "x=iscsi://host/iqn.2026-11.org:a/0,12";
        let settings = call(&["--variant", both, "--variant", "b=--no-control", "--target", target]).unwrap();
        let [a, b] = &settings.builds[..] else { panic!("{settings:?}") };
        assert_eq!(a.disk_options.as_deref(), Some("cache=none"));
        assert_eq!(a.serve_flags, ["--io-engine", "threads"]);
        assert_eq!((&b.disk_options, b.serve_flags.len()), (&None, 1));
        assert_eq!(settings.targets[0].2, Some(12));
    }
}
