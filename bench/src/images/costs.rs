//! System calls per request, a metric that does not depend on machine load. `strace -c` counts them in two
//! runs, one with twice as many requests. The difference excludes process startup and exit.

use std::process::Command;

use lunkeep_tests::foreign;

use super::loads::Load;
use super::run::output;

/// Costs per request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Costs {
    /// All system calls.
    pub(crate) calls: f64,
    /// Calls to `fsync` and `fdatasync`.
    pub(crate) syncs: f64,
}

/// A process's total system calls, and its sync calls.
type Calls = (u64, u64);

/// Measures the costs of `load`. `prepare` sets up a run with the given number of requests, and returns its
/// command.
pub(crate) fn count(
    load: &Load,
    mut prepare: impl FnMut(u64) -> Result<Command, String>,
) -> Result<Costs, String> {
    // Keep the request count low, because strace stops the process twice per call. Make the count a multiple
    // of the flush interval.
    let requests = 192.min(load.count / 2 / 16 * 16).max(16);
    let mut counted = |requests| traced(&prepare(requests)?);
    let (less, more) = (counted(requests)?, counted(2 * requests)?);
    let each = |less: u64, more: u64| {
        let difference = u32::try_from(more.saturating_sub(less)).unwrap_or(u32::MAX);
        f64::from(difference) / f64::from(u32::try_from(requests).unwrap_or(u32::MAX))
    };
    Ok(Costs { calls: each(less.0, more.0), syncs: each(less.1, more.1) })
}

fn traced(command: &Command) -> Result<Calls, String> {
    let mut strace = foreign::command("strace");
    // The summary goes to stderr, after the program's own output.
    strace.args(["-f", "-c", "-qq"]).arg(command.get_program()).args(command.get_args());
    let (_, summary) = output(&mut strace)?;
    // "% time  seconds  usecs/call  calls  [errors]  syscall"
    let mut counts = (0, 0);
    for line in summary.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (Some(calls), Some(name)) =
            (words.get(3).and_then(|word| word.parse::<u64>().ok()), words.last())
        else {
            continue;
        };
        if *name != "total" && words.first().is_some_and(|word| word.parse::<f64>().is_ok()) {
            counts.0 += calls;
            counts.1 += if matches!(*name, "fdatasync" | "fsync") { calls } else { 0 };
        }
    }
    if counts.0 == 0 { Err(format!("strace said {summary:?}")) } else { Ok(counts) }
}
