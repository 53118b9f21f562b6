//! One RADOS instance: connecting, fencing other instances, and the objects and images of one pool.

mod cluster;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::config::{ClientConfig, EarlyArguments};
use super::context::Context;
use super::descriptors::Reservation;
use super::error::{CephError, Errno};
use super::ffi::{self, Change, Cluster, IoCtx, Open};
use super::{Image, ImageName, Result};
use crate::tasks;

/// Timeout of one call to the monitors.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of timed-out calls per client that may still be waiting for the monitors.
const MONITOR_CALLS_MAX: usize = 8;

const WATCH_TIMEOUT_SECONDS: u32 = 10;
const NOTIFY_TIMEOUT_MS: u64 = 2000;

/// Maximum pending notifications per client, since each occupies a thread. Further notifications are dropped.
const NOTIFICATIONS_MAX: usize = 32;

/// The attribute that [`Client::replace`] compares.
const VERSION: &str = "version";

/// Options that correctness depends on. A pool or an image can override them, so opening an image checks them
/// again.
pub(super) const IMAGE_OPTIONS: [(&str, &str); 4] = [
    // An acknowledged write must be on the OSDs when another gateway takes over.
    ("rbd_cache", "false"),
    ("rbd_persistent_cache_mode", "disabled"),
    // Keep librbd from blocklisting the old lock owner. librbd's blocklist entry would expire after an hour,
    // and Ceph does not extend an existing entry.
    ("rbd_blocklist_on_break_lock", "false"),
    // Submitting a request must not block, because it happens on an event loop.
    ("rbd_non_blocking_aio", "true"),
];

/// The option that sends reads to the primary OSD. If a pool or an image overrides it, each read needs a
/// [`Probe`](super::Probe) to confirm that this client is not blocklisted.
pub(super) const PRIMARY_READS: (&str, &str) = ("rbd_read_from_replica_policy", "default");

const CLIENT_OPTIONS: [(&str, &str); 6] = [
    PRIMARY_READS,
    // Disable OSD timeouts, because a write that timed out could still land after a fence.
    ("rados_osd_op_timeout", "0"),
    ("rados_mon_op_timeout", "5"),
    // Limit each connection attempt, so that librados eventually stops trying after our `connect` has timed
    // out. librados makes up to ten attempts.
    ("client_mount_timeout", "5"),
    // Disable librados's throttle, since the server limits its own requests. The throttle would make accesses
    // to the gateways' shared state queue behind data requests that wait for one slow OSD.
    ("objecter_inflight_ops", "0"),
    ("objecter_inflight_op_bytes", "0"),
];

/// A connection to one namespace of one pool. Clones share the connection and its client address.
#[derive(Clone)]
pub struct Client {
    pub(super) io: Arc<IoCtx>,
    facts: Arc<Facts>,
}

#[derive(Clone)]
struct Facts {
    /// The client's pool and namespace. The image part of this name is used only in messages.
    place: ImageName,
    address: String,
    /// The reference count tracks pending monitor calls: each call holds a clone.
    monitor_calls: Arc<()>,
    /// The reference count tracks pending notifications: each notification holds a clone.
    notifications: Arc<()>,
    /// Later clients find the context for as long as one of its clients holds it.
    _context: Arc<Context>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Client").field(&self.facts.place).field(&self.facts.address).finish()
    }
}

/// The current status of the image with a given identifier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Listed,
    InTrash,
    /// The image is the source of a migration that is not committed yet.
    Migrated,
    /// The image was removed, or `rbd rm` is still removing it.
    Removed,
}

/// Observes a client's shutdown, which happens when its last clone, image and watch are dropped.
#[derive(Debug)]
pub(crate) struct Shutdown(std::sync::Weak<()>);

