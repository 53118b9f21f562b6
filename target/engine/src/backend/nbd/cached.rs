//! Reads a qcow2 image from the page cache, without a request to QEMU.
//!
//! QEMU writes data to the page cache before it replies, and keeps only tables in its memory. So the file is right
//! while [no change of the tables is unflushed](Connection::table_version).

use std::sync::{Arc, Weak};

use super::connection::Connection;
use super::job::{Action, Job};
use crate::backend::backoff::Skips;
use crate::backend::file::HostFile;
use crate::backend::job::{INLINE_MAX, SKIPS_AFTER_MISS};
use crate::image::BlockFile as _;
use crate::image::qcow2::Tables;
use crate::reactor::{self, Call};

/// The image that QEMU exports.
pub(in crate::backend) struct CachedImage {
    file: Weak<HostFile>,
    storage: u64,
    tables: Tables,
    skips: Skips,
}

impl CachedImage {
    pub(in crate::backend) fn new(file: &Arc<HostFile>, tables: Tables) -> Arc<Self> {
        let storage = file.storage().id.map_or(0, u64::from);
        Arc::new(Self { file: Arc::downgrade(file), storage, tables, skips: Skips::default() })
    }

    /// Tries a read on the event loop, or passes it to QEMU.
    pub(super) fn submit(self: &Arc<Self>, connection: &Arc<Connection>, offset: u64, job: Job) {
        if job.len() <= INLINE_MAX as u64
            && !self.skips.take()
            && let Some(version) = connection.table_version()
        {
            let (image, connection) = (self.clone(), connection.clone());
            return reactor::defer(Box::new(Read { image, connection, version, offset, job }));
        }
        connection.submit(job);
    }
}

struct Read {
    image: Arc<CachedImage>,
    connection: Arc<Connection>,
    version: u64,
    offset: u64,
    job: Job,
}

impl Call for Read {
    fn storage(&self) -> u64 {
        self.image.storage
    }

    fn run(self: Box<Self>, _: bool) {
        let Self { image, connection, version, offset, mut job } = *self;
        let is_read = match (&mut job.action, image.file.upgrade()) {
            (Action::Read { buffer, .. }, Some(file)) => {
                image.tables.read_cached(&*file, buffer, offset).is_some()
            }
            _ => false,
        };
        match job.action {
            Action::Read { buffer, done } if is_read && connection.table_version() == Some(version) => {
                done.complete(Ok(buffer));
            }
            _ => {
                image.skips.set(SKIPS_AFTER_MISS);
                connection.submit(job);
            }
        }
    }

    fn hand_over(self: Box<Self>) {
        self.connection.submit(self.job);
    }
}
