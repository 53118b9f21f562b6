//! The signals that end a long-running command, and those that it passes on to its COMMAND.
//!
//! Every wait goes through one of three methods, according to what is lost if the wait is cut short:
//!
//! | Lost | Example | Method | The wait ends |
//! |---|---|---|---|
//! | Nothing | A login, a standby | [`Signals::unless_stopped`] | At the first signal |
//! | Other nodes' time | Leaving a lock's queue, a logout | [`Signals::tidy`] | Shortly after the first signal |
//! | Data | The final flush | [`Signals::second`] | At the second signal |

mod terminal;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use rustix::process::Signal;
use signal_hook::iterator::backend::SignalDelivery;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout};

use super::failure::Failure;
use super::output;
use crate::supervisor::passed_on;
use terminal::Terminal;

/// How long a step of an exit may take before the user is told how to end it.
const NOTE_AFTER: Duration = Duration::from_secs(2);
/// How long a step that only tidies up may delay the exit after a signal. A healthy target needs milliseconds.
const TIDYING: Duration = Duration::from_millis(1500);
/// Requests to stop that arrive within this interval count as one, because timeout(1) signals both its child
/// and its process group.
const SAME_SIGNAL: Duration = Duration::from_millis(100);
/// The `si_code` of a signal that a terminal has caused (sigaction(2)).
const SI_KERNEL: i32 = 0x80;

/// A signal that has arrived.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub(super) signal: Signal,
    /// The terminal has sent it, to every process of its foreground group.
    pub(super) is_from_terminal: bool,
}

/// What a signal asks for.
pub(super) enum Wish {
    Stop,
    /// The signal is meant for COMMAND.
    PassOn(Arrival),
}

/// The signals that this process receives.
pub(super) struct Signals {
    /// Unlike tokio's signals, this tells where a signal came from.
    delivery: SignalDelivery<UnixStream, WithRawSiginfo>,
    arrivals: VecDeque<Arrival>,
    terminal: Option<Terminal>,
    /// When the last request to stop was received.
    last_stop: Option<Instant>,
    /// A wait has been cut short, so the orderly exit has ended.
    is_forced: bool,
}

impl Signals {
    /// Listens for SIGINT and SIGTERM.
    pub(super) fn listen() -> Result<Self, Failure> {
        Self::listen_also_for(Vec::new(), None)
    }

    /// Also listens for the signals that are meant for COMMAND, and for the closing of the terminal.
    pub(super) fn listen_as_supervisor() -> Result<Self, Failure> {
        Self::listen_also_for(passed_on(), Terminal::watch())
    }

    /// Also ignores SIGUSR1 and SIGUSR2, which tools such as logrotate send to services.
    pub(super) fn listen_as_daemon() -> Result<Self, Failure> {
        Self::listen_also_for(vec![Signal::USR1, Signal::USR2], None)
    }

    fn listen_also_for(mut signals: Vec<Signal>, terminal: Option<Terminal>) -> Result<Self, Failure> {
        signals.extend([Signal::INT, Signal::TERM]);
        let delivery =
            catch(&signals).map_err(|error| Failure::local(format!("cannot listen for signals: {error}")))?;
        Ok(Self { delivery, arrivals: VecDeque::new(), terminal, last_stop: None, is_forced: false })
    }

    /// Waits for the next signal while COMMAND runs. Cancel-safe.
    pub(super) async fn wish(&mut self) -> Wish {
        loop {
            let arrival = self.arrival().await;
            let stops = match arrival.signal {
                Signal::INT | Signal::TERM => true,
                // Both the shell and the kernel report a closed terminal, and neither means to skip the flush.
                Signal::HUP if self.is_hangup(arrival) => !self.is_stopping(),
                // A resized window must not reach a service that takes SIGWINCH as a request to stop.
                Signal::WINCH if arrival.is_from_terminal => false,
                _ => return Wish::PassOn(arrival),
            };
            if stops && self.count_stop() {
                return Wish::Stop;
            }
        }
    }

