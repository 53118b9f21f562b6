//! Shares between gateways which disk each initiator has last used under each LUN number.
//!
//! A gateway may start with a different disk under a LUN number. If a floating IP address then moves to it,
//! initiators arrive that only another gateway has served. This record lets the gateway check them as if they
//! were reconnecting to the same server.
//!
//! Each namespace with an image of the target has a copy, `lunkeep.known.TARGET`. When copies are merged, the
//! entry with the later timestamp wins.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant, UNIX_EPOCH};

use lunkeep_common::name::IscsiName;
use serde::{Deserialize, Serialize};

use super::error::{GatewayError, Result};
use super::sync::spawn;
use super::{GatewayLun, search};
use crate::ceph::{Client, ImageName};
use crate::limits::KNOWN_NEXUSES_MAX;
use crate::store::known_disks::Disks;
use crate::store::record::{self, Fault};

const LEN_MAX: usize = 80 << 20;
/// How long `KnownRecord::exchange` waits for Ceph. Results that arrive later are collected by a later call.
const EXCHANGE_TIMEOUT: Duration = Duration::from_millis(100);

/// The disks that each initiator last used, keyed by initiator name.
pub type InitiatorDisks = BTreeMap<String, Disks>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Use {
    /// When the initiator used the disk, in microseconds since 1970. An updated entry always gets a later
    /// timestamp than the entry that it replaces.
    at: u64,
    gateway: String,
    /// A fingerprint of the disk's NAA designator and block size, as in [`Disks`].
    disk: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    initiators: BTreeMap<String, BTreeMap<u16, Use>>,
}

impl record::Record for Stored {
    const KIND: &'static str = "gateway known disks";
    const VERSION: u32 = 1;
}

impl Stored {
    fn get(&self, initiator: &str, number: u16) -> Option<&Use> {
        self.initiators.get(initiator)?.get(&number)
    }

    fn uses(&self) -> impl Iterator<Item = (&String, u16, &Use)> {
        self.initiators
            .iter()
            .flat_map(|(name, uses)| uses.iter().map(move |(number, it)| (name, *number, it)))
    }

    /// Merges in the entries of `other` that are newer, then drops the oldest initiators beyond
    /// `KNOWN_NEXUSES_MAX`.
    fn merge(&mut self, other: &Self) {
        for (initiator, number, new) in other.uses() {
            if self.get(initiator, number) < Some(new) {
                self.initiators.entry(initiator.clone()).or_default().insert(number, new.clone());
            }
        }
        let age = |(name, uses): (&String, &BTreeMap<u16, Use>)| {
            (uses.values().map(|it| it.at).max(), name.clone())
        };
        let mut by_age = Vec::from_iter(self.initiators.iter().map(age));
        by_age.sort();
        by_age.iter().rev().skip(KNOWN_NEXUSES_MAX).for_each(|(_, name)| drop(self.initiators.remove(name)));
    }
}

/// A gateway's local copy of the shared record of which disks a target's initiators last used.
#[derive(Debug)]
pub struct KnownRecord {
    object: String,
    gateway: String,
    latest: Stored,
    /// The entries that [`Self::take_news`] has already returned.
    taken: Stored,
    /// The worker for each namespace.
    workers: BTreeMap<ImageName, Worker>,
}

/// A thread that synchronizes the `lunkeep.known.TARGET` object of one namespace. Each namespace has its own
/// thread, so that a stalled pool does not delay the other pools.
#[derive(Debug)]
struct Worker {
    requests: Sender<(Client, Stored)>,
    results: Receiver<(Stored, Result<()>)>,
    /// When to stop waiting for the request in progress. `None` if the worker is idle.
    deadline: Option<Instant>,
}

impl Worker {
    fn start(object: String) -> Result<Self> {
        let ((requests, pending), (done, results)) = (channel(), channel());
        spawn("known-disks", move || {
            let mut cache = None;
            for (client, mut entries) in pending {
                let result = synchronize(&client, &object, &mut cache, &mut entries);
                drop(done.send((entries, result)));
            }
        })?;
        Ok(Self { requests, results, deadline: None })
    }

    /// Starts synchronizing `entries` with Ceph, unless the worker is still busy.
    fn submit(&mut self, client: &Client, entries: &Stored) {
        if self.deadline.is_none() && self.requests.send((client.clone(), entries.clone())).is_ok() {
            self.deadline = Some(Instant::now() + EXCHANGE_TIMEOUT);
        }
    }

    fn result(&mut self) -> Option<(Stored, Result<()>)> {
        let result =
            self.results.recv_timeout(self.deadline?.saturating_duration_since(Instant::now())).ok()?;
        self.deadline = None;
        Some(result)
    }
}

/// One RADOS client for each namespace that contains an image of the given LUNs. These are the LUNs' existing
/// clients, not new connections.
pub struct Places(BTreeMap<ImageName, Client>);

impl Places {
    /// Collects the current RADOS clients of `luns`. Does not block.
    pub fn of<'a>(luns: impl IntoIterator<Item = &'a GatewayLun>) -> Self {
        let clients = luns.into_iter().filter_map(|lun| Some(lun.shared.link().ok()?.object.client.clone()));
        Self(clients.map(|client| (client.name_of(""), client)).collect())
    }
}

