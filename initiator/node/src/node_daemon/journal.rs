//! The event log: a file of JSON lines, recent events in memory, a feed for subscribers, and the daemon's
//! log.
//!
//! The file is written from a queue, so a hung disk does not stop the daemon.

use std::collections::{HashMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lunkeep_console::{Queue, Sink};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

use super::policy::EventKind;
use crate::limits::{JOURNAL_KEPT, JOURNAL_LEN_MAX, OUTPUT_LINES_MAX, OUTPUT_WINDOW};

/// An event, as it is stored and sent to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Unix time in milliseconds.
    pub time: u64,
    pub node: String,
    #[serde(flatten, with = "kind_fields")]
    pub event: EventKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// Serializes a kind as `event` and, if it has one, `subtype` (docs/reference/output.md).
mod kind_fields {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::EventKind;

    #[derive(Serialize, Deserialize)]
    struct Fields {
        event: EventKind,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subtype: Option<EventKind>,
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(super) fn serialize<S: Serializer>(kind: &EventKind, serializer: S) -> Result<S::Ok, S::Error> {
        let event = kind.general();
        Fields { event, subtype: Some(*kind).filter(|kind| *kind != event) }.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<EventKind, D::Error> {
        Fields::deserialize(deserializer).map(|fields| fields.subtype.unwrap_or(fields.event))
    }
}

/// The `tracing` target of events.
pub const LOG_TARGET: &str = "lunkeep_initiator::events";

/// Approximate limit, in bytes, on the events that are queued for writing to the log file.
const BACKLOG_MAX: usize = 4 << 20;

/// Approximate size of a record without its detail.
const RECORD_OVERHEAD: usize = 256;

/// How many refusals in a row are stored. After that, one attempt is stored every [`RETRY_NOTE_PAUSE`], so
/// that retries do not displace all other events.
const RETRIES_STORED: u32 = 10;
const RETRY_NOTE_PAUSE: Duration = Duration::from_secs(60);

struct Writer {
    path: PathBuf,
    file: File,
    len: u64,
    /// The last line is incomplete, after a full disk or a power loss.
    torn: bool,
    is_failing: bool,
}

#[derive(Default)]
struct Inner {
    recent: VecDeque<Entry>,
    /// For each group: the start of the current rate-limit window for program output, and the lines in it.
    output: HashMap<String, (Instant, u32)>,
    /// Events so far, by kind, group and resource.
    counts: HashMap<(EventKind, String, Option<String>), u64>,
    /// By group: why its last claim was refused.
    refusals: HashMap<String, String>,
    /// By group: how often that refusal has been repeated, and when it was last stored.
    retries: HashMap<String, (u32, Instant)>,
}

impl Inner {
    /// Whether the event is one more attempt of a claim that keeps being refused for the same reason.
    fn is_surplus(&mut self, record: &Entry, is_repeat: bool) -> bool {
        let Some(group) = &record.group else { return false };
        let is_limited = |(count, stored): &(u32, Instant)| {
            *count >= RETRIES_STORED && stored.elapsed() < RETRY_NOTE_PAUSE
        };
        match record.event {
            EventKind::Claiming => self.retries.get(group).is_some_and(is_limited),
            EventKind::Refused if is_repeat => {
                let retries = self.retries.entry(group.clone()).or_insert((0, Instant::now()));
                let is_surplus = is_limited(retries);
                if !is_surplus {
                    *retries = (retries.0.saturating_add(1), Instant::now());
                }
                is_surplus
            }
            EventKind::Refused | EventKind::Claimed => {
                self.retries.remove(group);
                false
            }
            _ => false,
        }
    }

    /// Counts the event. Returns true if it reports that claiming the group's LUNs failed for the same reason
    /// as last time. Such repeats are common, since claims are retried several times a second.
    fn note(&mut self, record: &Entry) -> bool {
        let Some(group) = &record.group else { return false };
        *self.counts.entry((record.event, group.clone(), record.resource.clone())).or_default() += 1;
        match record.event {
            EventKind::Refused => {
                self.refusals.insert(group.clone(), record.detail.clone()).as_ref() == Some(&record.detail)
            }
            EventKind::Claimed => {
                self.refusals.remove(group);
                false
            }
            _ => false,
        }
    }
}

/// The log of one node.
pub(super) struct Journal {
    node: String,
    file: Queue<Writer>,
    feed: broadcast::Sender<Entry>,
    inner: Mutex<Inner>,
}

impl Journal {
    /// Opens the log at `path` for appending.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn open(path: &Path, node: &str) -> io::Result<Self> {
        let file = append(path)?;
        let len = file.metadata()?.len();
        let torn = is_torn(path);
        let writer = Writer { path: path.to_owned(), file, len, torn, is_failing: false };
        let feed = broadcast::Sender::new(JOURNAL_KEPT);
        Ok(Self {
            node: node.to_owned(),
            file: Queue::new(writer, BACKLOG_MAX),
            feed,
            inner: Mutex::default(),
        })
    }

    /// Logs a line of a program's output. Lines beyond [`OUTPUT_LINES_MAX`] in [`OUTPUT_WINDOW`] are only
    /// counted, so that they do not displace other events.
    pub(super) fn output(&self, group: &str, program: &str, line: String) {
        let (count, dropped) = {
            let mut inner = self.inner.lock();
            let (since, count) = inner.output.entry(group.to_owned()).or_insert_with(|| (Instant::now(), 0));
            let mut dropped = 0;
            if since.elapsed() >= OUTPUT_WINDOW {
                dropped = count.saturating_sub(OUTPUT_LINES_MAX);
                (*since, *count) = (Instant::now(), 0);
            }
            *count = count.saturating_add(1);
            (*count, dropped)
        };
        if dropped > 0 {
            self.record(EventKind::Output, Some(group), None, format!("{dropped} more lines were dropped"));
        }
        if count <= OUTPUT_LINES_MAX {
            self.record(EventKind::Output, Some(group), Some(program), line);
        }
    }

    /// Logs an event that concerns no group.
    pub(super) fn record_node(&self, event: EventKind, detail: impl Into<String>) {
        self.record(event, None, None, detail);
    }

    /// Logs an event. A failure to write the file is not fatal.
    pub(super) fn record(
        &self,
        event: EventKind,
        group: Option<&str>,
        resource: Option<&str>,
        detail: impl Into<String>,
    ) {
        let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let record = Entry {
            time: u64::try_from(time).unwrap_or(u64::MAX),
            node: self.node.clone(),
            event,
            group: group.map(str::to_owned),
            resource: resource.map(str::to_owned),
            detail: detail.into(),
        };
        let is_repeat = self.inner.lock().note(&record);
        log(&record, is_repeat);
        let mut inner = self.inner.lock();
        if inner.is_surplus(&record, is_repeat) {
            return;
        }
        self.file.push(record.clone(), RECORD_OVERHEAD + record.detail.len());
        if inner.recent.len() >= JOURNAL_KEPT {
            make_room(&mut inner.recent);
        }
        inner.recent.push_back(record.clone());
        // Notify subscribers while holding the lock, so that a new subscriber gets each event exactly once.
        drop(self.feed.send(record));
    }

    /// Returns the recent events, and a feed of those that follow.
    pub(super) fn subscribe(&self) -> (Vec<Entry>, broadcast::Receiver<Entry>) {
        let inner = self.inner.lock();
        (inner.recent.iter().cloned().collect(), self.feed.subscribe())
    }

    /// The number of events with this kind, group and resource since the daemon started.
    pub(super) fn count(&self, event: EventKind, group: &str, resource: Option<&str>) -> u64 {
        let key = (event, group.to_owned(), resource.map(str::to_owned));
        self.inner.lock().counts.get(&key).copied().unwrap_or(0)
    }
}

impl Drop for Journal {
    /// Waits until all queued events are written to the log file, or until writing stalls.
    fn drop(&mut self) {
        self.file.flush();
    }
}

impl Sink for Writer {
    type Item = Entry;

    fn write(&mut self, record: Entry) -> bool {
        let result = self.append(&record);
        if let (Err(error), false) = (&result, self.is_failing) {
            tracing::warn!(%error, "events are missing from {} until it can be written", self.path.display());
        }
        self.is_failing = result.is_err();
        true
    }

    fn report_dropped(&mut self, count: u64) -> bool {
        tracing::warn!("{count} events are missing from {}, which was blocked", self.path.display());
        true
    }
}

impl Writer {
    fn append(&mut self, record: &Entry) -> io::Result<()> {
        if self.len > JOURNAL_LEN_MAX {
            let mut old = self.path.clone().into_os_string();
            old.push(".old");
            match fs::rename(&self.path, old) {
                // The file was removed, or an earlier rotation failed after the rename.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            (self.file, self.len, self.torn) = (append(&self.path)?, 0, false);
        }
        let mut line = if self.torn { vec![b'\n'] } else { Vec::new() };
        serde_json::to_writer(&mut line, record)?;
        line.push(b'\n');
        let written = self.file.write_all(&line);
        self.torn = written.is_err() && is_torn(&self.path);
        written?;
        self.len += u64::try_from(line.len()).unwrap_or(0);
        Ok(())
    }
}

/// Logs an event in the form `GROUP/RESOURCE: EVENT: DETAIL`. Failures are logged as warnings, and progress
/// events and repeats at debug level.
fn log(record: &Entry, is_repeat: bool) {
    let subject = [record.group.as_deref(), record.resource.as_deref()].into_iter().flatten();
    let (subject, event) = (subject.collect::<Vec<_>>().join("/"), record.event.to_string());
    let parts = [&subject, &event, &record.detail].map(String::as_str);
    let line = parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ");
    match record.event {
        _ if is_repeat => tracing::debug!(target: LOG_TARGET, "{line}"),
        EventKind::Claiming | EventKind::ClaimTook | EventKind::Starting => {
            tracing::debug!(target: LOG_TARGET, "{line}")
        }
        EventKind::Refused
        | EventKind::Lost
        | EventKind::WritesLost
        | EventKind::Suspended
        | EventKind::Failed
        | EventKind::Killed
        | EventKind::GivenUp
        | EventKind::NotMigrated
        | EventKind::Blocked
        | EventKind::Silent
        | EventKind::NoView
        | EventKind::Differs => tracing::warn!(target: LOG_TARGET, "{line}"),
        _ => tracing::info!(target: LOG_TARGET, "{line}"),
    }
}

/// Evicts the oldest event. If program output fills more than half of the buffer, evicts the oldest output
/// line instead, so that output does not displace other events.
fn make_room(recent: &mut VecDeque<Entry>) {
    let is_output = |record: &Entry| record.event == EventKind::Output;
    let lines = recent.iter().filter(|record| is_output(record)).count();
    let oldest = if lines > JOURNAL_KEPT / 2 { recent.iter().position(is_output) } else { None };
    recent.remove(oldest.unwrap_or(0));
}

/// Whether the file's last line is incomplete.
fn is_torn(path: &Path) -> bool {
    let mut last = *b"\n";
    let read = File::open(path).and_then(|mut file| {
        file.seek(SeekFrom::End(-1))?;
        file.read_exact(&mut last)
    });
    // The seek fails on an empty file, which does not count as torn.
    read.is_ok() && last != *b"\n"
}

fn append(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_event_kinds_are_serialized_as_subtypes() {
        for (event, fields) in [
            (EventKind::Lost, r#""event":"lost""#),
            (EventKind::WritesLost, r#""event":"lost","subtype":"writes_lost""#),
            (EventKind::Blocked, r#""event":"failed","subtype":"blocked""#),
            (EventKind::Unblocked, r#""event":"released","subtype":"unblocked""#),
        ] {
            let entry = Entry {
                time: 1,
                node: "a".into(),
                event,
                group: None,
                resource: None,
                detail: String::new(),
            };
            let line = format!(r#"{{"time":1,"node":"a",{fields}}}"#);
            assert_eq!(serde_json::to_string(&entry).unwrap(), line);
            assert_eq!(serde_json::from_str::<Entry>(&line).unwrap(), entry);
        }
    }

    fn read(path: &Path) -> Vec<Entry> {
        fs::read_to_string(path).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[test]
    fn log_is_stored_and_rotated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("events.jsonl");
        let journal = Journal::open(&path, "a").unwrap();
        journal.record(EventKind::Online, Some("db"), None, "");
        let (before, mut feed) = journal.subscribe();
        journal.record(EventKind::Output, Some("db"), Some("server"), "x".repeat(4000));
        assert_eq!((before.len(), feed.try_recv().unwrap().event), (1, EventKind::Output));
        journal.file.flush();
        let lines = read(&path);
        assert_eq!((&lines[0], lines.len()), (&before[0], 2));
        for _ in 0..OUTPUT_LINES_MAX + 100 {
            journal.output("db", "server", "again".into());
        }
        let kept = journal.subscribe().0;
        assert_eq!(kept.len(), 2 + usize::try_from(OUTPUT_LINES_MAX).unwrap());
        assert_eq!(kept[0].event, EventKind::Online);
        for _ in 0..2 * JOURNAL_LEN_MAX / 4000 {
            journal.record(EventKind::Output, None, None, "x".repeat(4000));
            journal.file.flush();
        }
        let len = |path: &Path| path.metadata().unwrap().len();
        assert!(len(&path) <= JOURNAL_LEN_MAX + 5000);
        assert!(len(&folder.path().join("events.jsonl.old")) <= JOURNAL_LEN_MAX + 5000);
        assert!(journal.subscribe().0.len() <= JOURNAL_KEPT);
    }

    #[test]
    fn identical_claim_failures_are_marked_as_repeats() {
        let mut inner = Inner::default();
        let (refused, claimed) = (EventKind::Refused, EventKind::Claimed);
        let events = [(refused, "x"), (refused, "x"), (refused, "y"), (claimed, ""), (refused, "y")];
        let repeats = events.map(|(event, detail)| {
            let (group, detail) = (Some("db".to_owned()), detail.to_owned());
            inner.note(&Entry { time: 0, node: "a".into(), event, group, resource: None, detail })
        });
        assert_eq!(repeats, [false, true, false, false, false]);
        assert_eq!(inner.counts[&(refused, "db".to_owned(), None)], 4);
    }

    #[test]
    fn retried_claim_is_counted_but_does_not_flood_the_log() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::open(&folder.path().join("events.jsonl"), "a").unwrap();
        for _ in 0..1000 {
            journal.record(EventKind::Claiming, Some("db"), None, "");
            journal.record(EventKind::Refused, Some("db"), None, "x");
        }
        journal.record(EventKind::Refused, Some("db"), None, "y");
        assert_eq!(journal.subscribe().0.len(), 2 * (1 + usize::try_from(RETRIES_STORED).unwrap()) + 1);
        assert_eq!(journal.count(EventKind::Refused, "db", None), 1001);
    }

    #[test]
    fn deleted_log_file_is_recreated_at_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("events.jsonl");
        File::create(&path).unwrap().set_len(JOURNAL_LEN_MAX + 1).unwrap();
        let journal = Journal::open(&path, "a").unwrap();
        fs::remove_file(&path).unwrap();
        journal.record(EventKind::Online, None, None, "");
        journal.file.flush();
        assert_eq!(read(&path).len(), 1);
    }

    #[test]
    fn stalled_log_file_does_not_block_the_daemon() {
        let folder = tempfile::tempdir().unwrap();
        let mut journal = Journal::open(&folder.path().join("events.jsonl"), "a").unwrap();
        let (_unread, pipe) = io::pipe().unwrap();
        let file = File::from(std::os::fd::OwnedFd::from(pipe));
        let writer =
            Writer { path: folder.path().join("pipe"), file, len: 0, torn: false, is_failing: false };
        journal.file = Queue::new(writer, 8192);
        (0..100).for_each(|_| journal.record(EventKind::Output, None, None, "x".repeat(4000)));
        journal.record(EventKind::Online, None, None, "");
        assert_eq!(journal.subscribe().0.last().unwrap().event, EventKind::Online);
        assert!(journal.file.dropped() > 0);
    }

    #[test]
    fn incomplete_last_line_does_not_corrupt_later_events() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("events.jsonl");
        let cut = r#"{"time":1,"node":"a","eve"#;
        fs::write(&path, cut).unwrap();
        for _ in 0..2 {
            Journal::open(&path, "a").unwrap().record(EventKind::Online, None, None, "");
        }
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, text.strip_prefix(&format!("{cut}\n")).unwrap()).unwrap();
        assert_eq!(read(&path).len(), 2);
    }

    #[test]
    fn flood_of_program_output_does_not_evict_other_events() {
        let folder = tempfile::tempdir().unwrap();
        let journal = Journal::open(&folder.path().join("events.jsonl"), "a").unwrap();
        journal.record(EventKind::Online, Some("db"), None, "");
        for _ in 0..2 * JOURNAL_KEPT {
            journal.record(EventKind::Output, Some("db"), Some("server"), "again");
        }
        let kept = journal.subscribe().0;
        assert_eq!((kept[0].event, kept.len()), (EventKind::Online, JOURNAL_KEPT));
        (0..JOURNAL_KEPT).for_each(|_| journal.record(EventKind::View, None, None, ""));
        assert!(journal.subscribe().0.iter().all(|record| record.event == EventKind::View));
    }
}
