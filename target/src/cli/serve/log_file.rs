//! The log of a server in the background.
//!
//! It is in the runtime directory, because the files in `IMAGE.lunkeep` move and are copied with the disk.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FileType, fstat};

use crate::cli::output;
use crate::store::runtime;

const PREFIX: &str = "serve-";
const SUFFIX: &str = ".log";

/// How long the log of a server that has ended is kept.
const KEPT: Duration = Duration::from_hours(24);

/// A log. It is locked while a process has it open.
pub(super) struct LogFile {
    pub(super) file: File,
    pub(super) path: PathBuf,
}

impl LogFile {
    /// Creates a log, unless standard error is a file already.
    pub(super) fn unless_redirected() -> io::Result<Option<Self>> {
        if FileType::from_raw_mode(fstat(io::stderr())?.st_mode).is_file() {
            return Ok(None);
        }
        let mut created = Err(io::ErrorKind::NotFound.into());
        for directory in runtime::socket_directories() {
            created = created.or_else(|_: io::Error| Self::create(&runtime::create_private(directory)?));
        }
        created.map(Some).map_err(|error| {
            io::Error::other(format!("there is no place for the log: {error}; choose one with 2>FILE"))
        })
    }

    fn create(directory: &Path) -> io::Result<Self> {
        for entry in fs::read_dir(directory)?.flatten() {
            let is_log =
                entry.file_name().to_str().is_some_and(|it| it.starts_with(PREFIX) && it.ends_with(SUFFIX));
            let age = entry.metadata().and_then(|it| it.modified()).ok().and_then(|it| it.elapsed().ok());
            if is_log && age > Some(KEPT) && File::open(entry.path()).is_ok_and(|log| log.try_lock().is_ok())
            {
                drop(fs::remove_file(entry.path()));
            }
        }
        let (file, path) = tempfile::Builder::new()
            .prefix(PREFIX)
            .suffix(SUFFIX)
            .append(true)
            .tempfile_in(directory)?
            .keep()?;
        file.lock()?;
        Ok(Self { file, path })
    }

    /// Prints the notes, warnings and errors that the server has written so far.
    pub(super) fn repeat(&self) {
        let text = fs::read(&self.path).unwrap_or_default();
        let is_detail =
            |line: &&str| matches!(line.split_whitespace().nth(1), Some("INFO" | "DEBUG" | "TRACE"));
        String::from_utf8_lossy(&text).lines().filter(|line| !is_detail(line)).for_each(output::relayed);
    }
}
