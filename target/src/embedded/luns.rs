//! The LUNs of an embedded target.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::invalid;
use crate::backend::SwappableDisk;
use crate::image::{Access, Disk, MemoryFile, raw};
use crate::server::config::{ReservationConfig, UnitConfig};
use crate::settings::lun::LunSettings;
use crate::store::{MemoryParameters, Naa};
use crate::volume::open::server_config::device_config;

const DEFAULT_CACHE: u64 = 256 << 20;
/// One block of the largest size. A smaller cache would hold nothing that a power cut could lose.
const SMALLEST_CACHE: u64 = 4096;

/// Describes a LUN for [`EmbeddedBuilder::lun`](crate::EmbeddedBuilder::lun).
#[derive(Clone, Debug)]
#[must_use]
pub struct EmbeddedLun {
    medium: Medium,
    block_size: Option<u32>,
    read_only: bool,
    volatile_cache: u64,
}

#[derive(Clone, Debug)]
enum Medium {
    Memory { size: u64 },
    Image(PathBuf),
}

/// A LUN in the form that lasts from one start of the server to the next.
#[derive(Debug)]
pub(super) enum PlannedLun {
    /// It holds the data, the identity and the reservations.
    Memory(Arc<UnitConfig>),
    /// Each start opens the image and its state directory again.
    Image(Box<LunSettings>),
}

impl EmbeddedLun {
    /// A disk of `size` bytes of zeros. Only written blocks use memory.
    pub const fn memory(size: u64) -> Self {
        Self::new(Medium::Memory { size })
    }

    /// An existing raw, VHD or VHDX image. Its identity and reservations are kept in `PATH.lunkeep`.
    pub fn image(path: impl AsRef<Path>) -> Self {
        Self::new(Medium::Image(path.as_ref().to_owned()))
    }

    const fn new(medium: Medium) -> Self {
        Self { medium, block_size: None, read_only: false, volatile_cache: DEFAULT_CACHE }
    }

    /// Sets the logical block size to 512 or 4096 bytes. The default is what the image records, or else 512.
    pub const fn block_size(mut self, bytes: u32) -> Self {
        self.block_size = Some(bytes);
        self
    }

    /// Makes the LUN refuse writes.
    pub const fn read_only(mut self, read_only: bool) -> Self {
        self.read_only = read_only;
        self
    }

    /// Sets how many bytes of unflushed writes a power cut can lose: at least 4096, and by default 256 MiB. As in a
    /// real disk, the oldest blocks become durable when the cache is full. Only unflushed blocks use memory.
    pub const fn volatile_cache(mut self, bytes: u64) -> Self {
        self.volatile_cache = bytes;
        self
    }

    pub(super) fn plan(&self) -> io::Result<PlannedLun> {
        if self.volatile_cache < SMALLEST_CACHE {
            let size = self.volatile_cache;
            return Err(invalid(format!(
                "invalid cache size {size}: it must be at least {SMALLEST_CACHE} bytes"
            )));
        }
        if let Some(size) = self.block_size.filter(|size| ![512, 4096].contains(size)) {
            return Err(invalid(format!("invalid block size {size}: it must be 512 or 4096 bytes")));
        }
        match &self.medium {
            Medium::Memory { size } => Ok(PlannedLun::Memory(Arc::new(self.memory_unit(*size)?))),
            Medium::Image(path) => Ok(PlannedLun::Image(Box::new(self.image_settings(path)?))),
        }
    }

    fn memory_unit(&self, size: u64) -> io::Result<UnitConfig> {
        let block = self.block_size.unwrap_or(raw::USUAL_BLOCK);
        if size == 0 || !size.is_multiple_of(block.into()) {
            return Err(invalid(format!(
                "invalid disk size {size}: it must be a positive multiple of {block} bytes"
            )));
        }
        let access = if self.read_only { Access::ReadOnly } else { Access::ReadWrite };
        let file = Arc::new(MemoryFile::with_len(size));
        let disk = raw::open_with_blocks(file, access, block).map_err(io::Error::other)?;
        let disk = SwappableDisk::new(disk).volatile_cache(self.cache_size());
        let naa = Naa::generate(getrandom::u64().map_err(io::Error::other)?.to_be_bytes());
        Ok(UnitConfig {
            device: device_config(disk.geometry(), (naa, &naa.to_string()), false),
            disk: Arc::new(disk),
            reservations: ReservationConfig::in_memory(),
            parameters: Arc::new(MemoryParameters::default()),
        })
    }

    fn image_settings(&self, path: &Path) -> io::Result<LunSettings> {
        path.metadata()
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        // A restart must find the image even if the working directory has changed.
        let mut settings = LunSettings::of(&std::path::absolute(path)?);
        settings.block_size = self.block_size;
        settings.read_only = self.read_only;
        settings.volatile_cache = self.cache_size();
        Ok(settings)
    }

    const fn cache_size(&self) -> Option<u64> {
        if self.read_only { None } else { Some(self.volatile_cache) }
    }
}
