//! The builder for disks, claims and standbys.

use std::fmt;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use lunkeep_common::login::{ChapSecret, DigestPolicy, Offer};
use lunkeep_common::name::IscsiName;
use lunkeep_common::text::url::{self, Url};
use lunkeep_common::text::{DiscoveredTarget, TargetAddress};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::disk::Backend;
use super::error::require_runtime;
use super::login::{self, Claimant, Login, Secret};
use super::open_set::OpenSet;
use super::{Claim, Disk, Error, ErrorKind, Owner, Standby, Status, Successor};
use crate::block::multipath::MultipathSettings;
use crate::cluster::claim::driver::{ClaimError, ClaimOptions, Claimed, DiskLayout};
use crate::cluster::claim::{self, NodeId};
use crate::iscsi::engine::{Initiator, LunHandle};
use crate::limits::LUNS_OF_GROUP_MAX;

/// The maximum value of a timeout option. The command line has the same limit.
const TIMEOUT_MAX: Duration = Duration::from_hours(24);

const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// What other nodes can do while the LUN is claimed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// Other nodes can neither read nor write.
    #[default]
    Exclusive,
    /// Other nodes can read but not write. A former owner can therefore read data that the new owner writes.
    OpenReads,
    /// Nodes of the same cluster can claim the LUN too. They must coordinate their writes, and
    /// [fence](Claim::fence) failed nodes.
    Shared,
}

/// Opens a LUN as a [`Disk`], a [`Claim`] or a [`Standby`]. The [`blocking`](super::blocking) types take it too.
///
/// The defaults are those of the `lunkeep-initiator` program, so its commands and your program can share a
/// LUN. An invalid setting is reported when the LUN is opened.
///
/// ```no_run
/// # use lunkeep_initiator_client::api as lunkeep_initiator;
/// # async fn example() -> Result<(), lunkeep_initiator::Error> {
/// let claim = lunkeep_initiator::Options::new("iscsi://192.0.2.1/iqn.2026-11.org.example:lab/0")
///     .state_dir("/var/lib/my-service")
///     .node(1)
///     .acquire()
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Options {
    /// The error from the first invalid setting, which is returned when the LUN is opened.
    error: Option<Error>,
    disks: Vec<Paths>,
    /// Where to discover targets, if there is no disk. Its target and LUN mean nothing.
    discovery: Option<Url>,
    login: Login,
    path_timeout: Option<Duration>,
    node: Option<NodeId>,
    cluster: NonZeroU16,
    mode: Mode,
    claim: ClaimOptions,
    pub(super) standby_timeout: Duration,
    pub(super) stop_timeout: Duration,
    allow_overlap: bool,
}

/// The ways to reach one LUN.
#[derive(Clone, Debug)]
struct Paths {
    url: Url,
    other_urls: Vec<Url>,
    portals: Vec<TargetAddress>,
}

impl Paths {
    /// The URLs, followed by a copy of the first for each fallback portal.
    fn all(&self) -> impl Iterator<Item = Url> {
        let fallbacks = self.portals.iter().map(|portal| Url { portal: portal.clone(), ..self.url.clone() });
        [self.url.clone()].into_iter().chain(self.other_urls.iter().cloned()).chain(fallbacks)
    }
}

impl Options {
    /// The default options for `iscsi://[user[%password]@]host[:port]/target/lun`. libiscsi's arguments, such
    /// as `?header_digest=crc32c`, override the other options.
    pub fn new(url: &str) -> Self {
        Self::without_disks().disk(url)
    }

    /// The default options to [`discover`](Self::discover) the targets at `host[:port]` or
    /// `iscsi://[user[%password]@]host[:port]`.
    pub fn at_portal(portal: &str) -> Self {
        let url = url::discovery(portal).map_err(|error| Error::new(ErrorKind::InvalidInput, error));
        Self::without_disks().set(url, |options, url| options.discovery = Some(url))
    }

    fn without_disks() -> Self {
        Self {
            error: None,
            disks: Vec::new(),
            discovery: None,
            login: Login::default(),
            path_timeout: None,
            node: None,
            cluster: claim::DEFAULT_CLUSTER,
            mode: Mode::default(),
            claim: ClaimOptions::default(),
            standby_timeout: Claimed::STANDBY_TIMEOUT,
            stop_timeout: STOP_TIMEOUT,
            allow_overlap: false,
        }
    }

