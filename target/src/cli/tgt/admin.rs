//! Runs the requests of `tgtadm`.
//!
//! The server, not this module's `Records`, determines which targets and LUNs exist. Each target id has two
//! request queues (see `Queue`), and each queue runs one request at a time. `Records` is never locked while
//! storage is accessed, so a hung disk blocks only changes to the LUNs of its own target.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use serde_json::json;

use lunkeep_common::text::shell;
use lunkeep_host::descriptors;

use super::access::{Account, Rules};
use super::api::Api;
use super::args::{Backing, Request, TargetOp, Update};
use super::error::{Error, Result};
use super::keys;
use super::local::{Local, Served};
use super::luns::{self, Unit};
use super::paths::StateDirectory;
use super::portals;
use super::show::{self, ShownTarget};
use super::store::Store;
use super::wire::Reply;
use crate::import::tgt::parameters::pairs;
use crate::import::tgt::table::{self, Kind};
use crate::refusal::Code;
use crate::store::lun_folder::is_same;

/// The only allowed source address of an offline target. It blocks all logins, because no TCP connection can
/// come from the broadcast address.
const NO_ADDRESS: &str = "255.255.255.255";

const READ_ONLY: &str = "readonly=1";

/// File descriptors reserved for logins and `tgtadm`, which needs several per call. New LUNs may not use
/// them.
const DESCRIPTORS_KEPT: u64 = 64;

/// How long `delete` waits for sessions that are just ending, such as after a logout.
const LOGOUT_WAIT: Duration = Duration::from_millis(300);

/// How long a connection may take to close.
const CLOSE_WAIT: Duration = Duration::from_secs(10);

/// The seconds between pings of an idle initiator (0: no pings), and how many pings it may miss (0:
/// unlimited).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Nop {
    pub(super) interval: u16,
    pub(super) count: u16,
}

impl Nop {
    /// The server's ping interval and timeout, unless it keeps its defaults.
    pub(super) fn ping(self) -> Option<(Duration, Duration)> {
        const YEAR: Duration = Duration::from_hours(365 * 24);
        let interval = Duration::from_secs(self.interval.into());
        let timeout = if self.count == 0 { YEAR } else { interval * self.count.into() };
        (self.interval != 0).then_some((interval, timeout))
    }
}

/// A target that `tgtadm` has made.
#[derive(Default)]
pub(super) struct Target {
    pub(super) name: String,
    pub(super) rules: Rules,
    /// Set while the target is offline: the address filter to restore afterwards.
    pub(super) offline: Option<Vec<String>>,
    pub(super) units: BTreeMap<u16, Unit>,
}

#[derive(Default)]
struct Records {
    targets: BTreeMap<u32, Target>,
    accounts: Vec<Account>,
    discovery: Rules,
    /// The queues with a running request.
    busy: BTreeSet<Queue>,
    stopping: bool,
}

impl Records {
    fn target(&mut self, tid: u32) -> Result<&mut Target> {
        self.targets.get_mut(&tid).ok_or(Error::Missing("target"))
    }

    /// Every LUN, with its target id.
    fn units(&self) -> impl Iterator<Item = (u32, &Unit)> {
        self.targets.iter().flat_map(|(tid, target)| target.units.values().map(|unit| (*tid, unit)))
    }

