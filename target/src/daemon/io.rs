//! I/O settings: the server's engine and memory budget, and each LUN's cache mode and limits (docs/io.md).
//!
//! They are kept beside [`ServeSpec`](super::spec::ServeSpec), whose fields are public and so cannot be
//! extended.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::str::FromStr;

use lunkeep_common::config::size;
use lunkeep_common::login::chap::ChapAlgorithm;
use lunkeep_common::name::IscsiName;

use super::prepare::PreparedLun;
use super::prepare::clone::Goldens;
use super::rbd::{CephSpec, gateway_of};
use super::spec::LunAddress;
use crate::image::Disk as _;
use crate::iscsi::sources::Sources;
use crate::limits::{MEMORY_BUDGET_DEFAULT, MEMORY_BUDGET_MIN};
use crate::server::config::{IoConfig, IoEngine, IoLimits};

/// The I/O settings of the command line and the configuration file.
#[derive(Clone, Debug)]
pub(crate) struct IoSpec {
    pub(crate) engine: Engine,
    pub(crate) memory_budget: u64,
    pub(crate) ceph: CephSpec,
    /// The algorithms that logins may use.
    pub(crate) chap_algorithms: BTreeSet<ChapAlgorithm>,
    /// The LUNs that have an image, by target and number. The target of `--disk` has no name without `--iqn`.
    pub(crate) luns: BTreeMap<(Option<IscsiName>, u16), LunIo>,
    pub(crate) sources: SourceLists,
    pub(crate) goldens: Goldens,
}

/// The `allow_from` lists.
#[derive(Clone, Debug, Default)]
pub(crate) struct SourceLists {
    pub(crate) discovery: Sources,
    /// By the name of the target, as in [`IoSpec::luns`].
    pub(crate) targets: BTreeMap<Option<IscsiName>, Sources>,
}

impl SourceLists {
    pub(crate) fn of(&self, target: Option<&IscsiName>) -> Sources {
        self.targets.get(&target.cloned()).cloned().unwrap_or_default()
    }

    /// Rejects lists that the public configuration readers cannot return: dropping them would admit every
    /// address.
    fn must_be_empty(&self) -> Result<(), &'static str> {
        let is_empty = self.discovery.is_any() && self.targets.values().all(Sources::is_any);
        is_empty.then_some(()).ok_or("`allow_from` is supported only by `lunkeep-target serve`")
    }
}

impl Default for IoSpec {
    fn default() -> Self {
        Self {
            engine: Engine::Auto,
            memory_budget: MEMORY_BUDGET_DEFAULT,
            ceph: CephSpec::default(),
            chap_algorithms: ChapAlgorithm::ALL.into(),
            luns: BTreeMap::new(),
            sources: SourceLists::default(),
            goldens: Goldens::new(),
        }
    }
}

impl IoSpec {
    pub(crate) fn key(lun: &LunAddress) -> (Option<IscsiName>, u16) {
        (Some(lun.target.clone()), lun.number)
    }

    /// Rejects settings that the public configuration readers would silently drop.
    pub(crate) fn must_be_unrestricted(&self) -> Result<(), &'static str> {
        if self.chap_algorithms.len() < ChapAlgorithm::ALL.len() {
            return Err("`chap_algorithms` is supported only by `lunkeep-target serve`");
        }
        if !self.goldens.is_empty() {
            // With `size`, an empty disk would be created in place of the clone.
            return Err("`from` is supported only by `lunkeep-target serve`");
        }
        self.sources.must_be_empty()
    }

    /// The settings to start the server with. Fails if io_uring is required and unavailable.
    pub(crate) fn config(&self) -> Result<IoConfig, String> {
        let engine = match self.engine {
            Engine::Auto => IoEngine::Auto,
            Engine::Threads => IoEngine::Threads,
            Engine::IoUring => IoEngine::io_uring_error().map_or(Ok(IoEngine::Auto), |error| {
                Err(format!("io_uring is unavailable: {error}; set the I/O engine to auto or threads"))
            })?,
        };
        Ok(IoConfig { engine, memory_budget: self.memory_budget })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Engine {
    Auto,
    #[value(name = "io_uring")]
    IoUring,
    Threads,
}

impl FromStr for Engine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        clap::ValueEnum::from_str(text, false)
            .map_err(|_| format!("I/O engine {text:?} must be auto, io_uring or threads"))
    }
}

/// The I/O settings of one LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LunIo {
    pub(crate) cache: Cache,
    pub(crate) limits: IoLimits,
}

/// Whether an image goes through the host's page cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Cache {
    #[default]
    Writeback,
    None,
}

impl Cache {
    /// The mode that `lun` is in.
    pub(crate) fn of(lun: &PreparedLun) -> Self {
        if lun.disk.is_direct_io() || gateway_of(lun).is_some() { Self::None } else { Self::Writeback }
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Writeback => "writeback",
            Self::None => "none",
        }
    }

    /// Switches `lun` to this mode. Blocks until its running requests have completed. An RBD LUN is never
    /// cached.
    pub(crate) fn apply(self, lun: &PreparedLun) -> Result<(), String> {
        if gateway_of(lun).is_some() {
            return Ok(());
        }
        lun.disk.set_direct_io(self == Self::None).map_err(|error| {
            format!("{}: cannot use cache={}: {error}", lun.image().spec.path.display(), self.name())
        })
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
pub(crate) fn chap_algorithm(text: &str) -> Result<ChapAlgorithm, String> {
    let plain = |name: &str| name.replace('-', "").to_ascii_lowercase();
    let found = ChapAlgorithm::ALL.into_iter().find(|algorithm| plain(&algorithm.to_string()) == plain(text));
    found.ok_or_else(|| format!("CHAP algorithm {text:?} must be md5, sha1, sha256 or sha3-256"))
}

/// Parses an IOPS limit, or `off`.
pub(crate) fn iops(text: &str) -> Result<Option<NonZeroU64>, String> {
    let wrong = |_| format!("IOPS limit {text:?} must be a whole number above 0, or off");
    (text != "off").then(|| text.parse().map_err(wrong)).transpose()
}

/// Parses a bandwidth limit, or `off`.
pub(crate) fn bandwidth(text: &str) -> Result<Option<NonZeroU64>, String> {
    let wrong = || format!("bandwidth limit {text:?} must be bytes per second above 0, such as 100M, or off");
    (text != "off")
        .then(|| size::parse_rate(text).ok().and_then(NonZeroU64::new).ok_or_else(wrong))
        .transpose()
}

pub(crate) fn memory_budget(text: &str) -> Result<u64, String> {
    size::parse(text).ok().filter(|bytes| *bytes >= MEMORY_BUDGET_MIN).ok_or_else(|| {
        format!("memory budget {text:?} must be a size of at least {}M", MEMORY_BUDGET_MIN >> 20)
    })
}
