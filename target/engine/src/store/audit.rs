//! The audit log of reservation changes: one JSON line per change, in the LUN's state directory.
//!
//! ```text
//! {"time":"2026-11-20T22:31:43.120Z","action":"PREEMPT AND ABORT","initiator":"iqn.2026-11.org:b",...}
//! ```
//!
//! A file that reaches its size limit is renamed to `reservations.1.jsonl`, replacing the previous one. The
//! audit log is best effort: if it cannot be written, the failure is logged and the reservation change still
//! takes effect.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use lunkeep_host::descriptors::with_file;
use parking_lot::Mutex;
use serde::Serialize;

use super::files::followed::FollowedFiles;
use crate::device::reservation::Holder;
use crate::device::{FenceFailure, Nexus, ReservationEvent};
use crate::limits::AUDIT_FILE_LEN_MAX;
use crate::telemetry::ports::Name;

/// How many of the latest entries are searched for names. This bounds the time that a start spends on a LUN.
const NAMED_ENTRIES_MAX: usize = 256;

/// The audit trail of one LUN.
#[derive(Debug)]
pub struct AuditTrail {
    pub(super) files: FollowedFiles,
    path: PathBuf,
    /// File length in bytes at which the log is rotated.
    limit: u64,
    writing: Mutex<()>,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    action: &'a str,
    /// `done`, or why the change was not made.
    outcome: &'a str,
    initiator: String,
    isid: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    target: String,
    relative_target_port: u16,
    key: String,
    service_action_key: String,
    generation: u32,
    registrations: usize,
    reservation_type: Option<u8>,
    holder: Option<String>,
    removed: Vec<Removed>,
    aborted_commands: usize,
}

#[derive(Serialize)]
struct Removed {
    initiator: String,
    isid: String,
    key: String,
}

impl AuditTrail {
    /// The trail in `folder`.
    #[must_use]
    pub fn in_folder(folder: &Path) -> Self {
        Self::new(folder.join("reservations.jsonl"), AUDIT_FILE_LEN_MAX)
    }

    pub(super) const fn new(path: PathBuf, limit: u64) -> Self {
        Self { files: FollowedFiles::FIXED, path, limit, writing: Mutex::new(()) }
    }

    /// Appends one event, rotating the file if necessary.
    ///
    /// # Errors
    /// Fails if the file cannot be rotated or written.
    pub fn append(
        &self,
        now: SystemTime,
        event: &ReservationEvent,
        outcome: Result<(), FenceFailure>,
    ) -> io::Result<()> {
        self.append_as(None, now, event, outcome)
    }

    /// Like [`Self::append`], with the name of the sender.
    pub(crate) fn append_as(
        &self,
        sender: Option<Name>,
        now: SystemTime,
        event: &ReservationEvent,
        outcome: Result<(), FenceFailure>,
    ) -> io::Result<()> {
        let (node, group) = sender.map_or((None, None), |name| (Some(name.node), name.group));
        let mut line = serde_json::to_vec(&Line { node, group, ..Line::new(now, event, outcome) })?;
        line.push(b'\n');
        let _one_at_a_time = self.writing.lock();
        let path = self.files.locate(&self.path);
        let len = path.metadata().map_or(0, |metadata| metadata.len());
        if len != 0 && len + line.len() as u64 > self.limit {
            std::fs::rename(&*path, path.with_extension("1.jsonl"))?;
        }
        let append = |mut file: std::fs::File| {
            let end = file.metadata()?.len();
            // Remove a partial line, as left by a full disk, so that it does not corrupt the next one.
            file.write_all(&line).inspect_err(|_| drop(file.set_len(end)))
        };
        with_file(|| super::modes::creating(&path).append(true).open(&*path), append)
    }
}

impl AuditTrail {
    /// The latest name of each initiator port that has changed the reservations recently.
    pub(crate) fn names(&self) -> io::Result<BTreeMap<String, Name>> {
        let named = |line: serde_json::Value| {
            let text = |field: &str| line.get(field)?.as_str().map(str::to_owned);
            let port = format!("{},i,{}", text("initiator")?, text("isid")?);
            Some((port, Name { node: text("node")?, group: text("group"), relays_for: None }))
        };
        Ok(self.last(NAMED_ENTRIES_MAX)?.into_iter().filter_map(named).collect())
    }

