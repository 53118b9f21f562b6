//! The sessions of a server: by nexus, by initiator port, by TSIH (RFC 7143 §4.4.3, §6.3.5).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lunkeep_common::login::target_side::LoginRefusal;
use lunkeep_common::name::{InitiatorPort, IscsiName, TargetPort, Tsih};
use parking_lot::Mutex;

use super::session::SessionHandle;
use crate::device::NexusId;
use crate::device::attachment::DiskId;
use crate::store::known_disks::{Disks, KnownDisks};
use crate::topology::known_disks::{AbsentNexuses, Savers, learn, name_of, node_name_of};

/// The identity of an I_T nexus, which is stable across logins.
pub(crate) type NexusKey = (InitiatorPort, TargetPort);

#[derive(Debug, Default)]
struct Tables {
    by_key: HashMap<NexusKey, Arc<SessionHandle>>,
    by_nexus: HashMap<NexusId, Arc<SessionHandle>>,
    by_tsih: HashMap<Tsih, NexusId>,
    last_tsih: u16,
    absent: AbsentNexuses,
}

/// All sessions of the server.
#[derive(Debug)]
pub(crate) struct Sessions {
    tables: Mutex<Tables>,
    next_nexus: AtomicU64,
    max: usize,
    pub(crate) savers: Arc<Savers>,
}

/// The result of adding a session.
#[derive(Debug)]
pub(crate) enum Admission {
    /// The session was added.
    Added(Arc<SessionHandle>),
    /// The nexus's existing session, which must be closed first (session reinstatement, RFC 7143 §6.3.5).
    Occupied(Arc<SessionHandle>),
    /// A session limit was reached.
    Full(LoginRefusal),
}

impl Sessions {
    /// Creates an empty session table. `known` has the disks that initiators saw during the server's previous
    /// run.
    pub(crate) fn new(max: usize, known: KnownDisks) -> Self {
        let mut tables = Tables::default();
        known.nexuses.into_iter().for_each(|(nexus, disks)| tables.absent.keep(nexus, disks));
        Self { tables: Mutex::new(tables), next_nexus: AtomicU64::new(1), max, savers: Arc::default() }
    }

    /// How the disks last seen by each nexus that is logged in or may log in again differ from `known`. Unless
    /// `seen` is `None`, `known` must have the result of the call that has set it.
    pub(crate) fn known_disks(&self, known: &KnownDisks, seen: &mut Option<usize>) -> KnownDisks {
        let tables = self.tables.lock();
        let (absent, present) = (&tables.absent, tables.by_key.clone());
        let all = || absent.keys().chain(known.nexuses.keys()).cloned().collect();
        let mut keys = absent.changed_since(seen).unwrap_or_else(all);
        keys.extend(present.keys().map(|(initiator, target)| node_name_of(initiator, target)));
        let mut nexuses = BTreeMap::from_iter(keys.into_iter().map(|key| {
            let disks = absent.get(&key).cloned().unwrap_or_default();
            (key, disks)
        }));
        drop(tables);
        for ((initiator, target), session) in &present {
            let seen = session.view.now();
            nexuses.insert(name_of(initiator, target), seen.known_disks());
            seen.add_to(nexuses.entry(node_name_of(initiator, target)).or_default());
        }
        nexuses.retain(|key, disks| known.nexuses.get(key).unwrap_or(&Disks::new()) != disks);
        KnownDisks { nexuses }
    }

    /// For each initiator logged in to `target`, the disks that it may access without a rescan.
    pub(crate) fn disks_in_use(&self, target: &IscsiName) -> BTreeMap<String, Disks> {
        let (present, mut using) = (self.tables.lock().by_key.clone(), BTreeMap::<_, Disks>::new());
        for ((initiator, _), session) in present.iter().filter(|((_, to), _)| to.name == *target) {
            using.entry(initiator.name.to_string()).or_default().extend(session.view.now().usable_disks());
        }
        using
    }

    /// Each LUN number and disk that an initiator knows in one of its sessions with `target`.
    pub(crate) fn known_in_sessions(&self, target: &IscsiName) -> BTreeMap<IscsiName, BTreeSet<(u16, u64)>> {
        let present = self.tables.lock().by_key.clone();
        let mut known = BTreeMap::<_, BTreeSet<_>>::new();
        for ((initiator, _), session) in present.iter().filter(|((_, to), _)| to.name == *target) {
            known.entry(initiator.name.clone()).or_default().extend(session.view.now().known_disks());
        }
        known
    }

    /// Records the disks that initiators have used through another gateway; see [`learn`]. Only later logins
    /// are affected.
    pub(crate) fn learn(&self, target: &IscsiName, news: &BTreeMap<String, Disks>) {
        if !news.is_empty() {
            let absent = &mut self.tables.lock().absent;
            learn(absent.iter(), target, news).into_iter().for_each(|(key, disks)| absent.keep(key, disks));
        }
    }

    /// Lets the initiators that know the disk `old` use `new` without a rescan.
    pub(crate) fn replace_disk(&self, old: DiskId, new: DiskId) {
        self.tables.lock().absent.replace_disk(old, new);
        self.all().iter().for_each(|session| session.view.replace_disk(old, new));
    }

