//! I/O settings: the server's engine and memory budget, and each LUN's cache mode and limits (docs/internals/io.md).

use std::num::NonZeroU64;
use std::str::FromStr;

use lunkeep_common::config::size;
use lunkeep_common::login::chap::ChapAlgorithm;

use super::error::SettingError;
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
    pub(super) fn resolve(self) -> Result<IoEngine, SettingError> {
        match self {
            Self::Auto => Ok(IoEngine::Auto),
            Self::Threads => Ok(IoEngine::Threads),
            Self::IoUring => IoEngine::io_uring_error()
                .map_or(Ok(IoEngine::Auto), |error| Err(SettingError::NoIoUring(error))),
        }
    }
}

#[cfg(feature = "cli")]
impl FromStr for Engine {
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        clap::ValueEnum::from_str(text, false)
            .map_err(|_| SettingError::invalid("I/O engine", text, "auto, io_uring or threads"))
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
    type Err = SettingError;

    fn from_str(text: &str) -> Result<Self, SettingError> {
        let found = [Self::Writeback, Self::None].into_iter().find(|mode| mode.name() == text);
        found.ok_or_else(|| SettingError::invalid("cache mode", text, "writeback or none"))
    }
}

/// Parses the name of a CHAP algorithm, in either case and with or without hyphens.
pub fn chap_algorithm(text: &str) -> Result<ChapAlgorithm, SettingError> {
    let plain = |name: &str| name.replace('-', "").to_ascii_lowercase();
    let found = ChapAlgorithm::ALL.into_iter().find(|algorithm| plain(&algorithm.to_string()) == plain(text));
    found.ok_or_else(|| SettingError::invalid("CHAP algorithm", text, "md5, sha1, sha256 or sha3-256"))
}

/// Parses an IOPS limit, or `off`.
pub fn iops(text: &str) -> Result<Option<NonZeroU64>, SettingError> {
    let wrong = |_| SettingError::invalid("IOPS limit", text, "a whole number above 0, or off");
    (text != "off").then(|| text.parse().map_err(wrong)).transpose()
}

/// Parses a bandwidth limit, or `off`.
pub fn bandwidth(text: &str) -> Result<Option<NonZeroU64>, SettingError> {
    let wrong =
        || SettingError::invalid("bandwidth limit", text, "bytes per second above 0, such as 100M, or off");
    (text != "off")
        .then(|| size::parse_rate(text).ok().and_then(NonZeroU64::new).ok_or_else(wrong))
        .transpose()
}

pub fn memory_budget(text: &str) -> Result<u64, SettingError> {
    size::parse(text)
        .ok()
        .filter(|bytes| *bytes >= MEMORY_BUDGET_MIN)
        .ok_or_else(|| SettingError::MemoryBudget(text.into()))
}
