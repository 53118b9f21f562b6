//! The supervisor process of one program of a group, called the warden.
//!
//! The warden writes the stop record and loads the program, because both may wait for a disk, which the guard
//! must never do.

use std::io::{self, PipeReader, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as Socket;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::launch::Launch;
use super::record::Record;
use crate::supervisor;

/// A warden's control socket, and the output of its program.
pub(super) type Subreaper = (Socket, PipeReader);

/// The program for a warden to start, and the stop record to write first.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Program {
    pub(super) launch: Launch,
    pub(super) record: Option<Box<(PathBuf, Record)>>,
}

/// Starts a supervisor process (warden). Blocks until `exec` completes, which on a slow disk can outlast the
/// guard's lease.
pub(super) fn start() -> io::Result<Subreaper> {
    let (ours, theirs) = Socket::pair()?;
    ours.set_nonblocking(true)?;
    let (reader, writer) = io::pipe()?;
    let mut command = supervisor::own_program("warden");
    command.process_group(0).stdin(OwnedFd::from(theirs)).stdout(writer.try_clone()?).stderr(writer);
    command.spawn()?;
    Ok((ours, reader))
}

/// Whether the supervisor process (warden) is alive and still waiting for a program to run. In that state, a
/// read from its socket would block.
pub(super) fn waits((socket, _): &Subreaper) -> bool {
    matches!((&*socket).read(&mut [0]), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

/// Runs the subreaper process of one program. Standard input is a socket to the watchdog that started it.
///
/// # Errors
/// Fails if standard input is not a socket, or the process cannot become a subreaper.
pub fn main() -> io::Result<()> {
    supervisor::serve(|Program { launch, record }| {
        record.as_deref().map_or(Ok(()), |(path, record)| record.write(path))?;
        launch.spawn(|_| {})
    })
}
