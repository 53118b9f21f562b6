//! The checkpoint file that lets an interrupted copy resume safely.

use std::io;
use std::path::{Path, PathBuf};

use lunkeep_host::stable_file;
use serde::{Deserialize, Serialize};

use super::super::failure::{Exit, Failure};
use super::through::Part;
use crate::block::Geometry;

/// Identifies the source or the destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EndId {
    identity: String,
    size: u64,
}

impl EndId {
    fn of(geometry: &Geometry) -> Self {
        Self { identity: geometry.identity.clone(), size: geometry.size }
    }
}

/// The stored form of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct State {
    version: u32,
    source: EndId,
    destination: EndId,
    offset: u64,
    to_offset: u64,
    length: u64,
    /// Length of the prefix that is durable at the destination.
    flushed: u64,
}

const VERSION: u32 = 1;

/// A checkpoint file.
#[derive(Debug)]
pub(super) struct Checkpoint {
    path: PathBuf,
    state: State,
}

impl Checkpoint {
    /// Loads the checkpoint at `path`, which must describe the same copy. Starts at zero if there is no file.
    pub(super) fn open(
        path: &Path,
        source: &Geometry,
        destination: &Geometry,
        part: Part,
    ) -> Result<Self, Failure> {
        let state = State {
            version: VERSION,
            source: EndId::of(source),
            destination: EndId::of(destination),
            offset: part.from,
            to_offset: part.to,
            length: part.len,
            flushed: 0,
        };
        let text = match stable_file::read(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { path: path.to_owned(), state });
            }
            Err(error) => return Err(Failure::at(path, error)),
        };
        let found: State = serde_json::from_str(&text).map_err(|error| {
            Failure::at(path, format_args!("not a valid copy checkpoint: {error}; delete it to start over"))
        })?;
        let expected = State { flushed: found.flushed, ..state };
        if found != expected || found.flushed > found.length {
            return Err(Failure {
                exit: Exit::Usage,
                message: format!(
                    "{}: this checkpoint belongs to another copy ({}); choose another file, or delete it to start over",
                    path.display(),
                    difference(&found, &expected)
                ),
            });
        }
        Ok(Self { path: path.to_owned(), state: found })
    }

    /// Bytes that need not be copied again.
    pub(super) const fn flushed(&self) -> u64 {
        self.state.flushed
    }

    /// Records that the destination has flushed `flushed` bytes. The file is replaced atomically and durably.
    pub(super) fn advance(&mut self, flushed: u64) -> Result<(), Failure> {
        self.state.flushed = flushed;
        let write = || {
            let mut text = serde_json::to_vec_pretty(&self.state)?;
            text.push(b'\n');
            stable_file::replace(&self.path, &text)
        };
        write().map_err(|error| Failure::at(&self.path, error))
    }

    /// Deletes the checkpoint file.
    pub(super) fn remove(self) -> Result<(), Failure> {
        stable_file::remove(&self.path).map_err(|error| Failure::at(&self.path, error))
    }
}

/// Describes how two checkpoints differ.
fn difference(found: &State, expected: &State) -> String {
    let ends = [
        ("source", &found.source, &expected.source),
        ("destination", &found.destination, &expected.destination),
    ];
    for (end, found, expected) in ends {
        if found != expected {
            return format!(
                "its {end} is {} of {} bytes, not {} of {}",
                found.identity, found.size, expected.identity, expected.size
            );
        }
    }
    "its range differs".into()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::block::BlockDevice as _;
    use crate::block::testing::MemoryDevice;

    #[test]
    fn checkpoint_is_rejected_if_devices_or_range_differ() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let geometry = |identity: &str, blocks| {
            MemoryDevice::new(512, blocks).with(|geometry| geometry.identity = identity.into()).geometry()
        };
        let (a, b) = (geometry("naa.a", 64), geometry("naa.b", 64));
        let part = Part { from: 0, to: 512, len: 4096 };
        let mut first = Checkpoint::open(&path, &a, &b, part).unwrap();
        assert_eq!(first.flushed(), 0);
        assert!(!path.exists(), "the checkpoint file was created before the first flush");
        first.advance(2048).unwrap();
        assert_eq!(Checkpoint::open(&path, &a, &b, part).unwrap().flushed(), 2048);
        for (source, destination, part, culprit) in [
            (&geometry("naa.c", 64), &b, part, "naa.c"),
            (&a, &geometry("naa.b", 128), part, "65536"),
            (&b, &a, part, "source"),
            (&a, &b, Part { from: 512, ..part }, "range"),
            (&a, &b, Part { len: 512, ..part }, "range"),
        ] {
            let refused = Checkpoint::open(&path, source, destination, part).unwrap_err();
            assert!(refused.exit == Exit::Usage && refused.message.contains(culprit), "{refused}");
        }
        fs::write(&path, "{}").unwrap();
        assert_eq!(Checkpoint::open(&path, &a, &b, part).unwrap_err().exit, Exit::Failure);
        first.remove().unwrap();
        assert!(!path.exists());
    }
}