    /// The LUNs that the server has, with their target's id and name.
    fn served<'a>(
        &'a self,
        local: &'a Local,
        is_wanted: impl Fn(&Unit) -> bool + 'a,
    ) -> impl Iterator<Item = (u32, &'a str, &'a Unit, Served)> {
        self.units().filter(move |(_, unit)| is_wanted(unit)).filter_map(|(tid, unit)| {
            let name = &*self.targets.get(&tid)?.name;
            Some((tid, name, unit, local.lun(name, unit.number.into())?))
        })
    }

    /// Removes the symbolic link of a backing store that `unit` was the last to use.
    fn forget(&self, unit: &Unit) {
        if unit.store.is_device() && !self.units().any(|(_, it)| it.store.opened_as == unit.store.opened_as) {
            unit.store.forget();
        }
    }

    fn account(&self, user: &str) -> Result<Account> {
        self.accounts.iter().find(|account| account.user == user).cloned().ok_or(Error::Missing("account"))
    }

    /// Returns an error if binding `new` would use one secret for both incoming and outgoing CHAP (RFC 7143
    /// §9.2.1). The server cannot check this, since `tgtd` passes it an outgoing account only once an
    /// incoming account is bound too.
    fn same_secret(&self, new: &Account, outgoing: bool) -> Option<Error> {
        let all = self.targets.values().map(|target| &target.rules).chain([&self.discovery]);
        let mut opposite =
            all.flat_map(|it| if outgoing { &it.incoming[..] } else { it.outgoing.as_slice() });
        let other = opposite.find(|other| other.secret == new.secret)?;
        let cause = match other.user == new.user {
            true => format!("the account {:?} cannot be both incoming and outgoing", new.user),
            false => format!("the accounts {:?} and {:?} have the same secret", other.user, new.user),
        };
        Some(Error::invalid(format_args!(
            "{cause}; outgoing and incoming secrets must differ, even across targets. Bind an account with \
             another secret"
        )))
    }
}

/// How a new LUN shares its backing store.
struct Shared {
    /// The LUN with which it is one disk, as the control API names it.
    same_as: Option<String>,
    note: Option<String>,
    /// Whether that disk has a backing store, which is ejected.
    is_ejected: bool,
}

pub(super) struct Admin {
    api: Api,
    local: Local,
    state: StateDirectory,
    control_port: u16,
    nop: Nop,
    debug: bool,
    records: Mutex<Records>,
    /// Signalled when a `tgtadm` request finishes, so that the next request in its `Queue` can run.
    idle: Condvar,
}

/// The two request queues of a target id: `Storage` for requests that may block on storage, and `Access` for
/// the rest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Queue {
    Storage(u32),
    Access(u32),
}

/// Marks a request queue as busy. Other requests in that queue wait until the guard is dropped.
struct QueueGuard<'a>(&'a Admin, Queue);

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.0.records.lock().busy.remove(&self.1);
        self.0.idle.notify_all();
    }
}

impl Admin {
    pub(super) fn new(
        (api, local): (Api, Local),
        state: StateDirectory,
        control_port: u16,
        nop: Nop,
        debug: bool,
    ) -> Self {
        Self { api, local, state, control_port, nop, debug, records: Mutex::default(), idle: Condvar::new() }
    }