impl Shutdown {
    /// Whether librados has closed all connections of the client, and will send nothing more.
    pub(crate) fn is_finished(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// A watch on a RADOS object, unregistered on drop. Do not drop it from within its notification callback.
pub(crate) struct Watch(ffi::Watch);

impl Watch {
    /// Whether notifications may have been missed. Does not block.
    pub(crate) fn is_broken(&self) -> bool {
        self.0.check().is_err()
    }
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to the pool and namespace of `name`. The image need not exist.
    pub fn connect(config: &ClientConfig, name: &ImageName) -> Result<Self> {
        let _descriptors = Reservation::take()?;
        let early = EarlyArguments::new(config, &std::env::var("CEPH_ARGS").unwrap_or_default());
        let cluster = configure(config, &early)?;
        let option = |option| cluster.get(option).unwrap_or_default();
        let (monitors, keyring) = (option("mon_host"), option("keyring"));
        let has_key = !option("key").is_empty()
            || !option("keyfile").is_empty()
            || keyring.split([',', ';', ' ']).any(|path| std::fs::File::open(path).is_ok());
        let context = Context::shared(cluster, &early);
        let user = early.name;
        let refused = |errno: Errno| match errno.0 {
            libc::ETIMEDOUT => CephError::new(format!(
                "no Ceph monitor answers at {monitors}; check mon_host, the network and the monitors' quorum"
            )),
            libc::ENOENT | libc::EPERM | libc::EACCES | libc::EOPNOTSUPP if !has_key => CephError::new(
                format!("no Ceph keyring for {user} can be read at {keyring}; name one with --ceph-keyring"),
            ),
            libc::ENOENT | libc::EPERM | libc::EACCES | libc::EOPNOTSUPP | libc::EINVAL | libc::EIO => {
                CephError::new(format!(
                    "cannot log in to Ceph as {user}: the key in {keyring} is missing or wrong; check --ceph-id and --ceph-keyring"
                ))
            }
            _ => CephError::new(errno.during(format_args!("connect to Ceph as {user}")).to_string()),
        };
        let (pool, namespace) = (name.pool.clone(), name.namespace.clone().unwrap_or_default());
        let connecting = context.clone();
        let open_pool = move || Ok(connecting.connect(MONITOR_TIMEOUT)?.open_pool(&pool, &namespace));
        let opened = with_timeout(open_pool).map_err(refused)?;
        let io = opened.map_err(|errno| match errno.0 {
            libc::ENOENT => CephError::not_found(format!(
                "the Ceph pool {:?} does not exist; `ceph osd pool ls` lists the pools",
                name.pool
            )),
            _ => errno.during(format_args!("open the Ceph pool {:?}", name.pool)),
        })?;
        let facts = Facts {
            place: name.clone(),
            address: plain_address(
                &io.addresses().map_err(|errno| errno.during("get the client's address"))?,
            ),
            monitor_calls: Arc::default(),
            notifications: Arc::default(),
            _context: context,
        };
        Ok(Self { io: Arc::new(io), facts: Arc::new(facts) })
    }

    /// This client's address as `IP:0/NONCE`, the format used by [`Client::blocklist`] and
    /// [`Image::lock_owners`].
    pub(crate) fn address(&self) -> String {
        self.facts.address.clone()
    }

    pub(crate) fn shutdown(&self) -> Shutdown {
        Shutdown(self.io.lifetime())
    }

    pub(super) fn namespace(&self) -> &str {
        self.facts.place.namespace.as_deref().unwrap_or_default()
    }

    /// Blocklists the client at `address`, so that the OSDs reject it. If the call times out, the entry may
    /// still be added later.
    pub(crate) fn blocklist(&self, address: &str, seconds: u32) -> Result<()> {
        let owned = address.to_owned();
        self.ask_monitors(move |io| io.blocklist(&owned, seconds))
            .map_err(|errno| errno.during(format_args!("blocklist {address}")))
    }

    /// Fetches the latest OSD map. Afterwards an OSD serves this client only once that OSD knows every
    /// blocklist entry made before the call.
    pub(crate) fn wait_for_latest_osdmap(&self) -> Result<()> {
        self.ask_monitors(IoCtx::wait_for_latest_osdmap)
            .map_err(|errno| errno.during("get the latest OSD map"))
    }

    /// Asks the monitors whether this client is on the blocklist. Needs no OSD.
    pub(crate) fn is_blocklisted(&self) -> Result<bool> {
        Ok(self.blocklist_expiry(&self.facts.address)?.is_some())
    }

    /// When the blocklist entry of `address` ends, if there is one.
    pub(crate) fn blocklist_expiry(&self, address: &str) -> Result<Option<SystemTime>> {
        let unreadable = || Errno(libc::EPROTO).during("read the blocklist");
        self.blocklist_entries()?.get(address).map(|end| end.ok_or_else(unreadable)).transpose()
    }

    /// The addresses on the blocklist, with the end of each entry if it is readable.
    pub(crate) fn blocklist_entries(&self) -> Result<BTreeMap<String, Option<SystemTime>>> {
        let list = self
            .ask_monitors(|io| io.monitor_command(r#"{"prefix": "osd blocklist ls"}"#, &[]))
            .map_err(|errno| errno.during("read the blocklist"))?;
        let entries = list.lines().filter_map(|line| line.split_once(' '));
        Ok(entries.map(|(address, end)| (plain_address(address), parse_time(end))).collect())
    }

    pub(super) fn ask_monitors<T: Send + 'static>(
        &self,
        call: impl FnOnce(&IoCtx) -> std::result::Result<T, Errno> + Send + 'static,
    ) -> std::result::Result<T, Errno> {
        if Arc::strong_count(&self.facts.monitor_calls) > MONITOR_CALLS_MAX {
            return Err(Errno(libc::ETIMEDOUT));
        }
        let (io, counted) = (self.io.clone(), self.facts.monitor_calls.clone());
        with_timeout(move || {
            let _counted = counted;
            call(&io)
        })
    }

    /// Reads `len` bytes at `offset`, or fewer if the object ends first.
    pub(crate) fn read(&self, object: &str, offset: u64, len: usize) -> Result<Vec<u8>> {
        self.io.read(object, offset, len).map_err(|errno| self.failed(errno, "read", object))
    }

    pub(crate) fn write(&self, object: &str, offset: u64, data: &[u8]) -> Result<()> {
        self.io
            .change(object, &[Change::Write(offset, data)])
            .map_err(|errno| self.failed(errno, "write", object))
    }

    pub(crate) fn xattrs(&self, object: &str) -> Result<BTreeMap<String, Vec<u8>>> {
        self.io.xattrs(object).map_err(|errno| self.failed(errno, "read", object))
    }

    /// As [`Self::xattrs`], but a missing object has no attributes.
    pub(crate) fn xattrs_or_empty(&self, object: &str) -> Result<BTreeMap<String, Vec<u8>>> {
        match self.xattrs(object) {
            Err(error) if error.is_not_found() => Ok(BTreeMap::new()),
            attributes => attributes,
        }
    }

    /// Sets an extended attribute, creating the object if it does not exist.
    pub(crate) fn set_xattr(&self, object: &str, name: &str, value: &[u8]) -> Result<()> {
        self.io
            .change(object, &[Change::SetXattr(name, value)])
            .map_err(|errno| self.failed(errno, "write", object))
    }

    pub(crate) fn remove_xattr(&self, object: &str, name: &str) -> Result<()> {
        self.io
            .change(object, &[Change::RemoveXattr(name)])
            .map_err(|errno| self.failed(errno, "write", object))
    }

    /// Atomically replaces the object's data and sets `version` and `attributes`, provided that its current
    /// version is `expected`. `None` requires that the object does not exist. Returns false if that check
    /// fails.
    pub(crate) fn replace(
        &self,
        object: &str,
        expected: Option<u64>,
        version: u64,
        data: &[u8],
        attributes: &[(&str, &[u8])],
    ) -> Result<bool> {
        let (expected, version) = (expected.map(|version| version.to_string()), version.to_string());
        let guard =
            expected.as_ref().map_or(Change::Create, |text| Change::ExpectXattr(VERSION, text.as_bytes()));
        let mut changes = vec![guard, Change::SetXattr(VERSION, version.as_bytes()), Change::Replace(data)];
        changes.extend(attributes.iter().map(|(name, value)| Change::SetXattr(name, value)));
        match self.io.change(object, &changes) {
            Ok(()) => Ok(true),
            Err(Errno(libc::ECANCELED | libc::EEXIST)) => Ok(false),
            Err(errno) => Err(self.failed(errno, "write", object)),
        }
    }

    /// Watches `object`. For each notification, a librados thread acknowledges it and then calls `notified`,
    /// which must not block or own a `Client`.
    pub(crate) fn watch(&self, object: &str, notified: impl Fn() + Send + Sync + 'static) -> Result<Watch> {
        ffi::Watch::new(self.io.clone(), object, WATCH_TIMEOUT_SECONDS, Box::new(notified))
            .map(Watch)
            .map_err(|errno| self.failed(errno, "watch", object))
    }

    /// Wakes the watchers of an object. Does not block, and delivery is not guaranteed.
    pub(crate) fn notify(&self, object: &str) {
        if Arc::strong_count(&self.facts.notifications) > NOTIFICATIONS_MAX {
            return;
        }
        let (io, counted, object) = (self.io.clone(), self.facts.notifications.clone(), object.to_owned());
        drop(tasks::spawn_thread("ceph-notify", move || {
            let _counted = counted;
            _ = io.notify(&object, NOTIFY_TIMEOUT_MS);
        }));
    }

    fn failed(&self, errno: Errno, verb: &str, object: &str) -> CephError {
        errno.during(format_args!("{verb} the object {object} in the Ceph pool {:?}", self.facts.place.pool))
    }

    /// Creates an image. Returns false if it already exists.
    pub fn create_image(&self, name: &str, size: u64) -> Result<bool> {
        match self.io.create_image(name, size) {
            Ok(()) => Ok(true),
            Err(Errno(libc::EEXIST)) => Ok(false),
            Err(errno) => Err(self.image_failed(errno, "create", name)),
        }
    }

    /// Opens an image by name, without locking it. A read-only image does not see later changes to its size
    /// or snapshots.
    pub fn open_image(&self, name: &str, block_len: u32, read_only: bool) -> Result<Image> {
        let which = if read_only { Open::NameReadOnly(name) } else { Open::Name(name) };
        let image = ffi::OpenImage::new(self.io.clone(), which)
            .map_err(|errno| self.image_failed(errno, "open", name))?;
        Image::new(image, self.full_name(name), block_len, read_only)
    }

    /// Opens this client's image by `id`, which works even after a rename. Takes no lock. Even a read-only
    /// image gets a watch, so that it sees header changes and `rbd rm` refuses to remove it.
    pub(crate) fn attach_image(&self, id: &str, block_len: u32, read_only: bool) -> Result<Image> {
        self.attach_at(id, None, block_len, read_only)
    }

    /// As [`Self::attach_image`], at `snapshot` if one is given.
    pub(crate) fn attach_at(
        &self,
        id: &str,
        snapshot: Option<&str>,
        block_len: u32,
        read_only: bool,
    ) -> Result<Image> {
        let name = &self.facts.place;
        let opened = ffi::OpenImage::new(self.io.clone(), Open::Id(id, snapshot));
        // Reject an image that is in the trash, which librbd would open without an error.
        self.check_image(id)?;
        let image = opened.map_err(|errno| self.image_failed(errno, "open", &name.image))?;
        Image::new(image, name.clone(), block_len, read_only)
    }

    /// Reads the image's status from the OSDs. The trash must be read before the header: `rbd rm` and `rbd
    /// migration` first move an image to the trash, and delete the trash entry after the header.
    pub(crate) fn presence(&self, id: &str) -> Result<Presence> {
        match self.io.trash_entry(id) {
            Err(Errno(libc::ENOENT)) => match self.read_header(id) {
                Err(error) if error.is_not_found() => Ok(Presence::Removed),
                read => read.map(|()| Presence::Listed),
            },
            entry => entry.map_err(|errno| self.failed(errno, "read", "rbd_trash")),
        }
    }

    /// Fails unless the image is [`Presence::Listed`].
    pub(super) fn check_image(&self, id: &str) -> Result<()> {
        let fate = match self.presence(id)? {
            Presence::Listed => return Ok(()),
            Presence::InTrash => "is in the trash; restore it with `rbd trash restore`",
            Presence::Migrated => "is being migrated; remove the LUN and add it again",
            Presence::Removed => "was removed or replaced by another image; remove the LUN",
        };
        Err(CephError::new(format!("{} (identifier {id}) {fate}", self.facts.place)))
    }

    /// Reads one byte of the image's header object, to force a round trip to its primary OSD.
    pub(super) fn read_header(&self, id: &str) -> Result<()> {
        self.read(&format!("rbd_header.{id}"), 0, 1).map(drop)
    }

    /// Renames an image. Fails if `to` exists.
    pub fn rename_image(&self, from: &str, to: &str) -> Result<()> {
        self.io.rename_image(from, to).map_err(|errno| self.image_failed(errno, "create", to))
    }

    pub fn remove_image(&self, name: &str) -> Result<()> {
        self.io.remove_image(name).map_err(|errno| self.image_failed(errno, "remove", name))
    }

    fn full_name(&self, image: &str) -> ImageName {
        ImageName { image: image.into(), ..self.facts.place.clone() }
    }

    fn image_failed(&self, errno: Errno, verb: &str, image: &str) -> CephError {
        let name = self.full_name(image);
        match &name.namespace {
            Some(namespace)
                if errno.0 == libc::ENOENT && self.io.namespace_exists(namespace) == Ok(false) =>
            {
                CephError::new(format!(
                    "cannot {verb} {name}: the namespace does not exist; create it with `rbd namespace create {}/{namespace}`",
                    name.pool
                ))
            }
            _ => errno.during(format_args!("{verb} {name}")),
        }
    }
}

/// Applies the configuration in the order of Ceph's tools: the file, `CEPH_ARGS`, flags.
fn configure(config: &ClientConfig, early: &EarlyArguments) -> Result<Cluster> {
    let invalid = |what: &str, errno: Errno| CephError::new(errno.during(what).to_string());
    let mut cluster = Cluster::new(ffi::load()?, &early.cluster, &early.name)
        .map_err(|errno| invalid(&format!("create a Ceph client for {}", early.name), errno))?;
    let named = early.conf.clone().or_else(|| std::env::var_os("CEPH_CONF").map(PathBuf::from));
    let has_file = match (cluster.read_conf(named.as_deref()), &named) {
        (Ok(()), _) => true,
        (Err(Errno(libc::ENOENT)), None) => false,
        (Err(errno), path) => {
            let path = path.as_deref().unwrap_or(Path::new("ceph.conf"));
            return Err(unreadable("configuration", path, &std::io::Error::from_raw_os_error(errno.0)));
        }
    };
    cluster.parse_ceph_args().map_err(|errno| invalid("apply CEPH_ARGS", errno))?;
    if !has_file && cluster.get("mon_host").is_ok_and(|monitors| monitors.is_empty()) {
        return Err(CephError::new(format!(
            "no Ceph configuration found; install /etc/ceph/{}.conf, or name a file with --ceph-conf or CEPH_CONF",
            early.cluster
        )));
    }
    if let Some(keyring) = &config.keyring {
        std::fs::File::open(keyring).map_err(|error| unreadable("keyring", keyring, &error))?;
        cluster
            .set("keyring", keyring.as_os_str().as_bytes())
            .map_err(|errno| invalid("set the keyring", errno))?;
    }
    for (option, value) in IMAGE_OPTIONS.into_iter().chain(CLIENT_OPTIONS) {
        cluster
            .set(option, value)
            .map_err(|errno| invalid(&format!("set the Ceph option {option}"), errno))?;
    }
    // Send every read to the object's primary OSD. Ignore errors, because only recent Ceph releases have this
    // option.
    _ = cluster.set("rados_replica_read_policy", "default");
    Ok(cluster)
}

fn unreadable(what: &str, path: &Path, error: &std::io::Error) -> CephError {
    CephError::new(format!("cannot read the Ceph {what} {}: {error}", path.display()))
}

/// Runs `call` on a thread, which is detached after a timeout. Several of librados's calls to the monitors
/// ignore its own timeouts.
fn with_timeout<T: Send + 'static>(
    call: impl FnOnce() -> std::result::Result<T, Errno> + Send + 'static,
) -> std::result::Result<T, Errno> {
    let (sender, receiver) = tasks::channel();
    tasks::spawn_thread("ceph-monitor", move || sender.send(call()))
        .map_err(|error| Errno(error.raw_os_error().unwrap_or(libc::EAGAIN)))?;
    receiver.recv_timeout(MONITOR_TIMEOUT).unwrap_or(Err(Errno(libc::ETIMEDOUT)))
}

/// Parses a time as Ceph prints it, in the monitor's zone: `2026-01-31T12:00:00.000000+0100`.
fn parse_time(text: &str) -> Option<SystemTime> {
    let (local, zone) = text.trim().split_at_checked(text.trim().len().checked_sub(5)?)?;
    let (local, zone) = (humantime::parse_rfc3339_weak(local).ok()?, zone.parse::<i16>().ok()?);
    let minutes = u64::from(zone.unsigned_abs() / 100 * 60 + zone.unsigned_abs() % 100);
    let offset = Duration::from_secs(minutes * 60);
    if zone < 0 { local.checked_add(offset) } else { local.checked_sub(offset) }
}

/// The first address of `ADDRESS`, `v2:ADDRESS` or `[v2:ADDRESS,v1:ADDRESS]`. Brackets also enclose an IPv6
/// address.
fn plain_address(addresses: &str) -> String {
    let list = addresses.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(addresses);
    let first = list.split(',').next().unwrap_or(list);
    ["v1:", "v2:", "any:"].iter().find_map(|kind| first.strip_prefix(kind)).unwrap_or(first).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_converted_to_utc() {
        let noon = humantime::parse_rfc3339("2030-01-31T12:00:00Z").ok();
        for text in ["12:00:00.000000+0000", "17:30:00.000000+0530", "04:00:00.000000-0800"] {
            assert_eq!(parse_time(&format!("2030-01-31T{text}")), noon, "{text}");
        }
        assert_eq!(parse_time("0.000000"), None);
    }
}
