//! An NBD server that this process did not start.

use std::io::{self, ErrorKind};
use std::num::NonZeroU128;

use super::url::NbdUrl;
use super::{CONNECT_TIMEOUT, Server, handshake};

pub(super) struct External {
    pub(super) url: NbdUrl,
    /// Random for each connection, because the server may have lost its cache between connections.
    pub(super) cache_id: Option<NonZeroU128>,
}

impl External {
    /// Succeeds if the server accepts another client.
    fn probe(&self) -> io::Result<()> {
        let socket = self.url.connect(CONNECT_TIMEOUT)?;
        socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        handshake::greet_and_abort(&mut &socket)
    }
}

impl Server for External {
    fn cache_id(&self) -> Option<NonZeroU128> {
        self.cache_id
    }

    /// NBD cannot cancel a request, and the end of a connection proves nothing: `qemu-nbd` closes it before its
    /// writes have completed. A server that admits one client has finished once it admits the next, or has
    /// exited. After a timeout a refusal does not show that it has exited, because a firewall may be refusing.
    fn has_finished(&self, has_timed_out: bool) -> bool {
        let is_absent =
            |error: io::Error| matches!(error.kind(), ErrorKind::ConnectionRefused | ErrorKind::NotFound);
        self.probe().err().is_none_or(|error| !has_timed_out && is_absent(error))
    }
}
