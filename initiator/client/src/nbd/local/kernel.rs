//! The kernel's NBD client, configured through netlink (`linux/nbd-netlink.h`).
//!
//! The kernel gets a socket to this process, not to the server. A sender that is blocked on a frozen server
//! holds the lock that a disconnect needs (`tx_lock` in `nbd.c`), and only closing the other end of its
//! socket releases it.

use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use super::netlink::{Family, attribute, nested, string, value};
use super::program;
use super::session::Session;

const CMD_CONNECT: u8 = 1;
const CMD_DISCONNECT: u8 = 2;
const CMD_RECONFIGURE: u8 = 3;
const ATTR_INDEX: u16 = 1;
const ATTR_SIZE_BYTES: u16 = 2;
const ATTR_BLOCK_SIZE_BYTES: u16 = 3;
const ATTR_SERVER_FLAGS: u16 = 5;
const ATTR_SOCKETS: u16 = 7;
const ATTR_BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;

const RELAY_BUFFER_LEN: usize = 256 * 1024;

/// Returns NBD's netlink family, or `None` if the kernel has no usable NBD in this network namespace.
pub(super) fn family() -> Option<Family> {
    // Require Linux 5.14. Earlier kernels lack `ATTR_BACKEND_IDENTIFIER`, which is needed to find the device
    // again.
    let system = rustix::system::uname();
    let release = system.release().to_string_lossy();
    let version: Vec<u32> = release.split(['.', '-']).map_while(|number| number.parse().ok()).collect();
    if version.as_slice() < [5, 14].as_slice() {
        return None;
    }
    Family::find("nbd").ok().or_else(|| {
        program("modprobe").arg("nbd").output().ok()?;
        Family::find("nbd").ok()
    })
}

/// Connects an unused NBD device. Its I/O makes progress while the returned future is polled, and new
/// requests fail once the future is dropped.
pub(super) fn attach(
    family: &Family,
    id: &str,
    Session { stream: mut server, export }: Session,
) -> io::Result<(PathBuf, impl Future<Output = io::Error> + use<>)> {
    let (ours, kernels) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    let mut ours = tokio::net::UnixStream::from_std(ours)?;
    let socket = attribute(SOCK_FD, &kernels.as_raw_fd().to_ne_bytes());
    // Set no timeout attribute, so that requests wait for as long as the server takes.
    let attributes = [
        attribute(ATTR_SIZE_BYTES, &export.size.to_ne_bytes()),
        attribute(ATTR_BLOCK_SIZE_BYTES, &u64::from(export.min_block).to_ne_bytes()),
        // These flags make the kernel send flushes and FUA (`nbd_parse_flags`).
        attribute(ATTR_SERVER_FLAGS, &u64::from(export.flags).to_ne_bytes()),
        nested(ATTR_SOCKETS, &nested(SOCK_ITEM, &socket)),
        string(ATTR_BACKEND_IDENTIFIER, id),
    ];
    let reply = family.call(CMD_CONNECT, &attributes.concat());
    let reply = reply.map_err(|error| io::Error::other(format!("cannot connect an NBD device: {error}")))?;
    let index = u32::from_ne_bytes(value(&reply, ATTR_INDEX)?);
    let relay = async move {
        let len = RELAY_BUFFER_LEN;
        let copied = tokio::io::copy_bidirectional_with_sizes(&mut ours, &mut server, len, len).await;
        copied.err().unwrap_or_else(|| io::Error::other("the NBD device was disconnected"))
    };
    Ok((Path::new("/dev").join(format!("nbd{index}")), relay))
}

/// Disconnects NBD device `index` if it is still connected with the backend identifier `id`. This fails its
/// requests in flight. The device node is not opened, because `open` can block on those requests.
pub(super) fn detach(index: u32, id: &str) -> io::Result<()> {
    let (family, index) = (Family::find("nbd")?, attribute(ATTR_INDEX, &index.to_ne_bytes()));
    // An empty reconfiguration changes nothing, but fails if the device is already disconnected. Such a
    // device may be freed and reused at any moment, so it must be left alone.
    match family.call(CMD_RECONFIGURE, &[index.clone(), string(ATTR_BACKEND_IDENTIFIER, id)].concat()) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        checked => checked.and_then(|_| family.call(CMD_DISCONNECT, &index)).map(drop),
    }
}
