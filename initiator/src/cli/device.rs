//! Opens LUNs named on the command line as reconnecting block devices, over one path or several.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};
use lunkeep_common::name::{InitiatorPort, IscsiName};
use lunkeep_common::scsi::persistent::Key;
use lunkeep_common::scsi::{Asc, Lun};
use serde::Serialize;
use tokio::sync::broadcast::{self, error::TryRecvError};

use super::connection::ConnectionArguments;
use super::failure::{Exit, Failure};
use super::pr::values;
use super::url::{self, Url};
use crate::api::login;
use crate::api::plain::PlainError;
use crate::block::multipath::{Multipath, MultipathError, MultipathSettings, PathInfo, Policy};
use crate::block::{self, BlockDevice, Event, OpenError};
use crate::cli::argument::RedactingParser;
use crate::cluster::claim::driver::registered_by_claims;

/// Arguments of commands that use a LUN over several paths.
#[derive(Debug, Args)]
pub(super) struct PathArguments {
    /// Another path to the same LUN; may be repeated. Each path uses its own path slot (see --slot).
    #[arg(long = "path", value_name = "URL", value_parser = RedactingParser(url::parse))]
    pub(super) paths: Vec<Url>,
    /// How requests are distributed over the paths.
    #[arg(long, value_name = "POLICY", default_value = "least-queue")]
    policy: Sharing,
    /// This node's reservation key. If the key is registered on one path, register it on the other paths too.
    #[arg(long, value_name = "HEX", value_parser = values::key)]
    reservation_key: Option<Key>,
    /// How long I/O requests wait for a lost path to come back.
    #[arg(long, value_name = "SECONDS", default_value_t = login::PATH_TIMEOUT, value_parser = clap::value_parser!(u64).range(1..=86400))]
    path_timeout: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Sharing {
    /// The path with the fewest outstanding requests.
    LeastQueue,
    /// Each path in turn.
    RoundRobin,
    /// The first available path.
    Failover,
}

/// An opened LUN.
pub(super) struct Opened {
    pub(super) device: Arc<dyn BlockDevice>,
    connection: Connection,
    /// The initiator port, if there is a single session and its ISID was not selected with `--slot`.
    port: Option<InitiatorPort>,
    target: IscsiName,
}

/// Notices that a LUN is reverted or replaced during a transfer. No request fails for that, not even a flush.
pub(super) struct ContentWatch(broadcast::Receiver<Event>);

impl ContentWatch {
    pub(super) fn of(device: &dyn BlockDevice) -> Self {
        Self(device.events())
    }

    pub(super) fn check(&mut self) -> Result<(), Failure> {
        loop {
            match self.0.try_recv() {
                Ok(Event::WriteLost { sense }) if sense.asc == Asc::MEDIUM_MAY_HAVE_CHANGED => {
                    let message =
                        "the LUN was reverted or replaced during the transfer; run the command again".into();
                    return Err(Failure { exit: Exit::Lost, message });
                }
                Ok(_) | Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => return Ok(()),
            }
        }
    }
}

/// A path's status in command output.
#[derive(Debug, Serialize)]
pub(super) struct PathPart {
    path: String,
    portal_group: Option<u16>,
    up: bool,
    access: &'static str,
    reason: Option<String>,
}

impl fmt::Display for PathPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = if self.up { self.access } else { self.reason.as_deref().unwrap_or("down") };
        write!(f, "{}: {state}", self.path)
    }
}

enum Connection {
    One(block::Lun),
    Multi(Multipath),
}

/// How many of this node's ISIDs this process has used. Each session needs its own.
static SLOTS_USED: AtomicU16 = AtomicU16::new(0);

