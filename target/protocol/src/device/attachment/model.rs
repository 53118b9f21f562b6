//! A model of hosts that use one LUN number, while its server is killed, its machine crashes, and its disk is
//! reverted or exchanged.
//!
//! The model knows what each host has cached and which of its writes are gone. It checks that no I/O succeeds for a
//! host whose view is false, and that no I/O is refused to a host whose view is true.

use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::name::{InitiatorPort, IscsiName, Isid};
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::{Admission, AttachmentRecord, Attachments, DiskId, Disks, Numbers, Presence, TICK};
use crate::device::{MediaOp, NexusId};

const TYPE: &[u8] = &[0x12, 0, 0, 0, 36, 0];
const CACHE_ID: &[u8] = &[0x12, 1, ClaimSupport::PAGE, 0, 64, 0];
const IDENTITY: &[u8] = &[0x12, 1, 0x83, 0, 64, 0];
const READY: &[u8] = &[0x00];
const SIZE: &[u8] = &[0x25];
const MODE: &[u8] = &[0x1a];

/// The rules of release 0.2.0 that differ from today's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OldRule {
    OfflineCommandsLeaveNoRecord,
    ForcedChangeForgetsAbsentWriters,
    FlushLeavesTheRecord,
    ReadOnlyDiskTakesAnyNumber,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// It has two paths.
    Linux,
    /// It draws a new ISID for each connection.
    Qemu,
    Windows,
    /// It compares the disk's identifiers after each login, and reports a loss to its program.
    Lunkeep,
}

const KINDS: [Kind; 4] = [Kind::Linux, Kind::Qemu, Kind::Windows, Kind::Lunkeep];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Io {
    Read,
    Write,
    DurableWrite,
    Flush,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A host sends a command over one of its paths.
    Io(usize, usize, Io),
    Disconnect(usize),
    Reconnect(usize),
    /// A host logs out, and then attaches the disk anew.
    Reattach(usize),
    /// A host loses its power, and then attaches the disk anew.
    Reboot(usize),
    SecondPasses,
    Kill,
    Crash,
    Revert {
        force: bool,
    },
    OfflineReset,
    /// The server restarts with another disk under the number.
    Exchange {
        disk: usize,
    },
}

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    FalseViewSucceeds,
    TrueViewIsRefused,
}

struct Host {
    kind: Kind,
    name: IscsiName,
    sessions: Vec<Session>,
    /// What the server remembers of its numbers while it is away.
    known: Disks,
    /// The disk that it has attached.
    disk: usize,
    has_written: bool,
    has_unflushed: bool,
    /// Whether it has written in the last second, so that a crash may count as a loss although it has flushed.
    is_recent: bool,
    has_lost_writes: bool,
    /// Whether a refusal is acceptable although it may have lost nothing.
    is_in_doubt: bool,
}

struct Session {
    id: NexusId,
    isid: Isid,
    numbers: Numbers,
}

struct World {
    old_rule: Option<OldRule>,
    hosts: Vec<Host>,
    attachments: Attachments,
    /// The stored record of each disk. The last disk is read-only.
    stored: [AttachmentRecord; 3],
    disk: usize,
    logins: u64,
}

impl World {
    fn new(old_rule: Option<OldRule>) -> Self {
        let mut hosts = Vec::new();
        for kind in KINDS {
            hosts.push(Host {
                kind,
                name: format!("iqn.2026-11.org.example:h{}", hosts.len()).parse().unwrap(),
                sessions: Vec::new(),
                known: Disks::new(),
                disk: 0,
                has_written: false,
                has_unflushed: false,
                is_recent: false,
                has_lost_writes: false,
                is_in_doubt: false,
            });
        }
        let attachments = Attachments::from_record(&AttachmentRecord::default());
        Self { old_rule, hosts, attachments, stored: Default::default(), disk: 0, logins: 0 }
    }

    fn presence(&self) -> Presence {
        let disk = DiskId::new(&[u8::try_from(self.disk).unwrap() + 1], 512);
        Presence { disk, is_read_only: self.disk == 2, stays_read_only: false, is_attached_by_asking: false }
    }

    fn store(&mut self) {
        self.stored[self.disk] = self.attachments.record();
        self.attachments.set_stored(self.attachments.version());
    }

    /// Sends a command, and returns whether it may run. `op` is its access to the medium.
    fn send(&mut self, host: usize, path: usize, cdb: &[u8], op: Option<&MediaOp>) -> bool {
        let present = self.presence();
        let is_exempt = present.is_read_only && self.old_rule == Some(OldRule::ReadOnlyDiskTakesAnyNumber);
        let session = &mut self.hosts[host].sessions[path];
        let admission = session.numbers.admit(0, present, session.isid, cdb);
        if matches!(admission, Admission::Refused { .. }) && !is_exempt {
            return false;
        }
        self.attachments.observe(session.id, cdb);
        op.is_none_or(|op| self.attachments.admit(session.id, op))
    }

