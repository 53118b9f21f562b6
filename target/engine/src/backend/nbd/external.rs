//! An NBD server that this process did not start.

use std::io::{self, ErrorKind};
use std::num::NonZeroU128;
use std::os::unix::fs::MetadataExt as _;

use super::url::NbdUrl;
use super::{CONNECT_TIMEOUT, Server, handshake};
use crate::backend::file::HostEnvironment;
use crate::image::Environment as _;
use crate::store::unflushed::WriteCache;

pub(super) struct External {
    url: NbdUrl,
    /// Random for each connection, because the server may have lost its cache between connections.
    cache_id: Option<NonZeroU128>,
    write_cache: Option<WriteCache>,
}

impl External {
    /// A server that restarts creates its Unix socket again. Over TCP, nothing shows a restart.
    pub(super) fn new(url: &NbdUrl, cache_id: Option<NonZeroU128>) -> Self {
        let write_cache = url.socket().and_then(|socket| socket.metadata().ok()).map(|socket| WriteCache {
            id: format!(
                "{}/{}.{}.{}",
                HostEnvironment.boot_id(),
                socket.ino(),
                socket.mtime(),
                socket.mtime_nsec()
            ),
            qemu: None,
            has_lost_writes: false,
        });
        Self { url: url.clone(), cache_id, write_cache }
    }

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

    fn write_cache(&self) -> Option<WriteCache> {
        self.write_cache.clone()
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