    /// Waits for the next request to stop while no COMMAND runs. Cancel-safe.
    pub(super) async fn next(&mut self) {
        loop {
            let Wish::PassOn(Arrival { signal, .. }) = self.wish().await else { return };
            // SIGQUIT is how some services are stopped. The others are dropped, because a reload that is
            // sent to every node must not end the standbys.
            if signal != Signal::QUIT {
                let number = signal.as_raw();
                output::note(format_args!("note: signal {number} is ignored, because no command is running"));
            } else if self.count_stop() {
                return;
            }
        }
    }

    /// Runs `step`, unless a request to stop has arrived or arrives first.
    pub(super) async fn unless_stopped<T>(&mut self, step: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.first() => None,
            done = step => Some(done),
        }
    }

    /// Runs a step that loses no data if it is cut short. After a request to stop, the step has only a moment
    /// left. Returns `None` if it was cut short, or was skipped because an earlier one was.
    pub(super) async fn tidy<T>(&mut self, step: impl Future<Output = T>) -> Option<T> {
        self.tidy_after(Duration::ZERO, step).await
    }

    /// Like [`Self::tidy`], for a step that is known to wait for `delay` first.
    pub(super) async fn tidy_after<T>(
        &mut self,
        delay: Duration,
        step: impl Future<Output = T>,
    ) -> Option<T> {
        if self.is_forced {
            return None;
        }
        let impatience = async {
            self.first().await;
            drop(timeout(delay + TIDYING, self.next()).await);
        };
        tokio::select! {
            biased;
            done = step => return Some(done),
            () = impatience => {}
        }
        self.is_forced = true;
        None
    }

    /// Waits until a second signal arrives. The first signal, which may have arrived before this call, only
    /// requests the orderly exit that is already in progress.
    pub(super) async fn second(&mut self) {
        self.first().await;
        if timeout(NOTE_AFTER, self.next()).await.is_err() {
            output::note("waiting for the target or a client; another signal exits at once, without a flush");
            self.next().await;
        }
        self.is_forced = true;
    }

    /// Whether a request to stop has been received.
    pub(super) const fn is_stopping(&self) -> bool {
        self.last_stop.is_some()
    }

    /// Whether a wait has been cut short, so that no further step may wait.
    pub(super) const fn is_forced(&self) -> bool {
        self.is_forced
    }

    async fn first(&mut self) {
        if !self.is_stopping() {
            self.next().await;
        }
    }

    /// Records a request to stop, and returns `false` if it merely repeats the last one.
    fn count_stop(&mut self) -> bool {
        if self.last_stop.is_some_and(|last| last.elapsed() < SAME_SIGNAL) {
            return false;
        }
        self.last_stop = Some(Instant::now());
        true
    }

    fn is_hangup(&self, arrival: Arrival) -> bool {
        arrival.is_from_terminal || self.terminal.as_ref().is_some_and(Terminal::has_just_closed)
    }

    async fn arrival(&mut self) -> Arrival {
        loop {
            if let Some(arrival) = self.arrivals.pop_front() {
                return arrival;
            }
            // The handler writes a byte for each signal. The read cannot fail, because `delivery` owns both ends.
            drop(self.delivery.get_read_mut().read_u8().await);
            for info in self.delivery.pending() {
                if let Some(signal) = Signal::from_named_raw(info.si_signo) {
                    self.arrivals.push_back(Arrival { signal, is_from_terminal: info.si_code == SI_KERNEL });
                }
            }
        }
    }
}

fn catch(signals: &[Signal]) -> io::Result<SignalDelivery<UnixStream, WithRawSiginfo>> {
    let (reader, writer) = UnixStream::pair()?;
    let numbers = signals.iter().map(|signal| signal.as_raw());
    SignalDelivery::with_pipe(reader, writer.into_std()?, WithRawSiginfo, numbers)
}