    /// Adds another LUN, on any target, which is claimed together with the first: see [`Claim::disks`]. Nodes
    /// may list their disks in any order. [`path`](Self::path) and [`portal`](Self::portal) apply to the disk
    /// that was added last.
    pub fn disk(self, url: &str) -> Self {
        let url = match self.disks.len() {
            LUNS_OF_GROUP_MAX.. => {
                Err(Error::invalid(format!("a claim has at most {LUNS_OF_GROUP_MAX} disks")))
            }
            _ => parse(url),
        };
        self.set(url, |options, url| {
            options.disks.push(Paths { url, other_urls: Vec::new(), portals: Vec::new() });
        })
    }

    /// Adds the URL of another path to the same LUN, in any portal group.
    ///
    /// A [`Disk`] uses all paths at once. A [`Claim`] uses one path at a time, and its URLs may differ only
    /// in the portal.
    pub fn path(self, url: &str) -> Self {
        self.set_last_disk(parse(url), |disk, url| disk.other_urls.push(url))
    }

    /// Adds a fallback portal, `host[:port]`. For a `Disk` without a claim, it must be in the same portal
    /// group as the URL's portal.
    pub fn portal(self, portal: &str) -> Self {
        let portal = url::portal(portal).map_err(|error| Error::new(ErrorKind::InvalidInput, error));
        self.set_last_disk(portal, |disk, portal| disk.portals.push(portal))
    }