    /// Returns up to `limit` of the latest entries, oldest first. Lines that are not valid JSON are skipped.
    ///
    /// # Errors
    /// Fails if a file exists but cannot be read.
    pub fn last(&self, limit: usize) -> io::Result<Vec<serde_json::Value>> {
        let mut lines = std::collections::VecDeque::new();
        let _one_at_a_time = self.writing.lock();
        let newest = self.files.locate(&self.path);
        for path in [newest.with_extension("1.jsonl"), newest.to_path_buf()] {
            let file = match std::fs::File::open(path) {
                Ok(file) => file,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            // Read no more than the size limit, even if something else made the file longer.
            for line in io::BufReader::new(file.take(self.limit)).split(b'\n') {
                lines.push_back(line?);
                if lines.len() > limit {
                    lines.pop_front();
                }
            }
        }
        Ok(lines.iter().filter_map(|line| serde_json::from_slice(line).ok()).collect())
    }
}

impl<'a> Line<'a> {
    fn new(now: SystemTime, event: &'a ReservationEvent, outcome: Result<(), FenceFailure>) -> Self {
        let Nexus { initiator, target, relative_target_port } = &event.nexus;
        let record = &event.record;
        let reservation = record.reservation.as_ref();
        Self {
            time: timestamp(now),
            action: event.action,
            outcome: match outcome {
                Ok(()) => "done",
                Err(FenceFailure::DrainTimeout) => "failed: operations on the medium took too long",
                Err(FenceFailure::GivenUp) => "failed: the command was aborted, or another came before it",
                Err(FenceFailure::Persist) => "failed: the record could not be kept",
                Err(FenceFailure::NotMember) => "failed: this gateway has no part in the LUN any more",
                Err(FenceFailure::Replaced) => "failed: another gateway was faster",
            },
            initiator: initiator.name.to_string(),
            isid: initiator.isid.to_string(),
            node: None,
            group: None,
            target: target.to_string(),
            relative_target_port: *relative_target_port,
            key: event.key.to_string(),
            service_action_key: event.service_action_key.to_string(),
            generation: record.generation,
            registrations: record.registrations.len(),
            reservation_type: reservation.map(|reservation| reservation.kind as u8),
            holder: reservation.map(|reservation| match &reservation.holder {
                Holder::AllRegistrants => "all registrants".into(),
                Holder::One(nexus) => nexus.initiator.to_string(),
            }),
            removed: event
                .removed
                .iter()
                .map(|(nexus, key)| Removed {
                    initiator: nexus.initiator.name.to_string(),
                    isid: nexus.initiator.isid.to_string(),
                    key: key.to_string(),
                })
                .collect(),
            aborted_commands: event.aborted,
        }
    }
}

/// ISO 8601 in UTC, with milliseconds.
pub fn timestamp(now: SystemTime) -> String {
    // RFC 3339 has four-digit years, and the formatter panics outside them.
    let last = UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    humantime::format_rfc3339_millis(now.clamp(UNIX_EPOCH, last)).to_string()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use lunkeep_common::name::{InitiatorPort, Isid, PortalGroupTag, TargetPort};
    use lunkeep_common::scsi::persistent::Key;

    use super::*;
    use crate::device::reservation::Record;

    fn event() -> ReservationEvent {
        let nexus = Nexus {
            initiator: InitiatorPort {
                name: "iqn.2026-11.org:b".parse().unwrap(),
                isid: Isid([0x80, 0, 0, 0, 0, 1]),
            },
            target: TargetPort {
                name: "iqn.2026-11.org:t".parse().unwrap(),
                portal_group: PortalGroupTag(1),
            },
            relative_target_port: 1,
        };
        ReservationEvent {
            action: "PREEMPT AND ABORT",
            nexus: nexus.clone(),
            key: Key(2),
            service_action_key: Key(1),
            removed: vec![(nexus, Key(1))],
            aborted: 3,
            record: Arc::new(Record { generation: 7, ..Record::default() }),
        }
    }

    #[test]
    fn each_change_appends_json_line() {
        let folder = tempfile::tempdir().unwrap();
        let trail = AuditTrail::in_folder(folder.path());
        let now = UNIX_EPOCH + Duration::from_millis(1_795_213_903_120);
        trail.append(now, &event(), Ok(())).unwrap();
        trail.append(now, &event(), Err(FenceFailure::Persist)).unwrap();
        let text = std::fs::read_to_string(folder.path().join("reservations.jsonl")).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0]["time"], "2026-11-20T22:31:43.120Z");
        assert_eq!(lines[0]["action"], "PREEMPT AND ABORT");
        assert_eq!(lines[0]["initiator"], "iqn.2026-11.org:b");
        assert_eq!(lines[0]["isid"], "0x800000000001");
        assert_eq!(lines[0]["removed"][0]["key"], "0x0000000000000001");
        assert_eq!(lines[0]["generation"], 7);
        assert_eq!(
            (&lines[0]["outcome"], lines[1]["outcome"].as_str().unwrap().starts_with("failed")),
            (&"done".into(), true)
        );
    }

    #[test]
    fn rotation_bounds_total_size() {
        let folder = tempfile::tempdir().unwrap();
        let trail = AuditTrail::new(folder.path().join("reservations.jsonl"), 2000);
        for _ in 0..50 {
            trail.append(UNIX_EPOCH, &event(), Ok(())).unwrap();
        }
        let sizes: Vec<u64> = std::fs::read_dir(folder.path())
            .unwrap()
            .map(|entry| entry.unwrap().metadata().unwrap().len())
            .collect();
        assert_eq!(sizes.len(), 2);
        assert!(sizes.iter().all(|&len| len <= 2000), "{sizes:?}");
        assert_eq!(trail.last(3).unwrap().len(), 3);
        let all = trail.last(1000).unwrap();
        assert!((4..50).contains(&all.len()) && all[0]["generation"] == 7, "{}", all.len());
    }

    #[test]
    fn timestamps_handle_leap_years_and_clamp_to_year_9999() {
        for (seconds, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (1_709_164_800, "2024-02-29T00:00:00.000Z"),
            (1_735_689_599, "2024-12-31T23:59:59.000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000Z"),
            (1 << 40, "9999-12-31T23:59:59.000Z"),
        ] {
            assert_eq!(timestamp(UNIX_EPOCH + Duration::from_secs(seconds)), text);
        }
    }
}
