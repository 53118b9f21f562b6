//! Finds out by logins and I/O what the initiators can do, and compares that with `access show`.

use std::collections::BTreeMap;

use lunkeep_tests::target::Target;
use lunkeep_tests::wire::{Frame, Peer, opcode, rw10};

use super::super::{IQN, PROTECTED, connect};
use super::rules::{self, ACCOUNTS, Account, Host, Luns, NUMBERS, Rights, Rules, View};

/// The content of a write whose data is held back. The first block of each disk has the disk's number instead.
const LATE: [u8; 512] = [0xee; 512];

/// A session that stays logged in from step to step.
struct Held {
    peer: Peer,
    account: Option<Account>,
    view: View,
}

/// A write to the second block that began before a step, and whose data is sent after it.
struct Pending {
    host: Host,
    number: u8,
    r2t: Frame,
}

#[derive(Default)]
pub(super) struct Hosts {
    held: BTreeMap<Host, Held>,
    pending: Option<Pending>,
}

impl Hosts {
    /// Begins the `choice`-th possible write.
    pub(super) fn begin_write(&mut self, choice: usize) {
        let writable = |(host, held): (&Host, &Held)| {
            let numbers = held.view.iter().filter(|(_, (_, writes))| *writes);
            numbers.map(|(number, _)| (*host, *number)).collect::<Vec<_>>()
        };
        let all: Vec<_> = self.held.iter().flat_map(writable).collect();
        let Some(&(host, number)) = all.get(choice % all.len().max(1)) else { return };
        let peer = &mut self.held.get_mut(&host).unwrap().peer;
        assert!(peer.is_ready(number));
        let write = peer.command_frame(number, &rw10(0x2a, 1, 1), 0xa1, 512);
        peer.send(&write);
        self.pending = Some(Pending { host, number, r2t: peer.expect(opcode::R2T) });
    }

    /// Checks the sessions from before a step, and then new logins. Returns what those could do.
    pub(super) fn check(&mut self, target: &Target, rules: &Rules, luns: &Luns) -> Rights {
        let pending = self.pending.take();
        let mut found = BTreeMap::new();
        for (isid, host) in (0..).step_by(2).zip(rules::hosts()) {
            let expected = rules.admit(host, luns);
            if let Some(held) = self.held.remove(&host) {
                let write = pending.as_ref().filter(|write| write.host == host);
                self.held.extend(held.check(host, expected.as_ref(), write).map(|held| (host, held)));
            }
            let mut users = Vec::new();
            for account in rules::accounts() {
                let is_first = !self.held.contains_key(&host);
                let Some(mut peer) = login(target, host, isid + u16::from(is_first), account) else {
                    continue;
                };
                let view = view_of(&mut peer);
                assert_eq!(Some(&view), expected.as_ref().map(|(view, _)| view), "{host:?} as {account:?}");
                found.insert((host, account), view.clone());
                match is_first {
                    true => drop(self.held.insert(host, Held { peer, account, view: view.clone() })),
                    false => peer.logout(),
                }
                let Some(Account { user, .. }) = account else {
                    found.extend(ACCOUNTS.map(|account| ((host, Some(account)), view.clone())));
                    break;
                };
                users.push(user);
            }
            let mut listed: Vec<_> =
                expected.iter().flat_map(|(_, chap)| *chap).map(|own| own.user).collect();
            listed.sort_unstable();
            assert_eq!(users, listed, "one secret of each user admits {host:?}");
            assert_eq!(self.held.contains_key(&host), expected.is_some(), "{host:?} can log in");
        }
        rules::rights(|right| {
            found.get(&(right.host, right.account)).is_some_and(|view| rules::permits(view, right))
        })
    }
}

impl Held {
    /// Returns the session unless it has ended.
    fn check(
        mut self,
        host: Host,
        expected: Option<&(View, &[Account])>,
        write: Option<&Pending>,
    ) -> Option<Self> {
        let user = self.account.map(|own| own.user);
        let expected =
            expected.filter(|(_, chap)| chap.is_empty() || chap.iter().any(|own| Some(own.user) == user));
        let Some((view, _)) = expected else {
            assert!(!self.is_open(), "the session of {host:?} has lost its access");
            return None;
        };
        let mut pairs = self.view.iter().flat_map(|old| view.iter().map(move |new| (old, new)));
        let is_renumbered = pairs.any(|((old, (was, _)), (new, (is, _)))| (old == new) != (was == is));
        if !self.is_open() {
            assert!(is_renumbered, "the session of {host:?} has ended although it has access");
            return None;
        }
        if let Some(Pending { number, r2t, .. }) = write {
            self.peer.give(r2t, &LATE);
            let is_good = self.peer.expect(opcode::SCSI_RESPONSE).bhs[3] == 0;
            assert_eq!(
                is_good,
                view.get(number) == self.view.get(number),
                "the write of {host:?} to LUN {number}"
            );
        }
        self.view = view_of(&mut self.peer);
        assert_eq!(self.view, *view, "the session of {host:?}");
        Some(self)
    }

    fn is_open(&mut self) -> bool {
        let ping = Frame::new(opcode::NOP_OUT | 0x40).word(16, 0xfeed).word(20, u32::MAX);
        let is_sent = self.peer.send_what_fits(&ping.word(24, self.peer.cmd_sn));
        is_sent && std::iter::from_fn(|| self.peer.receive()).any(|frame| frame.word_at(16) == 0xfeed)
    }
}

fn login(target: &Target, host: Host, isid: u16, account: Option<Account>) -> Option<Peer> {
    let (mut peer, keys) =
        (connect(target, host.address), [("InitiatorName", host.name), ("TargetName", IQN)]);
    if let Some(account) = account {
        peer.prove(isid, (0, 0), (account.user, &account.secret()), &keys).ok()?;
    }
    peer.negotiate(isid, (0, 0), &keys).ok().map(|()| peer)
}

/// Scans, reads and writes every LUN number.
fn view_of(peer: &mut Peer) -> View {
    let report = peer.command_in(0, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0], 256).data;
    let mut view = View::new();
    for number in 0..NUMBERS {
        if !report[8..].chunks(8).any(|lun| lun[1] == number) {
            let refusals = [peer.read_blocks(number, 0, 1, 512), peer.write_blocks(number, 0, &LATE, 512)];
            assert_eq!(refusals.map(|answer| answer.sense_code()), [Some((5, 0x25, 0)); 2], "LUN {number}");
            continue;
        }
        peer.attach(number);
        let block = peer.read_blocks(number, 0, 1, 512).data;
        let refusal = peer.write_blocks(number, 0, &block, 512).sense_code();
        assert!(refusal.is_none() || refusal == PROTECTED, "LUN {number}: {refusal:02x?}");
        view.insert(number, (block[0], refusal.is_none()));
    }
    view
}