/// Opens the LUN at `url`, with `more` as additional paths.
pub(super) async fn open(
    url: &Url,
    more: &[Url],
    connection: &ConnectionArguments,
    paths: &PathArguments,
) -> Result<Opened, Failure> {
    let (login, target) = (connection.login(), url.target.clone());
    let next_slot = || SLOTS_USED.fetch_add(1, Ordering::Relaxed);
    let path_timeout = Duration::from_secs(paths.path_timeout);
    if more.is_empty() {
        let (lun, port) = login.open_lun(url, &[], next_slot(), path_timeout).await?;
        return Ok(Opened { device: Arc::new(lun.clone()), connection: Connection::One(lun), port, target });
    }
    let urls: Vec<_> = std::iter::once(url).chain(more).map(|url| (url.clone(), next_slot())).collect();
    let limits = login.limits(path_timeout);
    let policy = match paths.policy {
        Sharing::LeastQueue => Policy::LeastQueue,
        Sharing::RoundRobin => Policy::RoundRobin,
        Sharing::Failover => Policy::Failover,
    };
    let settings =
        MultipathSettings { policy, key: paths.reservation_key, limits, ..MultipathSettings::default() };
    let multipath = login.open_paths(&urls, settings).await?;
    Ok(Opened {
        device: Arc::new(multipath.clone()),
        connection: Connection::Multi(multipath),
        port: None,
        target,
    })
}

impl Opened {
    /// Opens another LUN of the target over the same session.
    pub(super) async fn beside(&self, number: Lun) -> Result<Self, Failure> {
        let Connection::One(lun) = &self.connection else {
            return Err(Failure::usage("LUNs with several paths cannot share a session"));
        };
        let lun = lun.beside(number).await?;
        let (port, target) = (self.port.clone(), self.target.clone());
        if port.is_some() && !registered_by_claims(&lun, port.as_slice()).await.is_empty() {
            lun.close().await;
            let message = format!(
                "LUN {number} is reserved by a claim that used this path slot; choose another --slot"
            );
            return Err(Failure::conflict(message));
        }
        Ok(Self { device: Arc::new(lun.clone()), connection: Connection::One(lun), port, target })
    }

    /// The target of the first path. Copies within one target can be offloaded.
    pub(super) const fn target(&self) -> &IscsiName {
        &self.target
    }

    /// A usable path, for commands other than block I/O.
    pub(super) fn lun(&self) -> Result<block::Lun, Failure> {
        let gone = || Failure { exit: Exit::Lost, message: "all paths to the LUN are down".into() };
        match &self.connection {
            Connection::One(lun) => Ok(lun.clone()),
            Connection::Multi(multipath) => multipath.lun().ok_or_else(gone),
        }
    }

    /// The status of each path. Empty for a single-path LUN.
    pub(super) fn paths(&self) -> Vec<PathPart> {
        let paths = match &self.connection {
            Connection::One(_) => Vec::new(),
            Connection::Multi(multipath) => multipath.paths(),
        };
        let part = |PathInfo { name, group, up, access, reason }| PathPart {
            path: name,
            portal_group: group,
            up,
            access: access.name(),
            reason,
        };
        paths.into_iter().map(part).collect()
    }

    /// Waits for outstanding requests and logs out.
    pub(super) async fn close(self) {
        match &self.connection {
            Connection::One(lun) => lun.close().await,
            Connection::Multi(multipath) => multipath.close().await,
        }
    }
}

impl From<PlainError> for Failure {
    fn from(error: PlainError) -> Self {
        match error {
            PlainError::Login(error) => error.into(),
            PlainError::Open(error) => error.into(),
            PlainError::Multipath(error) => error.into(),
        }
    }
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        let exit = match error {
            OpenError::Engine(error) => return error.into(),
            OpenError::Probe { error: ref refusal, .. } if refusal.is_conflict() => {
                return Self::conflict(&error);
            }
            OpenError::NoPortal(_) | OpenError::LunInUse { .. } | OpenError::Alone { .. } => Exit::Usage,
            OpenError::Probe { .. } | OpenError::Identity { .. } => Exit::Device,
            OpenError::PortalGroup { .. } | OpenError::PortInUse { .. } => Exit::Failure,
            OpenError::ThrownOut { .. } | OpenError::Short(_) => Exit::Lost,
        };
        Self { exit, message: error.to_string() }
    }
}

impl From<MultipathError> for Failure {
    fn from(error: MultipathError) -> Self {
        let exit = match &error {
            MultipathError::NoPath | MultipathError::SamePort { .. } => Exit::Usage,
            MultipathError::Identity(_) | MultipathError::Unnamed => Exit::Device,
            MultipathError::NoneOpen(last) => Self::from(OpenError::clone(last)).exit,
        };
        Self { exit, message: error.to_string() }
    }
}
