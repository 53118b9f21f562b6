//! The VHDX images that this process is writing. A library user may create a child of one, and passes only
//! its identity to do so.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use uuid::Uuid;

/// An image's data write GUID and its `started` flag.
type Entry = (Uuid, Weak<AtomicBool>);

fn writers() -> MutexGuard<'static, Vec<Entry>> {
    static WRITERS: Mutex<Vec<Entry>> = Mutex::new(Vec::new());
    WRITERS.lock()
}

/// Sets `started` until the image with the identity `id` gets a child.
pub(super) fn register(id: Uuid, started: &Arc<AtomicBool>) {
    let mut writers = writers();
    writers.retain(|(_, started)| started.strong_count() > 0);
    writers.push((id, Arc::downgrade(started)));
    started.store(true, Ordering::Release);
}

/// Makes the next write to the image with the identity `id` change that identity.
pub(super) fn expire(id: Uuid) {
    for (_, started) in writers().extract_if(.., |(known, _)| *known == id) {
        started.upgrade().inspect(|started| started.store(false, Ordering::Release));
    }
}