    /// The number of LUNs that sessions have yet to scan.
    pub(crate) fn unscanned(&self) -> usize {
        self.all().iter().map(|session| session.view.unscanned()).sum()
    }

    /// Adds the session that `make` builds, unless its nexus already has one. `key` is `None` for discovery
    /// sessions, which replace no session and do not count against the limit. `reinstates` is set if the
    /// nexus's old session was just closed for this one.
    pub(crate) fn add(
        &self,
        key: Option<NexusKey>,
        reinstates: bool,
        make: impl FnOnce(NexusId, Tsih) -> SessionHandle,
    ) -> Admission {
        let mut tables = self.tables.lock();
        if let Some(present) = key.as_ref().and_then(|key| tables.by_key.get(key)) {
            return Admission::Occupied(present.clone());
        }
        if let Some((initiator, _)) = &key
            && let Err(refusal) = tables.admit(&initiator.name, reinstates, self.max)
        {
            return Admission::Full(refusal);
        }
        let Some(tsih) = tables.free_tsih() else { return Admission::Full(LoginRefusal::OutOfResources) };
        let nexus = NexusId(self.next_nexus.fetch_add(1, Ordering::Relaxed));
        let session = Arc::new(make(nexus, tsih));
        tables.by_tsih.insert(tsih, nexus);
        tables.by_nexus.insert(nexus, session.clone());
        let Some(key) = key else { return Admission::Added(session) };
        let (initiator, target) = &key;
        let own = tables.absent.take(&name_of(initiator, target));
        let node = tables.absent.get(&node_name_of(initiator, target)).filter(|_| own.is_empty()).cloned();
        let is_sibling =
            |(port, to): &NexusKey| node.is_some() && port.name == initiator.name && to.name == target.name;
        let siblings = tables.by_key.iter().filter(|(key, _)| is_sibling(key));
        let siblings: Vec<_> = siblings.map(|(_, sibling)| sibling.clone()).collect();
        tables.by_key.insert(key, session.clone());
        // Lock order: release `tables` before locking a session's `View`.
        drop(tables);
        let mut disks = node.unwrap_or(own);
        for sibling in siblings {
            // Except in `tgtd` mode, skip sessions that have logged out. They stay in the table briefly after
            // the Logout Response.
            let seen = sibling.view.now();
            if !sibling.has_left.load(Ordering::Relaxed) || seen.is_tgtd() {
                seen.add_to(&mut disks);
            }
        }
        session.view.inherit(disks);
        Admission::Added(session)
    }

    /// Releases this session's nexus, so that another session can use it.
    pub(super) fn release_nexus(&self, session: &SessionHandle) {
        let seen = session.view.now();
        let mut tables = self.tables.lock();
        let key = tables.by_key.extract_if(|_, present| present.nexus == session.nexus).next();
        let Some(((initiator, target), _)) = &key else { return };
        tables.absent.touch(name_of(initiator, target));
        let node = node_name_of(&session.initiator, target);
        let mut disks = tables.absent.take(&node);
        let may_return = !session.has_left.load(Ordering::Relaxed);
        if may_return || !disks.is_empty() && seen.is_tgtd() {
            seen.add_to(&mut disks);
        }
        tables.absent.keep(node, disks);
        if may_return {
            tables.absent.keep(name_of(&session.login, target), seen.known_disks());
        }
    }

    pub(crate) fn remove(&self, session: &SessionHandle) {
        self.release_nexus(session);
        let mut tables = self.tables.lock();
        if tables.by_nexus.remove(&session.nexus).is_some() {
            tables.by_tsih.remove(&session.tsih);
        }
    }

    pub(crate) fn of_nexus(&self, nexus: NexusId) -> Option<Arc<SessionHandle>> {
        self.tables.lock().by_nexus.get(&nexus).cloned()
    }

    /// The session with that handle, if it is open for that nexus.
    pub(crate) fn find(&self, key: &NexusKey, tsih: Tsih) -> Option<Arc<SessionHandle>> {
        self.tables.lock().by_key.get(key).filter(|session| session.tsih == tsih).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<SessionHandle>> {
        self.tables.lock().by_nexus.values().cloned().collect()
    }
}

impl Tables {
    /// Checks the session limit. The last quarter of `max` is reserved for initiators that have fewer than
    /// `max / 2` sessions, so that no initiator can lock the others out. Reinstatements are exempt from that
    /// rule, so that an initiator can always reconnect.
    fn admit(&self, initiator: &IscsiName, reinstates: bool, max: usize) -> Result<(), LoginRefusal> {
        let taken = self.by_key.len();
        if taken >= max {
            return Err(LoginRefusal::OutOfResources);
        }
        let own = || self.by_key.keys().filter(|(port, _)| port.name == *initiator).count();
        if !reinstates && taken >= max - max / 4 && own() >= max / 2 {
            return Err(LoginRefusal::TooManySessions);
        }
        Ok(())
    }

    /// An unused TSIH. Zero means "new session" and is never assigned (RFC 7143 §11.12.6).
    fn free_tsih(&mut self) -> Option<Tsih> {
        for _ in 0..=u16::MAX {
            self.last_tsih = self.last_tsih.checked_add(1).unwrap_or(1);
            if !self.by_tsih.contains_key(&Tsih(self.last_tsih)) {
                return Some(Tsih(self.last_tsih));
            }
        }
        None
    }
}
