//! A destination file. An existing file is replaced when the copy is complete, unless `--to-offset` asks to
//! change a part of it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lunkeep_host::output_file::OutputFile;

use super::super::failure::Failure;
use super::super::file;
use super::identity;
use crate::block::{BlockDevice, FileDevice};

#[derive(Debug)]
pub(super) struct DestinationFile {
    path: PathBuf,
    output: OutputFile,
    identity: String,
    /// The file's length before the copy.
    old_len: u64,
    /// The file's length during the copy.
    len: u64,
    /// The checkpoint file of `--resume`. As long as it exists, an incomplete copy is kept.
    checkpoint: Option<PathBuf>,
    /// The copy is written to the file at `path`, and not to one that replaces it.
    is_in_place: bool,
    /// The copy has set the file's length, and has not succeeded yet.
    is_incomplete: bool,
}

impl DestinationFile {
    /// Prepares the file without changing an existing one. `end` is the offset at which the copy ends. If
    /// `is_in_place`, an existing file keeps its data outside the copied range.
    pub(super) fn open(
        path: &Path,
        end: u64,
        is_in_place: bool,
        checkpoint: Option<&Path>,
    ) -> Result<Self, Failure> {
        if path.exists() && !path.is_file() {
            return Err(Failure::at(path, "not a regular file; use `read -o` for a pipe or a device"));
        }
        file::refuse_image_name(path)?;
        let is_resumed = checkpoint.is_some_and(Path::exists);
        let open = || {
            if is_in_place && let Some(output) = OutputFile::in_place(path)? {
                return Ok(output);
            }
            if !is_resumed {
                return if checkpoint.is_some() {
                    OutputFile::create_resumable(path)
                } else {
                    OutputFile::create(path)
                };
            }
            // The file has its final name if the last run ended just before it deleted the checkpoint, or was
            // one of 0.1.3. The checkpoint identifies its file by the inode.
            let output =
                OutputFile::resume(path)?.map_or_else(|| OutputFile::in_place(path), |it| Ok(Some(it)))?;
            output.ok_or_else(|| {
                io::Error::other("the incomplete copy is gone; delete the checkpoint to start over")
            })
        };
        let output = open().map_err(|error| Failure::at(path, error))?;
        let (identity, metadata) = identity(path, output.file())?;
        let old_len = metadata.len();
        if old_len > 0 && !is_in_place && !is_resumed {
            return Err(Failure::at(path, "an open file cannot be replaced; give its name instead"));
        }
        let len = if is_resumed { old_len } else { old_len.max(end) };
        let checkpoint = checkpoint.map(Path::to_owned);
        let is_in_place =
            path.metadata().is_ok_and(|it| (it.dev(), it.ino()) == (metadata.dev(), metadata.ino()));
        Ok(Self {
            path: path.to_owned(),
            output,
            identity,
            old_len,
            len,
            checkpoint,
            is_in_place,
            is_incomplete: false,
        })
    }

    pub(super) fn device(&self) -> Result<Arc<dyn BlockDevice>, Failure> {
        let file = self.output.file().try_clone().map_err(|error| Failure::at(&self.path, error))?;
        Ok(Arc::new(FileDevice::new(file, self.len, false, self.identity.clone())))
    }

    pub(super) fn descriptor(&self) -> Option<Arc<File>> {
        self.output.file().try_clone().ok().map(Arc::new)
    }

    /// Whether the file will be all zeroes when the copy starts.
    pub(super) const fn begins_empty(&self) -> bool {
        self.old_len == 0
    }

    /// Extends the file for the copy.
    pub(super) fn begin(&mut self) -> Result<(), Failure> {
        self.is_incomplete = true;
        self.output.file().set_len(self.len).map_err(|error| Failure::at(&self.path, error))
    }

    /// Adds to the `failure` of the copy what has become of the file.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let state = match (self.is_in_place, self.path.exists()) {
            (true, _) => "may have only part of the data",
            (false, true) => "is unchanged",
            (false, false) => "was not created",
        };
        failure.while_doing(format_args!("{} {state}", self.path.display()))
    }

    /// Puts the complete copy in the place of the previous file.
    pub(super) fn commit(&mut self) -> Result<(), Failure> {
        self.is_incomplete = false;
        self.output.commit().map_err(|error| Failure::at(&self.path, error))
    }
}

impl Drop for DestinationFile {
    fn drop(&mut self) {
        if self.checkpoint.as_deref().is_some_and(Path::exists) {
            self.output.keep();
        } else if self.is_incomplete {
            // Ignore errors, because the copy has failed already.
            drop(self.output.file().set_len(self.old_len));
        }
    }
}