    fn turn(&self, queue: Queue) -> QueueGuard<'_> {
        let mut records = self.records.lock();
        self.idle.wait_while(&mut records, |records| records.busy.contains(&queue));
        records.busy.insert(queue);
        QueueGuard(self, queue)
    }

    /// Locks `Records` and removes the entry of the target `tid`, or else of every target, if it is no longer
    /// served.
    fn current(&self, tid: Option<u32>) -> Result<MutexGuard<'_, Records>> {
        let mut records = self.records.lock();
        if records.stopping {
            return Err(Error::invalid("the daemon is stopping"));
        }
        let is_gone = |target: &Target| !self.local.has_target(&target.name);
        match tid {
            Some(tid) if records.targets.get(&tid).is_some_and(is_gone) => drop(records.targets.remove(&tid)),
            Some(_) => {}
            None => records.targets.retain(|_, target| !is_gone(target)),
        }
        Ok(records)
    }

    /// Executes a `tgtadm` request. `directory` is the working directory of the `tgtadm` process.
    pub(super) fn run(&self, request: Request, directory: Option<&Path>, reply: &mut Reply) -> Result<()> {
        let _turn = match request {
            Request::Target(
                tid,
                TargetOp::New { .. }
                | TargetOp::Delete { .. }
                | TargetOp::NewLun(..)
                | TargetOp::UpdateLun(..)
                | TargetOp::DeleteLun { .. },
            ) => Some(self.turn(Queue::Storage(tid))),
            Request::Target(tid, _) | Request::BindAccount { tid: Some(tid), .. } => {
                Some(self.turn(Queue::Access(tid)))
            }
            _ => None,
        };
        let mut records =
            self.current(if let Request::Target(tid, _) = request { Some(tid) } else { None })?;
        match request {
            Request::Target(tid, TargetOp::New { name }) => self.new_target(&mut records, tid, name)?,
            Request::Target(tid, op) => {
                let name = records.target(tid)?.name.clone();
                drop(records);
                self.on_target(tid, &name, op, directory, reply)?;
            }
            Request::ShowSystem => {
                reply.stdout = show::system(self.api.status()?.draining, self.debug, &records.discovery)
            }
            Request::ShowDrivers => reply.stdout = show::drivers(&records.targets),
            Request::StartDriver => {}
            Request::ShowPortals => reply.stdout = show::portals(&self.api.status()?.portals),
            Request::ChangePortals { params, add } => {
                drop(records);
                self.change_portals(&params, add)?;
            }
            Request::ShowAccounts => reply.stdout = show::accounts(&records.accounts),
            Request::ShowTargets => {
                let (status, connections) = (self.api.status()?, self.api.connections()?);
                for (tid, target) in &records.targets {
                    let served =
                        status.targets.iter().find(|own| own.name.eq_ignore_ascii_case(&target.name));
                    let luns = served.map_or(&[][..], |served| &served.luns);
                    let shown = ShownTarget { tid: *tid, target, luns, connections: &connections };
                    reply.stdout.extend(shown.lines(self.nop));
                }
            }
            Request::UpdateSystem { key, value } => {
                drop(records);
                reply.note(table::check(Kind::System, &key, &value)?);
                self.update_system(&key, &value)?;
            }
            Request::Shutdown => match self.api.status()?.targets.first() {
                Some(target) => {
                    return Err(Error::invalid(format_args!("target {} still exists", target.name)));
                }
                None => records.stopping = true,
            },
            Request::NewAccount { user, .. } if records.account(&user).is_ok() => {
                return Err(Error::Exists("account"));
            }
            Request::NewAccount { user, secret } => records.accounts.push(Account { user, secret }),
            Request::DeleteAccount { user } => self.delete_account(&mut records, &user)?,
            Request::BindAccount { tid, user, outgoing, bind } => {
                let account = records.account(&user);
                let clash =
                    account.as_ref().ok().filter(|_| bind).and_then(|it| records.same_secret(it, outgoing));
                let (name, rules) = match tid {
                    Some(tid) => records.target(tid).map(|own| (Some(&*own.name), &mut own.rules))?,
                    None => (None, &mut records.discovery),
                };
                let bound = rules.change(&self.api, name, |rules| {
                    rules.bind_account(&account?, outgoing, bind)?;
                    clash.map_or(Ok(()), Err)
                });
                if bind && !outgoing && matches!(bound, Err(Error::Invalid(_) | Error::Refused(_))) {
                    rules.change(&self.api, name, |rules| {
                        rules.lacks_account = true;
                        Ok(())
                    })?;
                }
                bound?;
            }
        }
        Ok(())
    }

    fn update_system(&self, key: &str, value: &str) -> Result<()> {
        match (key, value) {
            ("State", "offline") => {
                self.api.post("/v1/drain", &json!({}))?;
                self.api.status()?.targets.iter().try_for_each(|target| self.end_sessions(&target.name))
            }
            ("State", "ready") => self.api.post("/v1/drain", &json!({ "off": true })),
            _ => Ok(()),
        }
    }

    fn change_portals(&self, params: &str, add: bool) -> Result<()> {
        for (key, value) in pairs(params) {
            if key != "portal" {
                return Err(Error::invalid(format_args!("{key}: the parameter must be portal=ADDR:PORT")));
            }
            for address in portals::resolve(value).map_err(Error::invalid)? {
                if add { self.local.add_portal(address) } else { self.local.remove_portal(address) }?;
            }
        }
        Ok(())
    }

    /// Stops the I/O of an offline target by logging out its sessions (tgt suspends their commands instead).
    /// Fails if a write could still reach the disk.
    fn end_sessions(&self, target: &str) -> Result<()> {
        self.api.post("/v1/sessions/logout", &json!({ "target": target, "within": 0 }))
    }

    fn delete_account(&self, records: &mut Records, user: &str) -> Result<()> {
        records.account(user)?;
        let targets = records.targets.values_mut().map(|target| (Some(&*target.name), &mut target.rules));
        for (name, rules) in targets.chain([(None, &mut records.discovery)]) {
            rules.change(&self.api, name, |rules| {
                rules.incoming.retain(|account| account.user != user);
                rules.outgoing.take_if(|account| account.user == user);
                Ok(())
            })?;
        }
        records.accounts.retain(|account| account.user != user);
        Ok(())
    }

    fn new_target(&self, records: &mut Records, tid: u32, name: String) -> Result<()> {
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":.-".contains(&byte)) {
            return Err(Error::invalid("a target name consists of letters, digits, ':', '.' and '-'"));
        }
        if records.targets.contains_key(&tid) || self.local.has_target(&name) {
            return Err(Error::Exists("target"));
        }
        self.api
            .post("/v1/targets", &json!({ "name": name, "others": "deny", "login": { "preset": "tgt", "ping_idle": (self.nop.interval != 0).then_some(true) } }))?;
        records.targets.insert(tid, Target { name, ..Target::default() });
        Ok(())
    }

    fn on_target(
        &self,
        tid: u32,
        name: &str,
        op: TargetOp,
        directory: Option<&Path>,
        reply: &mut Reply,
    ) -> Result<()> {
        let (api, lun) = (&self.api, |number| self.local.lun(name, number));
        let existing = |number| lun(number).ok_or(Error::Missing("logical unit"));
        match op {
            TargetOp::New { .. } => return Err(Error::Exists("target")),
            TargetOp::Delete { force } => {
                if !force && !api.wait_for_close(LOGOUT_WAIT, |connection| connection.is_to(name))? {
                    return Err(Error::TargetActive);
                }
                let units = self.records.lock().target(tid)?.units.clone();
                api.post("/v1/targets/remove", &json!({ "name": name, "within": 0, "force": force }))?;
                let records = self.current(Some(tid))?;
                units.values().for_each(|unit| records.forget(unit));
            }
            TargetOp::Show => {
                reply.stdout = vec![
                    format!("nop_interval={}", self.nop.interval),
                    format!("nop_count={}", self.nop.count),
                ];
                reply.stdout.extend(keys::show(api, name)?);
            }
            TargetOp::Update { key, value } => reply.note(self.update_target(tid, name, &key, &value)?),
            TargetOp::Bind { address, name: initiator, bind } => {
                let edit = |rules: &mut Rules| rules.bind(address, initiator, bind);
                self.records.lock().target(tid)?.rules.change(api, Some(name), edit)?;
            }
            TargetOp::NewLun(number, _) if number == 0 || lun(number).is_some() => {
                return Err(Error::Exists("logical unit number"));
            }
            TargetOp::NewLun(number, backing) => {
                reply.note(self.new_lun(tid, name, number, backing, directory)?);
            }
            TargetOp::UpdateLun(0, update) if lun(0).is_none() => {
                reply.note(Some(luns::update_controller(&update.params)?));
            }
            TargetOp::DeleteLun { number: 0, .. } if lun(0).is_none() => {
                return Err(Error::invalid("LUN 0 is reserved for the controller"));
            }
            TargetOp::UpdateLun(number, update) => {
                reply.note(self.update_lun(tid, (name, &existing(number)?), &update, directory)?)
            }
            TargetOp::DeleteLun { number, force } => {
                let number = existing(number)?.number;
                luns::remove(api, name, number, force)?;
                self.forget_lun(tid, number)?;
            }
            TargetOp::ShowConnections => reply.stdout = show::connections(name, &api.connections()?),
            TargetOp::CloseConnection { session, connection } => self.close(name, session, connection)?,
        }
        Ok(())
    }

    /// Returns the note if the parameter is only a hint.
    fn update_target(&self, tid: u32, name: &str, key: &str, value: &str) -> Result<Option<String>> {
        if key != "state" {
            return keys::update(&self.api, name, key, value);
        }
        let before = self.records.lock().target(tid)?.offline.clone();
        let (filter, offline) = match (value, before) {
            ("offline", None) => {
                let served =
                    self.api.status()?.targets.into_iter().find(|it| it.name.eq_ignore_ascii_case(name));
                (vec![NO_ADDRESS.into()], Some(served.and_then(|it| it.allow_from).unwrap_or_default()))
            }
            ("ready", Some(before)) => (before, None),
            ("offline", Some(_)) => return self.end_sessions(name).map(|()| None),
            ("ready", None) => return Ok(None),
            _ => return Err(Error::invalid("the state is ready or offline")),
        };
        self.api
            .post("/v1/access", &json!({ "target": name, "allow_from": filter, "keep_sessions": true }))?;
        self.records.lock().target(tid)?.offline = offline;
        if value == "offline" {
            self.end_sessions(name)?;
        }
        Ok(None)
    }

    /// Adds a LUN to the target. Returns an optional note for `tgtadm` to print.
    fn new_lun(
        &self,
        tid: u32,
        name: &str,
        number: u64,
        backing: Backing,
        directory: Option<&Path>,
    ) -> Result<Option<String>> {
        if descriptors::usage().is_some_and(|(open, limit)| open + DESCRIPTORS_KEPT > limit) {
            return Err(Error::invalid(
                "too few file descriptors are left; raise tgtd's limit (LimitNOFILE, ulimit -n)",
            ));
        }
        let path = match &backing.path {
            Some(path) => directory.unwrap_or(Path::new("")).join(path),
            None => {
                let made = self.state.placeholder(&format!("{}-{tid}-{number}", self.control_port));
                made.map_err(|error| Error::invalid(format_args!("cannot make an empty drive: {error}")))?
            }
        };
        let mut unit = Unit::new(tid, number, backing, path, &self.state)?;
        let shared = match self.share(&mut unit)? {
            Some(Shared { same_as: Some(same_as), note, is_ejected }) => {
                // The only LUN of a disk goes offline by ejecting it. From now on, that must not affect the disk.
                if is_ejected {
                    self.local.set_online(&same_as, false)?;
                    self.api.post(
                        "/v1/luns/insert",
                        &json!({ "lun": same_as, "force": unit.store.is_device() }),
                    )?;
                }
                unit.add_as(&self.api, name, same_as)?;
                self.records.lock().target(tid)?.units.insert(unit.number, unit);
                return Ok(note);
            }
            shared => shared.and_then(|shared| shared.note),
        };
        self.free_identity(&mut unit);
        let path = unit.path().to_string_lossy();
        let note = unit.add(&self.api, name)?.then(|| {
            format!(
                "{path} keeps its persistent reservations. For a new disk without them, run `lunkeep-target \
                 image state reset --tgtd={} {}`",
                self.control_port,
                shell(&path)
            )
        });
        self.records.lock().target(tid)?.units.insert(unit.number, unit);
        Ok(note.or(shared))
    }

    /// Adapts the new `unit` to a LUN that has its backing store, if there is one. It joins a writable disk. Beside a
    /// read-only LUN it is read-only at once, since scripts set `readonly` only after `--op new`.
    fn share(&self, unit: &mut Unit) -> Result<Option<Shared>> {
        let (records, file) = (self.records.lock(), unit.file);
        let Some((tid, name, other, served)) = records.served(&self.local, |it| it.file == file).next()
        else {
            return Ok(None);
        };
        let shared = format!("{} is also LUN {} of target {tid}", unit.path().display(), other.number);
        let (own, others) = (&mut unit.parameters.settings, &other.parameters.settings);
        if served.is_read_only {
            let was_read_only = std::mem::replace(&mut own.read_only, true);
            let note = (!was_read_only).then(|| format!("{shared}, so it is read-only"));
            return Ok(Some(Shared { same_as: None, note, is_ejected: false }));
        }
        if own.block_size != others.block_size || own.write_through && !others.write_through {
            return Err(Error::invalid(format_args!(
                "{shared}; give both the same --blocksize and --bsoflags"
            )));
        }
        unit.follow(other);
        let note = Some(format!(
            "{shared}, so both are one disk, with the same identifiers and parameters, apart from readonly and online"
        ));
        Ok(Some(Shared {
            same_as: Some(format!("{name}/{}", other.number)),
            note,
            is_ejected: !served.has_medium && other.backing.path.is_some(),
        }))
    }

    /// A disk keeps the identifiers of its first LUN after that is deleted. A new LUN in that place then takes the unused
    /// ones of a LUN that the disk still has.
    fn free_identity(&self, unit: &mut Unit) {
        let records = self.records.lock();
        for _ in records.units() {
            let origin = unit.parameters.identity.origin;
            let mut holders = records.served(&self.local, |it| it.parameters.identity.origin == origin);
            let Some((tid, _, holder, _)) = holders.next() else { return };
            unit.name_after((tid, holder.number));
        }
    }

    /// The LUNs of the disk that `unit` of the target `name` leads to, each with its target's id and name.
    fn paths_of(&self, name: &str, unit: &Unit) -> Vec<(u32, String, Unit)> {
        let disk = self.local.lun(name, unit.number.into()).map(|served| served.disk);
        let records = self.records.lock();
        let paths =
            records.served(&self.local, |it| it.file == unit.file).filter(|(.., it)| Some(it.disk) == disk);
        paths.map(|(tid, name, unit, _)| (tid, name.into(), unit.clone())).collect()
    }

    fn forget_lun(&self, tid: u32, number: u16) -> Result<()> {
        let mut records = self.records.lock();
        let unit = records.target(tid)?.units.remove(&number);
        unit.iter().for_each(|unit| records.forget(unit));
        Ok(())
    }

    /// Makes the backing store `path` a new disk. If it is served, its LUNs are removed and added again.
    pub(super) fn reset(&self, path: &Path) -> Result<()> {
        let failed = |error| Error::invalid(format_args!("{}: {error}", path.display()));
        let store = Store::find(&self.state, path, true).map_err(failed)?;
        let find = || {
            self.records.lock().targets.iter().find_map(|(tid, target)| {
                let unit =
                    target.units.values().find(|unit| is_same(&unit.store.opened_as, &store.opened_as))?;
                Some((*tid, target.name.clone(), unit.clone()))
            })
        };
        drop(self.current(None)?);
        let _turn = find().map(|(tid, ..)| self.turn(Queue::Storage(tid)));
        let mut paths = find().map(|(_, name, unit)| self.paths_of(&name, &unit)).unwrap_or_default();
        // The first LUN opens the disk for all of them.
        paths.sort_by_key(|(_, _, unit)| unit.parameters.settings.read_only);
        for (_, name, unit) in &mut paths {
            luns::remove(&self.api, name, unit.number, false)?;
            unit.backing.force = true;
        }
        let reset = store.reset().map_err(failed);
        let Some(((_, name, first), others)) = paths.split_first() else {
            return reset.map(|()| store.forget());
        };
        first.add(&self.api, name)?;
        let same_as = format!("{name}/{}", first.number);
        others.iter().try_for_each(|(_, name, unit)| unit.add_as(&self.api, name, same_as.clone())).and(reset)
    }

    /// Returns the notes on hints.
    fn update_lun(
        &self,
        tid: u32,
        (name, served): (&str, &Served),
        update @ Update { params, .. }: &Update,
        directory: Option<&Path>,
    ) -> Result<Vec<String>> {
        let unit = self.records.lock().target(tid)?.units.get(&served.number).cloned();
        let unit = unit.filter(|unit| unit.is(served.number, &served.path));
        let mut unit = unit.ok_or(Error::Missing("logical unit"))?;
        let is_new = !unit.is_updated;
        let paths = self.paths_of(name, &unit);
        let lun = (name, served, paths.len() > 1);
        let mut before = unit.parameters.clone();
        let updated = unit.update((&self.api, &self.local), lun, update, directory);
        // If the update failed, still apply its read-only parameter, so that a script that ignores errors is
        // not left with a writable LUN.
        if updated.is_err() && params != READ_ONLY && pairs(params).any(|pair| pair == ("readonly", "1")) {
            let read_only = Update { params: READ_ONLY.into(), force: false };
            drop(unit.update((&self.api, &self.local), lun, &read_only, directory));
        }
        let mut records = self.records.lock();
        for (tid, _, path) in &paths {
            let recorded = records.targets.get_mut(tid).and_then(|it| it.units.get_mut(&path.number));
            recorded.filter(|it| it.file == path.file).into_iter().for_each(|it| it.follow(&unit));
        }
        before.settings.read_only = unit.parameters.settings.read_only;
        before.online = unit.parameters.online;
        let changes_others = paths.len() > 1 && unit.parameters != before;
        records.target(tid)?.units.insert(unit.number, unit);
        drop(records);
        let given =
            |wanted| pairs(params).filter(move |(key, _)| *key == wanted).last().map(|(_, value)| value);
        let mut notes = match (updated, given("scsi_id")) {
            (Err(Error::Refused(refusal)), Some(id)) if refusal.code == Code::SameIdentity => {
                let is_removed = is_new && self.remove_unused(tid, name, served.number)?;
                return Err(Error::invalid(format_args!(
                    "scsi_id={id} gives the WWID of another LUN, since only its hexadecimal digits count: {}. {}Set a \
                     scsi_id with other digits",
                    refusal.cause,
                    if is_removed { "The new LUN was deleted. " } else { "" }
                )));
            }
            (updated, _) => updated?,
        };
        notes.extend(changes_others.then(|| format!("this changes all {} LUNs of the disk", paths.len())));
        let is_thick = || self.local.lun(name, served.number.into()).is_some_and(|now| !now.is_thin);
        if given("thin_provisioning").is_some_and(|value| table::number(value) != Some(0u32)) && is_thick() {
            notes.push(table::ignored(
                "thin_provisioning",
                "the backing store is read-only or cannot free blocks",
            ));
        }
        Ok(notes)
    }

    /// Deletes a new LUN that did not get its identity, unless an initiator has used it. Otherwise the
    /// pacemaker agent's next attempt would find the LUN and report success. Returns whether it was deleted.
    fn remove_unused(&self, tid: u32, name: &str, number: u16) -> Result<bool> {
        let targets = self.api.status()?.targets.into_iter().filter(|it| it.name.eq_ignore_ascii_case(name));
        let lun = targets.flat_map(|target| target.luns).find(|it| it.lun.number == number);
        let is_unused = lun.is_some_and(|it| it.lun.counted.reads == 0 && it.lun.counted.writes == 0);
        if is_unused {
            luns::remove(&self.api, name, number, false)?;
            self.forget_lun(tid, number)?;
        }
        Ok(is_unused)
    }

    fn close(&self, target: &str, session: u64, id: u64) -> Result<()> {
        let mut own = self.api.connections()?;
        own.retain(|connection| connection.is_to(target) && connection.session == session);
        let Some(closing) = own.iter().find(|connection| connection.id == id) else {
            return Err(Error::Missing(if own.is_empty() { "session" } else { "connection" }));
        };
        self.api.post("/v1/connections/close", &json!({ "session": session, "connection": id }))?;
        // Wait until the connection is gone, because scripts delete the target next.
        let is_gone = self
            .api
            .wait_for_close(CLOSE_WAIT, |open| open.session == session && open.peer == closing.peer)?;
        if is_gone {
            Ok(())
        } else {
            Err(Error::invalid("the connection is closed, but still waits for I/O"))
        }
    }
}
