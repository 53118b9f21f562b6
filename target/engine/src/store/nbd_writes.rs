//! Stores whether an external NBD server has unanswered writes, which it may perform after this process is gone.
//!
//! The record changes before a write is sent to an idle server, and before the last answer is passed on. The page
//! cache keeps that across a kill. A power cut also ends a local server, so only a remote one needs syncs: one at
//! each end of a pause.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use lunkeep_host::{Answer, boot};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::files::HostFiles;
use super::record::{self, Record};

/// The record is overwritten in place. Only its first sector changes.
const ALLOCATION: usize = 4096;

/// What a later process needs to tell that a server has finished with a connection.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Peer {
    pub(crate) boot: String,
    /// The inode of the network namespace that has `sockets`.
    pub(crate) namespace: u64,
    /// The inodes of sockets that the server closes only when it has finished. Empty if none is known.
    pub(crate) sockets: Vec<u64>,
    pub(crate) is_local: bool,
    /// Whether the server rejected a second client.
    pub(crate) is_exclusive: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Writes {
    None,
    /// Holds only until a reboot, because the next change is not synced.
    Answered,
    Unanswered,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Kept {
    writes: Writes,
    peer: Peer,
}

impl Record for Kept {
    const KIND: &'static str = "nbd writes";
    const VERSION: u32 = 1;
}

/// The previous connection, if it may have left writes unanswered.
pub(crate) fn unanswered(path: &Path) -> io::Result<Option<Peer>> {
    let is_unanswered = |it: &Kept| {
        it.writes == Writes::Unanswered
            || (it.writes == Writes::Answered && boot::has_rebooted_since(&it.peer.boot) != Answer::No)
    };
    match record::load::<Kept>(&HostFiles, path) {
        Err(StoreError::Damaged { .. }) => Ok(Some(Peer::default())),
        kept => Ok(kept.map_err(io::Error::other)?.filter(is_unanswered).map(|kept| kept.peer)),
    }
}

/// The record of the current connection.
pub(crate) struct WriteRecord {
    pub(crate) path: PathBuf,
    pub(crate) peer: Peer,
    file: File,
    /// The file's content for each value of [`Writes`].
    encoded: [Vec<u8>; 3],
    state: Mutex<State>,
}

struct State {
    in_flight: isize,
    changed_at: Instant,
    stored: Writes,
}

impl WriteRecord {
    /// Replaces the record of the previous connection. Blocks.
    pub(crate) fn begin(path: &Path, peer: Peer) -> io::Result<Self> {
        let kept = |writes| Kept { writes, peer: peer.clone() };
        if !path.exists() {
            path.parent().map(std::fs::create_dir_all).transpose()?;
            record::save(&HostFiles, path, &kept(Writes::None)).map_err(io::Error::other)?;
        }
        let encode = |writes| record::encode(&kept(writes), ALLOCATION);
        let encoded = [encode(Writes::None)?, encode(Writes::Answered)?, encode(Writes::Unanswered)?];
        let file = File::options().write(true).open(path)?;
        file.write_all_at(&encoded[Writes::None as usize], 0)?;
        file.sync_data()?;
        let state = Mutex::new(State { in_flight: 0, changed_at: Instant::now(), stored: Writes::None });
        Ok(Self { path: path.into(), peer, file, encoded, state })
    }

    /// Adds `change` to the number of unanswered writes. If there has been none for `pause`, records that
    /// durably. Blocks.
    pub(crate) fn count(&self, change: isize, pause: Duration) -> io::Result<()> {
        let mut state = self.state.lock();
        if change != 0 {
            (state.in_flight, state.changed_at) = (state.in_flight + change, Instant::now());
        }
        let (before, is_remote) = (state.stored, !self.peer.is_local);
        let writes = match state.in_flight {
            0 if is_remote && before != Writes::None && state.changed_at.elapsed() < pause => {
                Writes::Answered
            }
            0 => Writes::None,
            _ => Writes::Unanswered,
        };
        if writes != before {
            // After an error, the next write must store and sync the record again.
            state.stored = Writes::None;
            self.file.write_all_at(&self.encoded[writes as usize], 0)?;
            if is_remote && [before, writes].contains(&Writes::None) {
                self.file.sync_data()?;
            }
            state.stored = writes;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_version_1_is_read() {
        let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/nbd-writes-1.json"));
        let peer = unanswered(path).unwrap().unwrap();
        assert_eq!((&*peer.boot, peer.namespace, &peer.sockets[..]), ("first", 7, &[8, 9][..]));
        assert!(peer.is_local && peer.is_exclusive);
    }

    #[test]
    fn answers_of_a_remote_server_count_after_a_reboot_only_after_a_pause() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.writes");
        let this_boot = boot::current().unwrap();
        let records = [(this_boot, path.clone()), (uuid::Uuid::max(), folder.path().join("b.writes"))].map(
            |(boot, path)| {
                WriteRecord::begin(&path, Peer { boot: boot.to_string(), ..Peer::default() }).unwrap()
            },
        );
        let after = |change, pause| {
            records.each_ref().map(|record| {
                record.count(change, pause).unwrap();
                unanswered(&record.path).unwrap().is_some()
            })
        };
        assert_eq!(after(0, Duration::MAX), [false, false]);
        assert_eq!(after(2, Duration::MAX), [true, true]);
        assert_eq!(after(-1, Duration::ZERO), [true, true]);
        assert_eq!(after(-1, Duration::MAX), [false, true]);
        assert_eq!(after(0, Duration::ZERO), [false, false]);
        std::fs::write(&path, "torn").unwrap();
        assert!(unanswered(&path).unwrap().is_some());
    }
}
