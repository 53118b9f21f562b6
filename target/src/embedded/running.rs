//! One run of the server, from a start to a stop.
//!
//! The server has its own tokio runtime, which only its own thread creates, drives and drops. The caller waits on
//! plain channels, which works both inside and outside another runtime.

use std::io::{self, ErrorKind};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use lunkeep_common::name::IscsiName;
use tokio::runtime::{self, Handle};
use tokio::sync::oneshot;

use super::error;
use super::plan::Plan;
use crate::server::{Server, ServerHandle};
use crate::volume::lun::Prepared;

/// How long a stop waits for I/O in flight.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

const BIND_RETRIES: u32 = 100;
const BIND_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Running {
    pub(super) started: Started,
    /// Dropping it stops the server.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<io::Result<()>>,
}

/// What the server's thread reports once initiators can log in.
#[derive(Debug)]
pub(super) struct Started {
    pub(super) name: IscsiName,
    pub(super) server: ServerHandle,
    runtime: Handle,
}

impl Running {
    pub(super) fn start(plan: Arc<Plan>) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (report, reported) = mpsc::channel();
        let thread = thread::Builder::new().name("lunkeep-target".into());
        let thread = thread.spawn(move || run(&plan, &report, stopped))?;
        match reported.recv() {
            Ok(started) => Ok(Self { started, stop, thread }),
            Err(_) => Err(join(thread).err().unwrap_or_else(panicked)),
        }
    }

    /// Runs `work` on the server's runtime, and blocks until it has ended.
    pub(super) fn wait_for<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> io::Result<T> {
        let (report, reported) = mpsc::channel();
        self.started.runtime.spawn(async move { drop(report.send(work.await)) });
        reported.recv().map_err(|_| panicked())
    }

    /// Ends the sessions, and returns once the disks are flushed and the images are closed.
    pub(super) fn stop(self) -> io::Result<()> {
        drop(self.stop);
        join(self.thread)
    }
}

fn join(thread: JoinHandle<io::Result<()>>) -> io::Result<()> {
    thread.join().map_err(|_| panicked())?
}

/// The panic's own message has already been printed.
fn panicked() -> io::Error {
    io::Error::other("internal error: the embedded target has panicked")
}

fn run(plan: &Plan, report: &mpsc::Sender<Started>, stopped: oneshot::Receiver<()>) -> io::Result<()> {
    let runtime = runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let prepared = plan.open()?;
    let served = runtime.block_on(serve(plan, &prepared, report, stopped));
    // No background task may use a disk while it is closed.
    drop(runtime);
    served.and(plan.close(&prepared))
}

async fn serve(
    plan: &Plan,
    prepared: &Prepared,
    report: &mpsc::Sender<Started>,
    stopped: oneshot::Receiver<()>,
) -> io::Result<()> {
    let server = start_server(plan, prepared).await?;
    let name = prepared.targets[0].name.clone();
    drop(report.send(Started { name, server: server.handle(), runtime: Handle::current() }));
    drop(stopped.await);
    if server.shutdown(SHUTDOWN_TIMEOUT).await.complete {
        return Ok(());
    }
    Err(io::Error::new(ErrorKind::TimedOut, "the target has stopped, but some of its I/O has not completed"))
}

/// A child process that another thread is just starting has copies of all sockets until it calls `exec`. So the
/// listener of the previous run can outlive that run for a moment.
async fn start_server(plan: &Plan, prepared: &Prepared) -> io::Result<Server> {
    let mut retries = 0;
    loop {
        match Server::start(plan.server_config(prepared)?).await.map_err(error::of_start) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && retries < BIND_RETRIES => retries += 1,
            outcome => return outcome,
        }
        tokio::time::sleep(BIND_PAUSE).await;
    }
}