    /// The directory that stores this node's initiator name and ISIDs. It is created if missing, and must
    /// never be copied to another machine.
    ///
    /// The default is `$LUNKEEP_INITIATOR_STATE`, `$XDG_STATE_HOME/lunkeep/initiator` or
    /// `~/.local/state/lunkeep/initiator`. If one of the last two cannot be written, only a claim fails. Other
    /// sessions get a random ISID, and a random name unless the directory has one.
    pub fn state_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.login.state_dir = Some(path.into());
        self
    }

    /// Uses `name` instead of the initiator name that is stored in the state directory.
    pub fn initiator_name(self, name: &str) -> Self {
        let name = IscsiName::foreign(name)
            .map_err(|error| Error::invalid(format!("invalid initiator name: {error}")));
        self.set(name, |options, name| options.login.initiator_name = Some(name))
    }

    /// Selects which of this node's ISIDs to log in with, by its number (the "path slot"), 0 to 255.
    /// Additional paths and disks use the following numbers. By default a [`Disk`] uses the first free ISID, and a
    /// `Claim` gets a dedicated ISID.
    pub fn slot(mut self, slot: u16) -> Self {
        self.login.slot = Some(slot);
        self
    }

    /// The CHAP user, unless the URL has one.
    pub fn chap_user(mut self, user: impl Into<String>) -> Self {
        self.login.chap_user = Some(user.into());
        self
    }

    /// The CHAP secret, unless the URL has one. The default is `$LUNKEEP_CHAP_SECRET`.
    pub fn chap_secret(mut self, secret: impl Into<Vec<u8>>) -> Self {
        self.login.chap_secret = Some(Secret::Value(ChapSecret::new(secret)));
        self
    }

    /// Reads the CHAP secret from the first line of a file.
    pub fn chap_secret_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.login.chap_secret = Some(Secret::File(path.into()));
        self
    }

    /// Requires the target to authenticate as this user (mutual CHAP).
    pub fn target_user(mut self, user: impl Into<String>) -> Self {
        self.login.target_user = Some(user.into());
        self
    }

    /// The target's secret for mutual CHAP. The default is `$LUNKEEP_TARGET_SECRET`.
    pub fn target_secret(mut self, secret: impl Into<Vec<u8>>) -> Self {
        self.login.target_secret = Some(Secret::Value(ChapSecret::new(secret)));
        self
    }

    /// Reads the target's secret from the first line of a file.
    pub fn target_secret_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.login.target_secret = Some(Secret::File(path.into()));
        self
    }

    /// Requires CRC32C header and data digests. Off by default.
    pub fn digests(mut self, required: bool) -> Self {
        let policy = if required { DigestPolicy::Require } else { DigestPolicy::Refuse };
        (self.login.header_digest, self.login.data_digest) = (policy, policy);
        self
    }

    /// The values to offer for the login keys, such as `Offer { immediate_data: false, ..Offer::initiator() }`.
    /// They replace an earlier choice of [`digests`](Self::digests).
    pub fn login_keys(mut self, keys: Offer) -> Self {
        self.login.header_digest = keys.header_digest;
        self.login.data_digest = keys.data_digest;
        self.login.connections = keys.max_connections;
        self.login.error_recovery_level = keys.error_recovery_level;
        self.login.other_keys = keys;
        self
    }

    /// The timeout for connecting, for logging in and for each command. The default is 30 seconds.
    pub fn timeout(self, timeout: Duration) -> Self {
        self.set(bounded("timeout", timeout), |options, timeout| options.login.timeout = timeout)
    }

    /// How long requests wait for an unreachable target. A claim is lost after this time. The default is 60
    /// seconds, or 10 for a claim that sends heartbeats.
    pub fn path_timeout(self, timeout: Duration) -> Self {
        self.set(bounded("path_timeout", timeout), |options, timeout| options.path_timeout = Some(timeout))
    }

    /// This node's number, 0 to 4095, which must be unique in the cluster.
    ///
    /// The default is a hash of the initiator name, so two nodes get the same number once in 4096 times. Set
    /// it in production.
    pub fn node(self, number: u16) -> Self {
        let node = NodeId::new(number)
            .ok_or_else(|| Error::invalid(format!("node number {number} is above {}", NodeId::MAX)));
        self.set(node, |options, node| options.node = Some(node))
    }

    /// What targets call this node in their logs and status while it claims a LUN. The default is the host
    /// name and the [node number](Self::node), unless you have chosen an initiator name.
    pub fn node_name(mut self, name: impl Into<String>) -> Self {
        self.login.node_name = Some(name.into());
        self
    }

    /// The nonzero number that identifies the cluster in reservation keys. All nodes of the cluster must use
    /// the same value. The default is `0x1ee7`.
    pub fn cluster(self, tag: u16) -> Self {
        let tag = NonZeroU16::new(tag).ok_or_else(|| Error::invalid("the cluster tag must not be 0"));
        self.set(tag, |options, tag| options.cluster = tag)
    }

    /// The mode of a claim. The default is [`Mode::Exclusive`].
    pub fn mode(mut self, mode: Mode) -> Self {
        self.mode = mode;
        self
    }

    /// Whether the whole LUN is available for data, or its last MiB is reserved for claim metadata. By
    /// default the layout is detected automatically.
    pub fn layout(mut self, layout: DiskLayout) -> Self {
        self.claim.layout = layout;
        self
    }

    /// The maximum number of bytes of unflushed writes that an exclusive claim keeps in memory, in order to
    /// write them again if the target loses its cache. 64 MiB by default. If this is zero, a cache loss makes
    /// a flush fail with [`WritesLost`](super::ErrorKind::WritesLost).
    ///
    /// The claim holds on to the buffers that were passed to [`Disk::write`], and flushes by itself when half
    /// of the limit is used.
    pub fn replay_buffer(mut self, bytes: u64) -> Self {
        self.claim.replay_buffer = bytes;
        self
    }

    /// Makes claims from [`acquire`](Self::acquire) and [`take_over`](Self::take_over) send heartbeats, so
    /// that a [`Standby`] can take over if this node fails. Off by default. A claim acquired by a standby
    /// always sends heartbeats.
    pub fn heartbeat(mut self, enabled: bool) -> Self {
        self.claim.heartbeat = enabled;
        self
    }

    /// How long a [`Standby`] waits for the owner's next heartbeat. It also sets the length of this node's
    /// [lease](Claim::lease), which a successor waits for even if its own timeout is shorter. The default is
    /// 2 seconds, and the minimum 250 ms.
    pub fn standby_timeout(self, timeout: Duration) -> Self {
        let min = Claimed::STANDBY_TIMEOUT_MIN;
        let timeout = match bounded("standby_timeout", timeout) {
            Ok(timeout) if timeout < min => {
                Err(Error::invalid(format!("standby_timeout must be at least {min:?}")))
            }
            result => result,
        };
        self.set(timeout, |options, timeout| options.standby_timeout = timeout)
    }

    /// How long [`Standby::run`] lets a service [finish](Claim::stopping) at shutdown. The default is 30 seconds.
    pub fn stop_timeout(self, timeout: Duration) -> Self {
        self.set(bounded("stop_timeout", timeout), |options, timeout| options.stop_timeout = timeout)
    }

    /// Turns the [lease](Claim::lease) off, for a service that acts only through its disks. A takeover then
    /// returns as soon as the old owner is fenced, even if its program is still running.
    pub fn allow_overlap(mut self, allowed: bool) -> Self {
        self.allow_overlap = allowed;
        self
    }

    /// How long [`standby`](Self::standby), [`acquire`](Self::acquire) and [`take_over`](Self::take_over)
    /// retry their first login while the target is unreachable or temporarily refuses it. `Duration::MAX`
    /// waits indefinitely. The default is zero: each portal is tried once.
    pub fn wait_for_target(mut self, limit: Duration) -> Self {
        self.claim.wait_for_target = limit;
        self
    }

    /// Lists the targets that the portal shows to this initiator, each with at least one address.
    pub async fn discover(&self) -> Result<Vec<DiscoveredTarget>, Error> {
        let url = match &self.discovery {
            Some(url) if self.error.is_none() => url,
            _ => &self.disks()?[0].url,
        };
        let (_slot, config) = self.login.session(url, 0)?;
        Ok(Initiator::new(config).discover(&url.portal).await?)
    }

    /// Logs in for raw commands. The session sends only what it is asked to, and never retries or reconnects.
    ///
    /// Sessions that are open at the same time are different initiator ports. To return as the same port, and so
    /// to its registration, choose a [`slot`](Self::slot).
    pub async fn session(&self) -> Result<LunHandle, Error> {
        let [Paths { url, .. }] = self.disks()? else {
            return Err(Error::invalid("a session has one disk; `Session::lun` reaches the target's others"));
        };
        let (slot, config) = self.login.session(url, 0)?;
        let session = Initiator::new(config).login(&url.portal, &url.target).await?;
        Ok(session.holding(slot).lun(url.lun))
    }

    /// Opens the LUN without claiming it. With several paths, requests go to the least busy one.
    pub async fn open(&self) -> Result<Disk, Error> {
        require_runtime()?;
        let [disk] = self.disks()? else {
            return Err(Error::invalid("several disks can only be claimed; open each with its own options"));
        };
        let path_timeout = self.path_timeout.unwrap_or(Duration::from_secs(login::PATH_TIMEOUT));
        if disk.other_urls.is_empty() {
            let (lun, _) = self.login.clone().open_lun(&disk.url, &disk.portals, 0, path_timeout).await?;
            return Ok(Disk::new(Backend::Lun(lun)));
        }
        let paths: Vec<_> = disk.all().zip(0..).collect();
        let settings = MultipathSettings { limits: self.login.limits(path_timeout), ..Default::default() };
        Ok(Disk::new(Backend::Multipath(self.login.clone().open_paths(&paths, settings).await?)))
    }

    /// Claims the LUN if it is unreserved or its last owner gave it up with `Claim::park`. Otherwise fails
    /// with [`ErrorKind::Busy`], and parks the disks that it has already claimed.
    ///
    /// If the target becomes unreachable or the future is dropped, the LUN may stay reserved for this node.
    /// The leftover reservation does not prevent this node from claiming the LUN again.
    pub async fn acquire(&self) -> Result<Claim, Error> {
        self.claim_from(None).await
    }

    /// Fences `owner`, even if it is still running, claims the LUNs, and waits until its
    /// [lease](Claim::lease) has ended. Fails with [`ErrorKind::Busy`] if a newer claim has replaced `owner`
    /// in the meantime, or another node has one of the disks.
    pub async fn take_over(&self, owner: Owner) -> Result<Claim, Error> {
        self.claim_from(Some(owner)).await
    }

    /// Logs in as a standby. Not available in [`Mode::Shared`].
    pub async fn standby(&self) -> Result<Standby, Error> {
        self.standby_with(watch::Sender::default()).await
    }

    /// Logs in as the successor of the LUNs' present owner, which is to [hand them over](Claim::hand_over). Fails
    /// with [`ErrorKind::Busy`] unless a node of this cluster has all of them exclusively.
    pub async fn succeed(&self) -> Result<Successor, Error> {
        let set = self.open_set(true, watch::Sender::default()).await?;
        let path_timeout = self.claim_path_timeout(true);
        match within(self.login.limits(path_timeout).request, set.announce()).await {
            Ok(succession) => Ok(Successor::start(set, succession, path_timeout)),
            Err(error) => {
                set.close().await;
                Err(error)
            }
        }
    }

    pub(super) async fn standby_with(&self, status: watch::Sender<Status>) -> Result<Standby, Error> {
        Ok(Standby { set: self.open_set(true, status.clone()).await?, options: self.clone(), status })
    }

    /// How long a claim's requests wait for an unreachable target.
    pub(super) fn claim_path_timeout(&self, heartbeat: bool) -> Duration {
        self.path_timeout.unwrap_or(login::claim_path_timeout(heartbeat))
    }

    /// Tries once to claim the LUNs, fencing `owner` if given. The attempt has a time limit, because it would
    /// otherwise wait indefinitely for an unreachable target.
    async fn claim_from(&self, owner: Option<Owner>) -> Result<Claim, Error> {
        let set = self.open_set(self.claim.heartbeat, watch::Sender::default()).await?;
        let path_timeout = self.claim_path_timeout(self.claim.heartbeat);
        let limit = self.login.limits(path_timeout).request;
        let attempt = async {
            let taking =
                set.take_from(owner.map(Owner::departure), |holder| owner?.departure_on_other_disk(holder));
            let epochs = within(limit, async { taking.await.map_err(|refused| refused.error) }).await?;
            let predecessors_end = set.disks().iter().map(Claimed::predecessor_end).max();
            let wait = predecessors_end.map_or(Duration::ZERO, |end| end.duration_since(Instant::now()));
            within(wait + limit, set.ready()).await?;
            Ok(epochs.highest())
        };
        Claim::establish(&set, path_timeout, attempt).await
    }

    /// Logs in to the LUNs without claiming them.
    async fn open_set(&self, heartbeat: bool, status: watch::Sender<Status>) -> Result<OpenSet, Error> {
        require_runtime()?;
        let disks = self.disks()?;
        let mode = match self.mode {
            Mode::Exclusive => claim::Mode::Exclusive { fence_reads: true },
            Mode::OpenReads => claim::Mode::Exclusive { fence_reads: false },
            Mode::Shared if heartbeat => {
                return Err(Error::invalid("a shared claim cannot have standbys or send heartbeats"));
            }
            Mode::Shared => claim::Mode::Shared {
                incarnation: getrandom::u32().map_err(|error| {
                    Error::new(ErrorKind::Local, format!("cannot get random bytes: {error}"))
                })?,
            },
        };
        let claimant = Claimant { cluster: self.cluster, node: self.node, mode };
        let path_timeout = self.claim_path_timeout(heartbeat);
        let mut configs = Vec::new();
        for (disk, index) in disks.iter().zip(0..) {
            let url = &disk.url;
            if disk.other_urls.iter().any(|other| Url { portal: url.portal.clone(), ..other.clone() } != *url)
            {
                return Err(Error::invalid(
                    "all paths of a claim must have the same target, LUN and credentials",
                ));
            }
            let mut config = self.login.claimed_lun(url, index, path_timeout, claimant).await?;
            config.lun.portals = disk.all().map(|path| path.portal).collect();
            configs.push(config);
        }
        let lease_timeout = (!self.allow_overlap).then_some(self.standby_timeout);
        Ok(OpenSet::open(configs, &ClaimOptions { heartbeat, lease_timeout, ..self.claim }, status).await?)
    }

    /// Returns the disks, of which there is at least one, or an error if any setting was invalid.
    fn disks(&self) -> Result<&[Paths], Error> {
        if let Some(error) = &self.error {
            return Err(error.clone());
        }
        if self.disks.is_empty() {
            return Err(Error::invalid("these options name only a portal; add a LUN's URL with `disk`"));
        }
        Ok(&self.disks)
    }

    fn set_last_disk<T>(self, value: Result<T, Error>, apply: impl FnOnce(&mut Paths, T)) -> Self {
        self.set(value, |options, value| {
            if let Some(disk) = options.disks.last_mut() {
                apply(disk, value);
            }
        })
    }

    fn set<T>(mut self, value: Result<T, Error>, apply: impl FnOnce(&mut Self, T)) -> Self {
        match value {
            Ok(value) => apply(&mut self, value),
            Err(error) => self.error = self.error.or(Some(error)),
        }
        self
    }
}

