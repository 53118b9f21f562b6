//! Stop records: one file for each resource that may be running, with all that is needed to stop it.
//!
//! A record is written before its resource starts and removed after it has stopped. It outlives guard and daemon, and a change of the
//! configuration. It is not synced, because the probes at start-up cover a power loss.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use lunkeep_host::{Answer, boot};
use serde::{Deserialize, Serialize};

use super::launch::Launch;
use crate::node_daemon::agent::Agent;
use crate::node_daemon::error::FileError;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) resource: String,
    /// The resources that stop after this one: its direct and indirect dependencies.
    pub(crate) after: Vec<String>,
    pub(crate) agent: Agent,
    /// Whether this is a `run` resource, which has stopped once its process has exited.
    pub(crate) process: bool,
    /// The host's boot ID when the resource was started. `None` if the resource is not known to have been
    /// started, and only needs to be probed.
    pub(crate) boot: Option<String>,
    pub(crate) stop: Step,
    pub(crate) probe: Option<Step>,
    /// A command that fails outstanding I/O requests. It runs before the group's `stop` commands, which would
    /// otherwise wait for that I/O.
    #[serde(default)]
    pub(crate) abort: Option<Step>,
}

/// A command and its time limit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) launch: Launch,
    pub(crate) timeout: Duration,
}

impl Record {
    pub(crate) fn this_boot() -> String {
        boot::current().unwrap_or_default().to_string()
    }

    /// Whether the resource may have been started since the machine booted.
    pub(crate) fn is_current(&self) -> bool {
        self.boot.as_ref().is_some_and(|earlier| boot::has_rebooted_since(earlier) != Answer::Yes)
    }

    /// Writes the record, readable only by its owner, since the environment can hold passwords.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let write = || {
            DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
            file.write_all(&serde_json::to_vec(self)?)
        };
        Ok(write().map_err(FileError::at(path))?)
    }

    /// Reads a stop record, or returns `None` if there is none. A partly written record is removed: either
    /// its resource was never started, or the machine has lost power since.
    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        match fs::read(path).map(|bytes| serde_json::from_slice(&bytes)) {
            Ok(Ok(record)) => Ok(Some(record)),
            Ok(Err(_)) => Self::remove(path).map(|()| None),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(FileError::at(path)(error).into()),
        }
    }

    pub(crate) fn remove(path: &Path) -> io::Result<()> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(FileError::at(path)(error).into()),
            _ => Ok(()),
        }
    }

    /// All records in a directory, which need not exist.
    pub(crate) fn list(directory: &Path) -> io::Result<Vec<(PathBuf, Self)>> {
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(FileError::at(directory))?,
        };
        let mut records = Vec::new();
        for entry in entries {
            let path = entry?.path();
            records.extend(Self::read(&path)?.map(|record| (path, record)));
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stop record in the oldest file format. Newer daemons must still be able to read it.
    const FIRST_FORMAT: &str = r#"{"resource":"address","after":["files"],"agent":"ocf","process":false,
        "boot":"00000000-0000-4000-8000-000000000001",
        "stop":{"launch":{"words":["agent","stop"],"environment":[["A","1"]],"user":"u","directory":"/"},"timeout":{"secs":20,"nanos":0}},
        "probe":null}"#;

    #[test]
    fn listing_returns_valid_records_and_deletes_truncated_files() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("whole"), FIRST_FORMAT).unwrap();
        fs::write(directory.path().join("torn"), &FIRST_FORMAT[..40]).unwrap();
        let records = Record::list(directory.path()).unwrap();
        let [(_, record)] = &records[..] else { panic!("{records:?}") };
        assert_eq!((record.agent, record.stop.timeout), (Agent::Ocf, Duration::from_secs(20)));
        assert_eq!(record.stop.launch.words, ["agent", "stop"]);
        assert!(!record.is_current() && !directory.path().join("torn").exists());
    }
}
