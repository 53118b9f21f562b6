//! Reports lost writes to every disk handle that had unflushed writes, not only to the first that flushes.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};

use crate::block::flush_queue::FlushQueue;
use crate::block::{Answer, Cause, IoError, Outcome};

/// The unflushed and lost writes of every clone of a `Disk`, keyed by `Writer::number`.
#[derive(Default)]
struct Table {
    handles: u64,
    writes: u64,
    losses: u64,
    /// The sequence number of each handle's last unflushed write.
    unflushed: FxHashMap<u64, u64>,
    /// The handles whose next flush must report lost writes.
    lost: FxHashSet<u64>,
}

/// Tracks the writes of one disk handle in the shared `Table`.
#[derive(Default)]
pub(super) struct Writer {
    number: u64,
    /// The handle that this one was cloned from. When this handle is dropped, the parent inherits its
    /// unflushed writes.
    parent: Weak<Self>,
    table: Arc<Mutex<Table>>,
    flushes: Arc<FlushQueue>,
}

impl Writer {
    /// Creates the `Writer` for a clone of this disk handle.
    pub(super) fn child(self: &Arc<Self>) -> Arc<Self> {
        let mut table = self.table.lock();
        table.handles += 1;
        let (number, parent) = (table.handles, Arc::downgrade(self));
        Arc::new(Self { number, parent, table: self.table.clone(), flushes: self.flushes.clone() })
    }

    /// Runs a non-durable write, and records it as unflushed.
    pub(super) fn write(self: &Arc<Self>, submit: impl FnOnce() -> Answer) -> Answer {
        let (writer, losses) = (self.clone(), self.table.lock().losses);
        let answer = submit();
        Box::pin(async move {
            let done = answer.await?;
            let mut table = writer.table.lock();
            // Treat this write as lost if a flush has reported a cache loss since the write was submitted.
            // This future may be polled late, so the write may have completed before the cache was lost.
            if table.losses != losses {
                table.lost.insert(writer.number);
            }
            table.writes += 1;
            let write = table.writes;
            table.unflushed.insert(writer.number, write);
            Ok(done)
        })
    }

    /// Flushes the device. Also fails if a flush by another clone of the `Disk` has found that this handle's
    /// writes may be lost, and this handle has not yet reported the loss.
    pub(super) fn flush(self: &Arc<Self>, submit: impl FnOnce() -> Answer + Send + 'static) -> Answer {
        let (writer, table) = (self.clone(), self.table.clone());
        let flush = self.flushes.flush(move || {
            let covers = table.lock().writes;
            let answer = submit();
            Box::pin(async move {
                let result = answer.await;
                let table = &mut *table.lock();
                if result.is_ok() {
                    table.unflushed.retain(|_, write| *write > covers);
                } else if result.as_ref().is_err_and(is_loss) {
                    table.losses += 1;
                    table.lost.extend(table.unflushed.drain().map(|(handle, _)| handle));
                }
                result
            })
        });
        Box::pin(async move {
            let result = flush.await;
            if result.as_ref().err().is_none_or(is_loss) && writer.table.lock().lost.remove(&writer.number) {
                return Err(IoError { request: "flush", outcome: Outcome::Unknown, cause: Cause::CacheLost });
            }
            result
        })
    }
}

const fn is_loss(error: &IoError) -> bool {
    matches!(error.cause, Cause::CacheLost)
}

impl Drop for Writer {
    fn drop(&mut self) {
        let parent = self.parent.upgrade().map(|parent| parent.number);
        let mut table = self.table.lock();
        let (write, lost) = (table.unflushed.remove(&self.number), table.lost.remove(&self.number));
        let Some(parent) = parent else { return };
        if let Some(write) = write {
            let last = table.unflushed.entry(parent).or_default();
            *last = write.max(*last);
        }
        if lost {
            table.lost.insert(parent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::testing::MemoryDevice;
    use crate::block::{BlockDevice as _, Io};

    fn write(writer: &Arc<Writer>, device: &MemoryDevice) -> Answer {
        let io = Io::WriteZeroes { offset: 0, len: 512, may_unmap: false, force_unit_access: false };
        writer.write(|| device.submit(io))
    }

    async fn reports_loss(writer: &Arc<Writer>, device: &MemoryDevice) -> bool {
        let device = device.clone();
        writer.flush(move || device.submit(Io::Flush)).await.is_err_and(|error| is_loss(&error))
    }

    #[tokio::test]
    async fn cache_loss_is_reported_once_to_each_handle_with_unflushed_writes() {
        let (device, root) = (MemoryDevice::new(512, 8), Arc::<Writer>::default());
        let [flushed, first, second, slow, parent] = [(); 5].map(|()| root.child());
        write(&flushed, &device).await.unwrap();
        assert!(!reports_loss(&root, &device).await);
        for writer in [&first, &second, &parent.child()] {
            write(writer, &device).await.unwrap();
        }
        let unpolled = write(&slow, &device);
        device.fail_flush(Cause::CacheLost);
        assert!(reports_loss(&first, &device).await);
        unpolled.await.unwrap();
        for writer in [&second, &slow, &parent] {
            assert!(reports_loss(writer, &device).await);
        }
        for writer in [&root, &flushed, &first, &second, &slow, &parent] {
            assert!(!reports_loss(writer, &device).await);
        }
    }
}
