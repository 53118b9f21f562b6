//! `ctl stop`.

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use rustix::process::{PidfdFlags, pidfd_open};

use super::CtlContext;
use super::client::Failure;
use crate::http::routes::STOP;
use crate::manager::model::Nothing;
use crate::manager::model::StopServer;

pub(super) fn run(context: &CtlContext, force: bool) -> Result<(), Failure> {
    let request = StopServer { force };
    let show = |_: &Nothing| "the server has stopped".into();
    if context.dry_run {
        return context.post(STOP, &request, show);
    }
    context.once()?;
    context.refuse_save()?;
    // Without a pidfd (Linux 5.3, and a server in this PID namespace), the response has to do.
    let process = context.client.server_process()?.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    let response = context.client.post(STOP, &request);
    // After a failed stop, the server ends too. After a refusal, it does not.
    let ends = match &response {
        Err(Failure::Server { error, .. }) => error.status.is_server_error(),
        other => other.is_ok(),
    };
    if let Some(process) = process.filter(|_| ends) {
        // Only the end of the process releases all its locks.
        let _ = retry_on_intr(|| poll(&mut [PollFd::new(&process, PollFlags::IN)], None));
    }
    context.print(response?, show)
}
