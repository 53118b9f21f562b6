//! Finds the process at the other end of a local connection.
//!
//! `SO_PEERCRED` would name the process that began to listen. That may be systemd, or the parent that a daemon has
//! left behind.

use std::io::IoSliceMut;
use std::os::fd::AsRawFd;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, UnixCredentials, recvmsg};
use procfs::process::FDTarget;

/// A running process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// The first 15 bytes of its program's name.
    pub name: String,
    pub(crate) id: i32,
    /// In clock ticks since the boot. It tells the process from a later one with its ID.
    pub(crate) start_time: u64,
}

impl Process {
    fn read(process: &procfs::process::Process) -> Option<Self> {
        let status = process.stat().ok()?;
        Some(Self { name: status.comm, id: status.pid, start_time: status.starttime })
    }
}

/// The process that has sent the next unread bytes of the Unix `socket`, which must have had `SO_PASSCRED` since
/// before it connected. Waits for them, and leaves them unread. `None` if the process is in a PID namespace that
/// this one cannot see.
pub fn sender(socket: &impl AsRawFd) -> Option<Process> {
    // rustix cannot represent the process ID 0, which stands for a process out of sight.
    let mut control = nix::cmsg_space!(UnixCredentials);
    let mut byte = [0];
    let mut data = [IoSliceMut::new(&mut byte)];
    let received =
        recvmsg::<()>(socket.as_raw_fd(), &mut data, Some(&mut control), MsgFlags::MSG_PEEK).ok()?;
    for message in received.cmsgs().ok()? {
        if let ControlMessageOwned::ScmCredentials(credentials) = message {
            return Process::read(&procfs::process::Process::new(credentials.pid()).ok()?);
        }
    }
    None
}

/// A process that has the socket `inode` open, among those that are `wanted`. The kernel shows that only to the
/// process's own user and to root.
pub fn holder(inode: u64, wanted: impl Fn(&Process) -> bool) -> Option<Process> {
    for process in procfs::process::all_processes().ok()?.flatten() {
        let Some(found) = Process::read(&process).filter(&wanted) else { continue };
        let mut descriptors = process.fd().into_iter().flatten().flatten();
        if descriptors.any(|descriptor| matches!(descriptor.target, FDTarget::Socket(open) if open == inode))
        {
            return Some(found);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn sender_and_holder_are_this_process_and_the_data_stays() {
        let (mut near, mut far) = UnixStream::pair().unwrap();
        rustix::net::sockopt::set_socket_passcred(&near, true).unwrap();
        far.write_all(b"x").unwrap();
        let found = sender(&near).unwrap();
        assert_eq!(found.id.unsigned_abs(), std::process::id());
        let mut byte = [0];
        near.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"x");

        let inode = rustix::fs::fstat(&far).unwrap().st_ino;
        assert_eq!(holder(inode, |process| *process == found).as_ref(), Some(&found));
        assert_eq!(holder(inode, |_| false), None);
    }
}
