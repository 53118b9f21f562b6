//! The file that keeps events and timelines across restarts: one JSON record to a line, format version 1.
//!
//! Like the audit trail it is appended to without a sync, and a line that cannot be read is skipped. A later
//! timeline of a disk replaces an earlier one.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use lunkeep_host::stable_file;
use serde::{Deserialize, Serialize};

use crate::settings::paths::folder_of;
use crate::store::audit::timestamp;
use crate::telemetry::events::{Event, EventKind};
use crate::telemetry::holders::Period;
use crate::telemetry::summary::Summary;

const VERSION: u32 = 1;

/// The file is rewritten when it has grown by its former length and this much more.
const GROWTH_MIN: u64 = 1 << 20;

/// More is never read, even if something else has made the file longer.
const LEN_MAX: u64 = 256 << 20;

/// Events, oldest first, and the timelines of disks by their NAA designators.
#[derive(Default)]
pub(super) struct Content {
    pub(super) events: Vec<Event>,
    pub(super) timelines: HashMap<String, Vec<Period>>,
}

#[derive(Debug)]
pub(super) struct JournalFile {
    path: PathBuf,
    /// The length of what is in force, as of the last time that it was known.
    live_len: u64,
    len: u64,
    /// A crash or a full disk may have left part of a line.
    may_be_torn: bool,
}

#[derive(Serialize, Deserialize)]
struct Line {
    version: u32,
    #[serde(flatten)]
    record: Record,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Record {
    Event(EventRecord),
    Timeline { disk: String, periods: Vec<PeriodRecord> },
}

#[derive(Serialize, Deserialize)]
struct EventRecord {
    number: u64,
    time: String,
    kind: String,
    subject: String,
    initiator: String,
    text: String,
    summary: String,
    routine: bool,
    ownership: bool,
    holder: Option<String>,
    used_by: Option<String>,
    user: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct PeriodRecord {
    since: String,
    node: Option<String>,
    relay: Option<String>,
    gone: bool,
    silent: bool,
}

impl JournalFile {
    /// Reads the file. One that is missing is empty.
    pub(super) fn open(path: &Path) -> io::Result<(Self, Content)> {
        let mut bytes = Vec::new();
        match File::open(path) {
            Ok(file) => drop(file.take(LEN_MAX).read_to_end(&mut bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        let may_be_torn = bytes.last().is_some_and(|last| *last != b'\n');
        let file = Self { path: path.to_owned(), live_len: 0, len: bytes.len() as u64, may_be_torn };
        Ok((file, decode(&bytes)))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file has grown enough to be [replaced](Self::replace), or was removed.
    pub(super) fn needs_replacing(&self) -> bool {
        self.len > 2 * self.live_len + GROWTH_MIN || self.len > 0 && !self.path.exists()
    }

    pub(super) fn append(&mut self, content: &Content) -> io::Result<()> {
        let mut bytes = encode(content)?;
        if self.may_be_torn {
            bytes.insert(0, b'\n');
        }
        self.create_folder()?;
        let mut file = File::options().create(true).append(true).mode(0o600).open(&self.path)?;
        self.may_be_torn = true;
        file.write_all(&bytes)?;
        self.may_be_torn = false;
        self.len += bytes.len() as u64;
        Ok(())
    }

    pub(super) fn replace(&mut self, content: &Content) -> io::Result<()> {
        let bytes = encode(content)?;
        self.create_folder()?;
        stable_file::replace(&self.path, &bytes)?;
        self.len = bytes.len() as u64;
        self.live_len = self.len;
        self.may_be_torn = false;
        Ok(())
    }

    /// Creates only the last directory, so that nothing is written beneath a mount that has gone.
    fn create_folder(&self) -> io::Result<()> {
        match DirBuilder::new().mode(0o700).create(folder_of(&self.path)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }
}

/// Removes all but the `kept` newest journals in `folder`, which servers without a state directory share.
pub(super) fn prune(folder: &Path, kept: usize) -> io::Result<()> {
    let mut journals = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.path().extension().is_some_and(|extension| extension == "jsonl") {
            journals.push((entry.metadata()?.modified()?, entry.path()));
        }
    }
    journals.sort();
    for (_, path) in journals.iter().rev().skip(kept) {
        fs::remove_file(path)?;
    }
    Ok(())
}

fn encode(content: &Content) -> io::Result<Vec<u8>> {
    let mut records = Vec::new();
    for event in &content.events {
        records.push(Record::Event(EventRecord::of(event.clone())));
    }
    for (disk, periods) in &content.timelines {
        let periods = periods.iter().cloned().map(PeriodRecord::of).collect();
        records.push(Record::Timeline { disk: disk.clone(), periods });
    }
    let mut bytes = Vec::new();
    for record in records {
        serde_json::to_writer(&mut bytes, &Line { version: VERSION, record })?;
        bytes.push(b'\n');
    }
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Content {
    let mut content = Content::default();
    for line in bytes.split(|byte| *byte == b'\n') {
        let Ok(Line { version: VERSION, record }) = serde_json::from_slice(line) else { continue };
        match record {
            // Readers rely on ascending numbers, and the next event needs one too.
            Record::Event(record) => {
                let is_next = content.events.last().is_none_or(|last| last.number < record.number);
                if is_next && record.number < u64::MAX / 2 {
                    content.events.extend(record.into_event());
                }
            }
            Record::Timeline { disk, periods } => {
                content
                    .timelines
                    .insert(disk, periods.into_iter().filter_map(PeriodRecord::into_period).collect());
            }
        }
    }
    content
}

impl EventRecord {
    fn of(event: Event) -> Self {
        Self {
            number: event.number,
            time: timestamp(event.time),
            kind: event.kind.name().into(),
            subject: event.subject,
            initiator: event.initiator,
            text: event.text,
            summary: event.summary.text,
            routine: event.summary.is_routine,
            ownership: event.holder.is_some(),
            holder: event.holder.flatten(),
            used_by: event.used_by,
            user: event.user,
        }
    }

    fn into_event(self) -> Option<Event> {
        let mut event =
            Event::new(EventKind::from_name(&self.kind)?, self.subject, self.initiator, self.text);
        event.number = self.number;
        event.time = parse_time(&self.time)?;
        event.summary = Summary { text: self.summary, is_routine: self.routine };
        event.holder = self.ownership.then_some(self.holder);
        event.used_by = self.used_by;
        event.user = self.user;
        Some(event)
    }
}

impl PeriodRecord {
    fn of(period: Period) -> Self {
        let Period { since, node, relay, is_gone, is_silent } = period;
        Self { since: timestamp(since), node, relay, gone: is_gone, silent: is_silent }
    }

    fn into_period(self) -> Option<Period> {
        let Self { since, node, relay, gone, silent } = self;
        Some(Period { since: parse_time(&since)?, node, relay, is_gone: gone, is_silent: silent })
    }
}

fn parse_time(text: &str) -> Option<SystemTime> {
    humantime::parse_rfc3339(text).ok()
}
