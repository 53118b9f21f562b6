//! Keeps the events, and who has held each disk, across restarts of the server.
//!
//! The engine has both in memory and remains their one source. The journal gives it what earlier runs have stored,
//! and then copies each change to a file, in the background: a file system that hangs or is full costs history, and
//! never holds up a change.

mod file;

use std::collections::HashMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};

use self::file::{Content, JournalFile};
use super::inventory::Inventory;
use crate::settings::paths::{folder_of, real_name};
use crate::store::StateLocation;
use crate::tasks;
use crate::telemetry::events::{Event, EventKind};
use crate::telemetry::holders::Period;
use crate::volume::rules::index;

const NAME: &str = "history.jsonl";

/// How many servers without a state directory keep their history. Tests start many that never return.
const SHARED_JOURNALS_MAX: usize = 256;

/// How long a start or a stop waits for the file.
const PATIENCE: Duration = Duration::from_secs(2);

/// A save looks at every LUN, so the next one waits this many times as long as it took.
const PAUSE_FACTOR: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Where a server keeps its journal.
pub(crate) struct Place {
    path: PathBuf,
    /// Whether other servers of this user have theirs in the same directory.
    is_shared: bool,
}

impl Place {
    /// The server's state directory, or else its user's, under a name that is derived from `identity`: the
    /// configuration file, or the state of the first disk. It is not beside a disk, because a disk may be given
    /// away, and the history names the server's other disks and hosts.
    pub(crate) fn of(state: &StateLocation, identity: Option<&Path>) -> Option<Self> {
        if let StateLocation::Folder(folder) = state {
            return Some(Self { path: folder.join(NAME), is_shared: false });
        }
        let hash = Sha256::digest(real_name(identity?).as_os_str().as_encoded_bytes());
        let path = index::root()?.join("history").join(format!("{}.jsonl", HEXLOWER.encode(&hash[..8])));
        Some(Self { path, is_shared: true })
    }

    fn open(&self) -> std::io::Result<(JournalFile, Content)> {
        if self.is_shared {
            let folder = folder_of(&self.path);
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
            // Another server may be doing the same.
            drop(file::prune(folder, SHARED_JOURNALS_MAX));
        }
        JournalFile::open(&self.path)
    }
}

#[derive(Debug)]
pub(crate) struct Journal {
    inventory: Arc<Inventory>,
    saved: Mutex<Saved>,
}

/// What the file has.
#[derive(Debug)]
struct Saved {
    file: JournalFile,
    last_event: u64,
    timelines: HashMap<String, Vec<Period>>,
    has_failed: bool,
}

impl Journal {
    /// Gives the server the history at `place`, and keeps it there from now on.
    pub(crate) async fn start(place: Place, inventory: Arc<Inventory>) -> Option<Arc<Self>> {
        let path = place.path.clone();
        let opening = tokio::time::timeout(PATIENCE, tasks::spawn_blocking(move || place.open()));
        let (file, Content { mut events, timelines }) = match opening.await {
            Ok(Ok(Ok(opened))) => opened,
            Ok(Ok(Err(error))) => return without_history(&path, &error.to_string()),
            _ => return without_history(&path, "the file system does not respond"),
        };
        let last_event = events.last().map_or(0, |last| last.number);
        if !events.is_empty() {
            events.push(restart_event(last_event + 1));
        }
        inventory.server.events().restore(events);
        for (address, lun) in inventory.luns() {
            if let Some(earlier) = timelines.get(&lun.naa.to_string()) {
                inventory.server.restore_usage(&address.target, address.number, earlier.clone());
            }
        }
        let saved = Mutex::new(Saved { file, last_event, timelines, has_failed: false });
        let journal = Arc::new(Self { inventory, saved });
        tasks::spawn(journal.clone().follow(last_event));
        Some(journal)
    }

    /// Saves the last events of a server that stops.
    pub(crate) async fn finish(self: Arc<Self>) {
        // A start without this event before it follows a crash.
        self.inventory.server.events().record(EventKind::Health, "", "", "the server stopped");
        drop(tokio::time::timeout(PATIENCE, tasks::spawn_blocking(move || self.save())).await);
    }

    /// Saves after every event. A timeline never changes without one.
    async fn follow(self: Arc<Self>, mut seen: u64) {
        let events = self.inventory.server.events();
        loop {
            events.wait(seen).await;
            seen = events.last();
            let start = Instant::now();
            let journal = self.clone();
            drop(tasks::spawn_blocking(move || journal.save()).await);
            tokio::time::sleep((start.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }

    /// Blocks.
    fn save(&self) {
        let mut saved = self.saved.lock();
        let is_whole = saved.file.needs_replacing();
        let events = self.inventory.server.events().after(if is_whole { 0 } else { saved.last_event });
        let Some(last_event) = events.last().map(|last| last.number) else { return };
        let mut timelines = self.timelines();
        if !is_whole {
            timelines.retain(|disk, periods| saved.timelines.get(disk) != Some(periods));
        }
        let content = Content { events, timelines };
        let written = if is_whole { saved.file.replace(&content) } else { saved.file.append(&content) };
        if let Err(error) = written {
            if !std::mem::replace(&mut saved.has_failed, true) {
                tracing::warn!(file = %saved.file.path().display(), %error, "cannot store the latest events");
            }
            return;
        }
        if is_whole {
            saved.timelines.clear();
        }
        saved.timelines.extend(content.timelines);
        saved.last_event = last_event;
        saved.has_failed = false;
    }

    /// The timelines of the disks that have had a holder.
    fn timelines(&self) -> HashMap<String, Vec<Period>> {
        let mut timelines = HashMap::new();
        for (address, lun) in self.inventory.luns() {
            let usage = self.inventory.server.usage(&address.target, address.number).unwrap_or_default();
            if !usage.periods.is_empty() {
                timelines.insert(lun.naa.to_string(), usage.periods);
            }
        }
        timelines
    }
}

fn restart_event(number: u64) -> Event {
    let mut event =
        Event::new(EventKind::Health, String::new(), String::new(), "the server started again".into());
    event.number = number;
    event
}

fn without_history(path: &Path, reason: &str) -> Option<Arc<Journal>> {
    tracing::info!(file = %path.display(), reason, "events will not survive a restart; set `state` to keep them");
    None
}
