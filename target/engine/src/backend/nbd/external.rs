//! An NBD server that this process did not start.

use std::io;
use std::num::NonZeroU128;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use lunkeep_host::peer::Process;
use lunkeep_host::{Answer, instance};

use super::url::NbdUrl;
use super::{CONNECT_TIMEOUT, PROBE_INTERVAL, Server, WRITE_PAUSE, peer};
use crate::store::nbd_writes::{self, WriteRecord};
use crate::store::write_cache::WriteCache;

pub(super) struct External {
    url: NbdUrl,
    /// Random for each connection, because the server may have lost its cache between connections.
    cache_id: Option<NonZeroU128>,
    write_cache: Option<WriteCache>,
    /// `None` for a read-only LUN.
    record: Option<WriteRecord>,
    /// The backend has been dropped, so the record may belong to another connection.
    is_dropped: AtomicBool,
}

fn advice(record: &Path) -> String {
    format!("Restart the NBD server, then delete {}", record.display())
}

/// Waits until no write of the connection in `record` can land. Such a write would pass a fence, and could
/// overwrite newer data. Blocks.
pub(super) fn await_previous(url: &NbdUrl, record: &Path) -> io::Result<()> {
    let until = Instant::now() + CONNECT_TIMEOUT;
    while let Some(previous) = nbd_writes::unanswered(record)?
        && peer::has_finished(url, &previous) != Answer::Yes
    {
        if Instant::now() > until {
            let cause =
                "the NBD server may still perform writes that were in flight when this LUN was last served";
            return Err(io::Error::other(format!("{cause}. {}", advice(record))));
        }
        std::thread::sleep(PROBE_INTERVAL);
    }
    Ok(())
}

impl External {
    /// `process` is the server, if it is known. Otherwise nothing shows whether it has restarted.
    pub(super) fn new(
        url: &NbdUrl,
        process: Option<&Process>,
        cache_id: Option<NonZeroU128>,
        record: Option<WriteRecord>,
    ) -> Self {
        let id = process.and_then(instance::of_process);
        let write_cache = id.map(|id| WriteCache { id, qemu: None, has_lost_writes: false });
        Self { url: url.clone(), cache_id, write_cache, record, is_dropped: AtomicBool::new(false) }
    }

    fn count(&self, change: isize, pause: Duration) -> io::Result<()> {
        let Some(record) = &self.record else { return Ok(()) };
        if self.is_dropped.load(Ordering::Acquire) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        record.count(change, pause).inspect_err(|error| {
            tracing::error!(%error, "cannot write {}, which NBD writes need", record.path.display());
        })
    }
}

impl Server for External {
    fn cache_id(&self) -> Option<NonZeroU128> {
        self.cache_id
    }

    fn write_cache(&self) -> Option<WriteCache> {
        self.write_cache.clone()
    }

    fn count_writes(&self, change: isize) -> io::Result<()> {
        self.count(change, WRITE_PAUSE)
    }

    fn kill(&self) {
        self.is_dropped.store(true, Ordering::Release);
    }

    fn wait(&self, _is_orderly: bool) -> Result<(), String> {
        drop(self.count(0, Duration::ZERO));
        Ok(())
    }

    fn finish(&self, writes: isize) -> Result<(), String> {
        let Some(WriteRecord { path, peer, .. }) = &self.record else { return Ok(()) };
        let is_deleted = path.try_exists().is_ok_and(|it| !it) && path.parent().is_some_and(Path::exists);
        if !is_deleted && peer::has_finished(&self.url, peer) != Answer::Yes {
            return Err(advice(path));
        }
        drop(self.count(-writes, Duration::ZERO));
        Ok(())
    }
}