    fn log_in(&mut self, index: usize, is_new: bool) {
        let kind = self.hosts[index].kind;
        let disk = self.presence().disk;
        for path in 0..if kind == Kind::Linux { 2 } else { 1 } {
            self.logins += 1;
            let isid = Isid(match kind {
                Kind::Linux => [0, 2, 0x3d, 0, 0, path],
                Kind::Qemu => [0x80, 0, 0, 0, 0, self.logins.to_le_bytes()[0]],
                Kind::Windows | Kind::Lunkeep => [0x40, 0, 1, 0, 0, 0],
            });
            let host = &mut self.hosts[index];
            let mut session = Session { id: NexusId(self.logins), isid, numbers: Numbers::default() };
            session.numbers.inherit(host.known.clone(), |_| Some(disk));
            self.attachments.add_path(session.id, &InitiatorPort { name: host.name.clone(), isid });
            if kind == Kind::Linux && !is_new {
                self.attachments.resume(session.id);
            }
            host.sessions.push(session);
            let commands: &[&[u8]] = match kind {
                Kind::Lunkeep => &[IDENTITY, CACHE_ID, SIZE, MODE],
                _ if is_new => &[TYPE, READY, SIZE, MODE],
                _ => &[READY],
            };
            for cdb in commands {
                self.send(index, path.into(), cdb, None);
            }
        }
        let host = &mut self.hosts[index];
        if is_new || kind == Kind::Lunkeep {
            host.disk = self.disk;
            host.has_written = false;
            host.has_lost_writes = false;
            host.is_in_doubt = false;
        }
    }

    fn disconnect(&mut self, index: usize) {
        let disk = self.presence().disk;
        let host = &mut self.hosts[index];
        for session in host.sessions.drain(..) {
            self.attachments.remove_path(session.id);
            host.known = session.numbers.known([(0, disk)].into_iter());
        }
    }

    /// Attaches the disk, and uses it at once, as mounting it does.
    fn attach(&mut self, index: usize) -> Result<(), Violation> {
        self.disconnect(index);
        self.log_in(index, true);
        self.io(index, 0, Io::Read)?;
        self.io(index, 0, Io::DurableWrite)
    }

    fn io(&mut self, index: usize, path: usize, io: Io) -> Result<(), Violation> {
        let is_write = matches!(io, Io::Write | Io::DurableWrite);
        let paths = self.hosts[index].sessions.len();
        if paths == 0 || is_write && self.presence().is_read_only {
            return Ok(());
        }
        let (opcode, op) = match io {
            Io::Read => (0x28, MediaOp::Read { offset: 0, len: 512 }),
            Io::Flush => (0x35, MediaOp::Flush),
            _ => (0x2a, MediaOp::Write { offset: 0, data: Vec::new(), force_unit_access: io != Io::Write }),
        };
        let is_admitted = self.send(index, path % paths, &[opcode], Some(&op));
        let host = &mut self.hosts[index];
        let is_true = host.disk == self.disk && !host.has_lost_writes;
        match (is_admitted, is_true) {
            (true, false) => return Err(Violation::FalseViewSucceeds),
            (false, true) if !host.is_in_doubt => return Err(Violation::TrueViewIsRefused),
            (false, _) => return Ok(()),
            (true, true) => {}
        }
        if is_write {
            self.attachments.write(host.sessions[path % paths].id, io == Io::Write);
            host.has_written = true;
            host.has_unflushed |= io == Io::Write;
            host.is_recent |= io == Io::Write;
            if self.attachments.has_unrecorded_writer() {
                self.store();
            }
        }
        if io == Io::Flush {
            let flush = self.attachments.begin_flush(std::iter::empty());
            if self.old_rule != Some(OldRule::FlushLeavesTheRecord) {
                self.attachments.end_flush(flush);
            }
            self.forget_cache();
        }
        Ok(())
    }

    /// Notes that the cache has no writes any more.
    fn forget_cache(&mut self) {
        for host in &mut self.hosts {
            host.has_unflushed = false;
        }
    }

    fn let_second_pass(&mut self) {
        for _ in 0..1000 / TICK.as_millis() {
            if self.attachments.tick(std::iter::empty()) {
                let flush = self.attachments.begin_flush(std::iter::empty());
                self.attachments.end_flush(flush);
                self.forget_cache();
            }
        }
        self.store();
        for host in &mut self.hosts {
            host.is_recent = host.has_unflushed;
        }
    }

    /// Ends the server's process. A clean stop flushes the disk.
    fn stop(&mut self, is_clean: bool) {
        for index in 0..self.hosts.len() {
            self.disconnect(index);
        }
        if is_clean {
            self.flush_and_settle();
        }
    }