/// Reads one known-disks object. A missing or damaged object is treated as empty, and is overwritten later.
fn load(client: &Client, object: &str) -> Result<Stored> {
    match client.read(object, 0, LEN_MAX).map(|bytes| record::decode(&bytes)) {
        Err(error) if error.is_not_found() => Ok(Stored::default()),
        read => read?.or_else(|fault| match fault {
            Fault::Version(found) => Err(GatewayError::Newer(found)),
            Fault::Damaged(_) => Ok(Stored::default()),
        }),
    }
}

/// Merges the content of the RADOS `object` into `entries`, and writes the result back. `cache` holds the
/// version and content of the last read. If another gateway writes first, the next call retries. This call
/// blocks.
fn synchronize(
    client: &Client,
    object: &str,
    cache: &mut Option<(Option<u64>, Stored)>,
    entries: &mut Stored,
) -> Result<()> {
    let attributes = client.xattrs_or_empty(object)?;
    let version = attributes.get("version").and_then(|text| str::from_utf8(text).ok()?.parse().ok());
    let (_, copy) = match cache {
        Some(cached) if cached.0 == version => cached,
        _ => cache.insert((version, load(client, object)?)),
    };
    entries.merge(copy);
    if entries != copy {
        let bytes = record::encode(entries, 0).ok().filter(|bytes| bytes.len() <= LEN_MAX);
        let bytes = bytes.ok_or_else(|| GatewayError::Refused(format!("the object {object} is full")))?;
        client.replace(object, version, version.unwrap_or(0).saturating_add(1), &bytes, &[])?;
    }
    Ok(())
}

impl KnownRecord {
    /// Creates a `KnownRecord` with no entries. The first call to `exchange` fills it from Ceph.
    pub fn new(target: &IscsiName, gateway: String) -> Self {
        let (latest, taken, workers) = Default::default();
        Self { object: format!("lunkeep.known.{target}"), gateway, latest, taken, workers }
    }

    /// Reads and merges the target's known-disks objects from all pools, since an earlier configuration may
    /// have used different pools. This call blocks.
    pub fn read(target: &IscsiName, gateway: String, places: &Places) -> Result<Self> {
        let mut record = Self::new(target, gateway);
        let (name, known) = (record.object.clone(), Vec::from_iter(places.0.keys().cloned()));
        let client = places.0.values().next().ok_or(GatewayError::NotMember)?;
        let (found, _) =
            search::everywhere(client, &known, search::TIMEOUT, move |place| load(place, &name))?;
        found.iter().for_each(|copy| record.latest.merge(copy));
        Ok(record)
    }

    /// Adds `using`, the disks that this gateway's sessions currently use, and synchronizes the entries with
    /// the RADOS object in each namespace of `places`.
    pub fn exchange(&mut self, places: &Places, using: &InitiatorDisks) -> Result<()> {
        let mut outcome = self.collect(using);
        self.workers.retain(|place, worker| places.0.contains_key(place) || worker.deadline.is_some());
        for (place, client) in &places.0 {
            let worker = match self.workers.entry(place.clone()) {
                Entry::Occupied(worker) => Ok(worker.into_mut()),
                Entry::Vacant(new) => Worker::start(self.object.clone()).map(|worker| new.insert(worker)),
            };
            outcome = outcome.and(worker.map(|worker| worker.submit(client, &self.latest)));
        }
        outcome.and(self.collect(using))
    }

    /// Merges in the entries that the worker threads have read from Ceph. Then overrides them with `using`,
    /// the disks that local sessions currently use.
    fn collect(&mut self, using: &InitiatorDisks) -> Result<()> {
        let mut outcome = Ok(());
        for (entries, result) in self.workers.values_mut().filter_map(Worker::result) {
            self.latest.merge(&entries);
            outcome = outcome.and(result);
        }
        self.add(using);
        outcome
    }

    fn add(&mut self, using: &InitiatorDisks) {
        let now = UNIX_EPOCH.elapsed().map_or(0, |since| u64::try_from(since.as_micros()).unwrap_or(0));
        let mut new = Stored::default();
        for (initiator, disks) in using {
            for (&number, &disk) in disks {
                let old = self.latest.get(initiator, number);
                if old.is_none_or(|old| old.disk != disk) {
                    let at = now.max(old.map_or(0, |old| old.at.saturating_add(1)));
                    let uses = new.initiators.entry(initiator.clone()).or_default();
                    uses.insert(number, Use { at, gateway: self.gateway.clone(), disk });
                }
            }
        }
        self.latest.merge(&new);
    }

    /// Returns the entries that other gateways have added or changed since the last call.
    pub fn take_news(&mut self) -> InitiatorDisks {
        let mut news = InitiatorDisks::new();
        for (initiator, number, new) in self.latest.uses() {
            if new.gateway != self.gateway && self.taken.get(initiator, number) != Some(new) {
                news.entry(initiator.clone()).or_default().insert(number, new.disk);
            }
        }
        self.taken.clone_from(&self.latest);
        news
    }

    /// The entries recorded under this gateway's name, as (initiator, LUN number, disk fingerprint).
    pub fn own_entries(&self) -> impl Iterator<Item = (&String, u16, u64)> {
        let own = self.latest.uses().filter(|(.., it)| it.gateway == self.gateway);
        own.map(|(initiator, number, it)| (initiator, number, it.disk))
    }
}
