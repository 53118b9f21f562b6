//! Tells the SIGHUP of a closed terminal from one that asks for a reload.
//!
//! The sender does not show the difference, because a shell that loses its terminal signals its jobs with
//! kill(2). Nor does the mere lack of a terminal, because a disowned job outlives its terminal and may be
//! reloaded later. So a SIGHUP counts as the terminal's if it arrives just after the terminal has gone.

use std::time::Duration;

use procfs::process::Process;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::tasks;

/// The pause between two looks at the terminal.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a shell may take to signal its jobs after the terminal has gone.
const HANGUP_DELAY: Duration = Duration::from_secs(2);

/// The controlling terminal that this process was started with.
pub(super) struct Terminal {
    /// Finishes when the terminal has been gone for [`HANGUP_DELAY`].
    watch: JoinHandle<()>,
}

impl Terminal {
    /// Returns `None` if this process has no terminal.
    pub(super) fn watch() -> Option<Self> {
        if !is_present() {
            return None;
        }
        let watch = tasks::spawn(async {
            while is_present() {
                sleep(CHECK_INTERVAL).await;
            }
            sleep(HANGUP_DELAY).await;
        });
        Some(Self { watch })
    }

    pub(super) fn has_just_closed(&self) -> bool {
        !self.watch.is_finished() && !is_present()
    }
}

fn is_present() -> bool {
    Process::myself().and_then(|process| process.stat()).is_ok_and(|stat| stat.tty_nr != 0)
}