    fn flush_and_settle(&mut self) {
        let flush = self.attachments.begin_flush(std::iter::empty());
        self.attachments.end_flush(flush);
        self.attachments.settle_now();
        self.store();
        self.forget_cache();
        for host in &mut self.hosts {
            host.is_recent = false;
        }
    }

    fn start(&mut self) {
        self.attachments = Attachments::from_record(&self.stored[self.disk]);
    }

    /// Notes that the writes of the hosts that are away are gone. The operator answers for those that are not.
    fn lose_content(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| host.disk == self.disk) {
            host.has_lost_writes |= host.has_written && host.sessions.is_empty();
            host.has_written = false;
        }
    }

    fn apply(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Io(host, path, io) => self.io(host, path, io)?,
            Event::Disconnect(host) => self.disconnect(host),
            Event::Reconnect(host) => {
                self.disconnect(host);
                self.log_in(host, false);
                if self.hosts[host].kind == Kind::Lunkeep {
                    self.attach(host)?;
                }
            }
            Event::Reattach(host) => {
                for session in &self.hosts[host].sessions {
                    self.attachments.log_out(session.id);
                }
                self.attach(host)?;
            }
            Event::Reboot(host) => self.attach(host)?,
            Event::SecondPasses => self.let_second_pass(),
            Event::Kill => {
                self.stop(false);
                self.start();
            }
            Event::Crash => {
                self.stop(false);
                self.stored[self.disk] = self.stored[self.disk].after(Attachments::lose_cache);
                for host in &mut self.hosts {
                    host.has_lost_writes |= host.has_unflushed;
                    host.is_in_doubt |= host.is_recent;
                }
                self.forget_cache();
                self.start();
            }
            Event::Revert { force } if force || self.attachments.present_writers().is_empty() => {
                self.flush_and_settle();
                if force && self.old_rule == Some(OldRule::ForcedChangeForgetsAbsentWriters) {
                    for host in &self.hosts {
                        self.attachments.detach(&host.name);
                    }
                }
                self.attachments.replace_content();
                self.store();
                self.lose_content();
            }
            Event::Revert { .. } => {}
            Event::OfflineReset => {
                self.stop(true);
                if self.old_rule != Some(OldRule::OfflineCommandsLeaveNoRecord) {
                    self.stored[self.disk] = self.stored[self.disk].after(Attachments::replace_content);
                }
                self.lose_content();
                self.start();
            }
            Event::Exchange { disk } => {
                self.stop(true);
                self.disk = disk;
                self.start();
            }
        }
        Ok(())
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let host = || 0..KINDS.len();
    let io = prop::sample::select(vec![Io::Read, Io::Write, Io::DurableWrite, Io::Flush]);
    let event = prop_oneof![
        12 => (host(), 0..2_usize, io).prop_map(|(host, path, io)| Event::Io(host, path, io)),
        1 => host().prop_map(Event::Disconnect),
        6 => host().prop_map(Event::Reconnect),
        1 => host().prop_map(Event::Reattach),
        1 => host().prop_map(Event::Reboot),
        3 => Just(Event::SecondPasses),
        1 => Just(Event::Kill),
        1 => Just(Event::Crash),
        1 => any::<bool>().prop_map(|force| Event::Revert { force }),
        1 => Just(Event::OfflineReset),
        1 => (0..3_usize).prop_map(|disk| Event::Exchange { disk }),
    ];
    prop::collection::vec(event, 0..80)
}

fn run(old_rule: Option<OldRule>, events: &[Event]) -> Result<(), Violation> {
    let mut world = World::new(old_rule);
    for host in 0..KINDS.len() {
        world.attach(host)?;
    }
    events.iter().try_for_each(|event| world.apply(*event))
}

#[test]
fn only_true_views_are_admitted_and_none_of_them_is_refused() {
    let config = ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng());
    let result = runner.run(&events(), |events| {
        prop_assert_eq!(run(None, &events), Ok(()));
        Ok(())
    });
    result.unwrap();
}

#[test]
fn each_rule_of_the_last_release_fails() {
    for (rule, violation) in [
        (OldRule::OfflineCommandsLeaveNoRecord, Violation::FalseViewSucceeds),
        (OldRule::ForcedChangeForgetsAbsentWriters, Violation::FalseViewSucceeds),
        (OldRule::ReadOnlyDiskTakesAnyNumber, Violation::FalseViewSucceeds),
        (OldRule::FlushLeavesTheRecord, Violation::TrueViewIsRefused),
    ] {
        let mut runner = TestRunner::deterministic();
        let mut samples = (0..3000).map(|_| events().new_tree(&mut runner).unwrap().current());
        let found = samples.find_map(|events| run(Some(rule), &events).err());
        assert_eq!(found, Some(violation), "{rule:?}");
    }
}
