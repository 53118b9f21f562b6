//! I/O settings: the server's engine and memory budget, and each LUN's cache mode and limits (docs/internals/io.md).

use std::num::NonZeroU64;
use std::str::FromStr;

use lunkeep_common::config::size;
use lunkeep_common::login::chap::ChapAlgorithm;

use crate::limits::MEMORY_BUDGET_MIN;
use crate::server::config::{IoEngine, IoLimits};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "cli", derive(clap::ValueEnum))]
pub enum Engine {
    Auto,
    #[cfg_attr(feature = "cli", value(name = "io_uring"))]
    IoUring,
    Threads,
}

impl Engine {
    /// Fails if io_uring is required and unavailable.
    pub(super) fn resolve(self) -> Result<IoEngine, String> {
        match self {
            Self::Auto => Ok(IoEngine::Auto),
            Self::Threads => Ok(IoEngine::Threads),
            Self::IoUring => IoEngine::io_uring_error().map_or(Ok(IoEngine::Auto), |error| {
                Err(format!("io_uring is unavailable: {error}; set the I/O engine to auto or threads"))
            }),
        }
    }
}

#[cfg(feature = "cli")]
impl FromStr for Engine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        clap::ValueEnum::from_str(text, false)
            .map_err(|_| format!("I/O engine {text:?} must be auto, io_uring or threads"))
    }
}

/// The I/O settings of one LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LunIo {
    pub cache: Cache,
    pub limits: IoLimits,
}

/// Whether an image goes through the host's page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cache {
    #[default]
    Writeback,
    None,
}

impl Cache {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Writeback => "writeback",
            Self::None => "none",
        }
    }
}

impl FromStr for Cache {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = [Self::Writeback, Self::None].into_iter().find(|mode| mode.name() == text);
        found.ok_or_else(|| format!("cache mode {text:?} must be writeback or none"))
    }
}

/// Parses the name of a CHAP algorithm, in either case and with or without hyphens.
pub fn chap_algorithm(text: &str) -> Result<ChapAlgorithm, String> {
    let plain = |name: &str| name.replace('-', "").to_ascii_lowercase();
    let found = ChapAlgorithm::ALL.into_iter().find(|algorithm| plain(&algorithm.to_string()) == plain(text));
    found.ok_or_else(|| format!("CHAP algorithm {text:?} must be md5, sha1, sha256 or sha3-256"))
}

/// Parses an IOPS limit, or `off`.
pub fn iops(text: &str) -> Result<Option<NonZeroU64>, String> {
    let wrong = |_| format!("IOPS limit {text:?} must be a whole number above 0, or off");
    (text != "off").then(|| text.parse().map_err(wrong)).transpose()
}

/// Parses a bandwidth limit, or `off`.
pub fn bandwidth(text: &str) -> Result<Option<NonZeroU64>, String> {
    let wrong = || format!("bandwidth limit {text:?} must be bytes per second above 0, such as 100M, or off");
    (text != "off")
        .then(|| size::parse_rate(text).ok().and_then(NonZeroU64::new).ok_or_else(wrong))
        .transpose()
}

pub fn memory_budget(text: &str) -> Result<u64, String> {
    size::parse(text).ok().filter(|bytes| *bytes >= MEMORY_BUDGET_MIN).ok_or_else(|| {
        format!("memory budget {text:?} must be a size of at least {}M", MEMORY_BUDGET_MIN >> 20)
    })
}
