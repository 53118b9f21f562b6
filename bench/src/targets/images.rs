//! The images that the benchmarked targets serve, and their state in the page cache.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::foreign;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::random::Random;
use rustix::fs::{Advice, fadvise};

use super::loads::Cache;

/// Limit for converting an image.
const CONVERSION: Duration = Duration::from_secs(3600);

/// File name of the differencing disk of a clone load.
const CLONE: &str = "clone.vhdx";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Raw,
    Vhdx,
}

impl Format {
    pub(crate) fn extension(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Vhdx => "vhdx",
        }
    }
}

/// The images in one directory. All subjects with the same format use the same file in turn.
pub(crate) struct Images {
    dir: PathBuf,
    /// The `lunkeep-target` that converts raw to VHDX and creates clones.
    converter: String,
    /// The size in bytes of the writes with which `warm` brings an image into the page cache.
    pieces: usize,
    /// Images that this process has cached, whose folio size is therefore known.
    cached: HashSet<PathBuf>,
}

impl Images {
    pub(crate) fn new(dir: &Path, converter: String, pieces: usize) -> Self {
        fs::create_dir_all(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
        Self { dir: dir.to_owned(), converter, pieces, cached: HashSet::new() }
    }

    /// Prepares a fully allocated image of `size` MiB with no dirty pages, either fully cached or fully
    /// evicted. No process may have it open.
    pub(crate) fn prepare(&mut self, format: Format, cache: Cache, size: u64) -> PathBuf {
        let stem = self.dir.join(format!("{}-{size}m", if cache == Cache::Warm { "warm" } else { "cold" }));
        let path = stem.with_extension(format.extension());
        let mut prepare = || {
            if !path.exists() {
                self.create(&stem, size)?;
            }
            if format == Format::Vhdx {
                // Remove any clone left by an interrupted run.
                self.remove_clone(&path)?;
            }
            match cache {
                Cache::Warm => self.warm(&path),
                Cache::Cold => evict(&path),
            }
        };
        prepare().unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        path
    }

    /// Calls `measure` with a new differencing disk on `parent`, which is deleted afterwards.
    pub(crate) fn with_clone<T>(&self, parent: &Path, measure: impl FnOnce(&Path) -> T) -> T {
        let clone = self.dir.join(CLONE);
        let mut create = Command::new(&self.converter);
        run(create.args(["image", "create", "--parent"]).args([parent, &clone]), TIMEOUT).expect_success();
        let result = measure(&clone);
        self.remove_clone(parent).unwrap_or_else(|error| panic!("{}: {error}", clone.display()));
        result
    }

    /// Deletes the clone, if there is one, and runs `image forget` on the parent. The parent cannot be
    /// written while the clone is recorded as its child.
    fn remove_clone(&self, parent: &Path) -> io::Result<()> {
        match fs::remove_file(self.dir.join(CLONE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            removed => removed?,
        }
        run(Command::new(&self.converter).args(["image", "forget"]).arg(parent), TIMEOUT).expect_success();
        // Sync now, so that the next measurement does not wait for the file system to commit the deletion.
        sync(&self.dir)
    }

    /// Creates the raw and VHDX images together. An existing raw image is not used as the VHDX's source,
    /// because a workload may have written zeroes to it, which the conversion would leave unallocated.
    fn create(&mut self, stem: &Path, size: u64) -> io::Result<()> {
        eprintln!("bench/run targets: creating {}.raw and .vhdx", stem.display());
        let partial = stem.with_extension("partial.raw");
        let mut file = File::create(&partial)?;
        let mut chunk = vec![0; 1 << 20];
        Random::new(1).fill(&mut chunk);
        for mebibyte in 0..size {
            // No two pages are equal, in case the storage deduplicates.
            chunk.chunks_mut(4096).for_each(|page| page[..8].copy_from_slice(&mebibyte.to_le_bytes()));
            file.write_all(&chunk)?;
        }
        drop(file);
        let vhdx = stem.with_extension("vhdx");
        let mut convert = Command::new(&self.converter);
        run(convert.args(["image", "convert", "--force"]).args([&partial, &vhdx]), CONVERSION)
            .expect_success();
        sync(&vhdx)?;
        sync(&partial)?;
        self.cached.clear();
        fs::rename(partial, stem.with_extension("raw"))
    }

    /// Brings an image into the page cache by rewriting it, so that its folio size depends on `pieces`, not
    /// on how the image was created or last read. On ext4 a 4 KiB write to a large folio costs 25 us or more,
    /// which would hide the differences between the targets.
    fn warm(&mut self, path: &Path) -> io::Result<()> {
        // Check that the image is still fully cached, because O_DIRECT writes evict the pages they cover.
        if self.cached.contains(path) && resident(path)? >= fs::metadata(path)?.len() {
            return sync(path);
        }
        let content = fs::read(path)?;
        drop_pages(path)?;
        let mut file = File::options().write(true).open(path)?;
        content.chunks(self.pieces).try_for_each(|piece| file.write_all(piece))?;
        self.cached.insert(path.to_owned());
        file.sync_all()
    }
}

/// Writes back the dirty pages of a file.
pub(crate) fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Drops a file's cached pages. Syncs first, because POSIX_FADV_DONTNEED skips dirty pages, as well as mapped
/// ones (posix_fadvise(2)).
fn drop_pages(path: &Path) -> io::Result<()> {
    sync(path)?;
    Ok(fadvise(File::open(path)?, 0, None, Advice::DontNeed)?)
}

/// Removes a file from the page cache, or fails.
fn evict(path: &Path) -> io::Result<()> {
    let mut left = 0;
    // Retry, because readahead from the previous measurement may still be in flight.
    for _ in 0..10 {
        drop_pages(path)?;
        left = resident(path)?;
        if left == 0 {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Err(io::Error::other(format!("{left} bytes stay in the page cache; is the file on tmpfs, or in use?")))
}

/// Bytes of a file that are in the page cache.
fn resident(path: &Path) -> io::Result<u64> {
    let fincore = foreign::find("fincore");
    let fincore = fincore.ok_or_else(|| io::Error::other("fincore is missing (Debian: util-linux-extra)"))?;
    let mut command = Command::new(fincore);
    let text = run(command.args(["--bytes", "--noheadings", "--output", "RES"]).arg(path), TIMEOUT);
    text.expect_success().trim().parse().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "system tier"]
    fn image_can_be_evicted_from_and_loaded_into_page_cache() {
        if !foreign::available(&["fincore"]) {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        let mut content = vec![0; 1 << 20];
        Random::new(1).fill(&mut content);
        fs::write(&path, &content).unwrap();
        // On tmpfs nothing can be evicted, and that must be an error.
        assert_eq!(evict(&path).is_ok(), resident(&path).unwrap() == 0);
        Images::new(folder.path(), String::new(), 4096).warm(&path).unwrap();
        assert_eq!(resident(&path).unwrap(), 1 << 20);
        assert!(fs::read(&path).unwrap() == content);
    }
}
