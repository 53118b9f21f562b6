//! The signals that are meant for a supervised program, and that the processes around it must survive.

use std::io;

use procfs::process::Process;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

/// The signals with which services are told to reload, reopen their logs, dump their state or wind down.
const FOR_PROGRAM: [Signal; 6] =
    [Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM, Signal::WINCH];

/// The signals that an owner catches in order to pass them on to its program.
///
/// A signal that is already ignored, as under nohup(1), is left out. The program must inherit it as ignored,
/// and a handler would reset it to the default.
pub fn passed_on() -> Vec<Signal> {
    without_ignored(&FOR_PROGRAM)
}

/// Catches the signals that a service manager, a terminal or killall(1) sends to every process.
pub fn ignore_signals() -> io::Result<Vec<unix::Signal>> {
    let mut caught = without_ignored(&[Signal::TERM, Signal::INT]);
    caught.extend(passed_on());
    let mut handlers = Vec::new();
    for kind in caught {
        handlers.push(signal(SignalKind::from_raw(kind.as_raw()))?);
    }
    Ok(handlers)
}

fn without_ignored(signals: &[Signal]) -> Vec<Signal> {
    let status = Process::myself().and_then(|process| process.status());
    let ignored = status.map_or(0, |status| status.sigign);
    signals.iter().copied().filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0).collect()
}