impl From<&str> for Options {
    fn from(url: &str) -> Self {
        Self::new(url)
    }
}

impl From<&String> for Options {
    fn from(url: &String) -> Self {
        Self::new(url)
    }
}

impl From<String> for Options {
    fn from(url: String) -> Self {
        Self::new(&url)
    }
}

impl From<&Self> for Options {
    fn from(options: &Self) -> Self {
        options.clone()
    }
}

/// Runs a step of a claim attempt for at most `limit`.
async fn within<T>(limit: Duration, step: impl Future<Output = Result<T, ClaimError>>) -> Result<T, Error> {
    let Ok(result) = timeout(limit, step).await else {
        let message =
            format!("the claim did not complete within {limit:?}; the LUN may be reserved for this node");
        return Err(Error::new(ErrorKind::Unreachable, message));
    };
    Ok(result?)
}

fn parse(url: &str) -> Result<Url, Error> {
    url::parse(url).map_err(|error| Error::invalid(format!("invalid URL: {error}")))
}

fn bounded(name: &str, timeout: Duration) -> Result<Duration, Error> {
    if (Duration::from_millis(1)..=TIMEOUT_MAX).contains(&timeout) {
        Ok(timeout)
    } else {
        Err(Error::invalid(format!("{name} must be between 1 ms and one day")))
    }
}

/// Omits the URLs' passwords.
impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("disks", &self.disks)
            .field("login", &self.login)
            .field("node", &self.node)
            .field("cluster", &self.cluster)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}
