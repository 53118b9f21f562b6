//! A PDU-aware relay that injects network faults into sessions with digests: corrupt data, corrupt headers,
//! lost PDUs and dropped connections.
//!
//! Faults are drawn from a seed, but which PDU they hit also depends on timing, so a seed does not always
//! reproduce a run. No faults are injected during login, which has no digests and no recovery other than a
//! new login.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use super::random::Random;

use crate::listener::Listener;

/// Fault rates. A value of N affects one PDU in N, and 0 disables the fault.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// The data segment or its digest is damaged.
    pub damage: u64,
    /// The PDU is lost whole.
    pub loss: u64,
    /// The header is damaged.
    pub header: u64,
    /// The connection is cut, after a part of the PDU.
    pub cut: u64,
}

/// A recovery mechanism that a control test disables by dropping its PDUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Without {
    /// Nothing is disabled.
    Nothing,
    /// SNACK, of every kind.
    Snacks,
    /// Retransmitted status.
    StatusAgain,
    /// Retransmitted Data-In.
    DataAgain,
    /// Recovery R2Ts.
    RecoveryR2ts,
    /// Retried commands.
    Retries,
    /// TASK REASSIGN.
    Reassigns,
}

/// Counts of injected faults.
#[derive(Debug, Default)]
pub struct Counts {
    /// PDUs with damaged data.
    pub damaged: AtomicU64,
    /// PDUs with damaged headers.
    pub headers: AtomicU64,
    /// PDUs that were lost.
    pub lost: AtomicU64,
    /// Connections that were cut.
    pub cuts: AtomicU64,
}

#[derive(Debug)]
struct Shared {
    faults: Faults,
    without: Without,
    random: Mutex<Random>,
    calm: AtomicBool,
    counts: Counts,
    /// The PDUs seen so far, by opcode and identifying fields, to recognize retransmissions.
    seen: Mutex<HashSet<(u8, u32, u32, u32)>>,
    /// By task tag, the end of the data that R2Ts have requested.
    asked: Mutex<std::collections::HashMap<u32, u32>>,
}

/// A running relay. It serves until it is dropped.
#[derive(Debug)]
pub struct FaultyRelay {
    listener: Listener,
    shared: Arc<Shared>,
}

/// The action taken on a PDU.
enum PduAction {
    Passes,
    IsLost,
    /// The connection is dropped after this many bytes of the PDU.
    Cut(usize),
}

impl FaultyRelay {
    /// Relays to `target`, whose sessions must all use header and data digests.
    ///
    /// # Panics
    /// When the loopback interface has no free port.
    #[must_use]
    pub fn to(target: SocketAddr, faults: Faults, without: Without, seed: u64) -> Self {
        let shared = Arc::new(Shared {
            faults,
            without,
            random: Mutex::new(Random::new(seed)),
            calm: AtomicBool::new(false),
            counts: Counts::default(),
            seen: Mutex::default(),
            asked: Mutex::default(),
        });
        let all = shared.clone();
        let mut accepted = 0;
        let listener = Listener::start(move |initiator| {
            let number = accepted;
            accepted += 1;
            let Ok(target) = TcpStream::connect(target) else { return };
            let (Ok(up_from), Ok(up_to)) = (initiator.try_clone(), target.try_clone()) else { return };
            let full_feature = Arc::new(AtomicBool::new(false));
            let up = Pump { shared: all.clone(), full_feature: full_feature.clone(), up: true, number };
            let down = Pump { shared: all.clone(), full_feature, up: false, number };
            thread::spawn(move || up.run(up_from, up_to));
            thread::spawn(move || down.run(target, initiator));
        });
        Self { listener, shared }
    }

    /// The address to connect to.
    #[must_use]
    pub fn portal(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Stops injecting faults.
    pub fn calm(&self) {
        self.shared.calm.store(true, Ordering::SeqCst);
    }

    /// The faults injected so far.
    #[must_use]
    pub fn counts(&self) -> &Counts {
        &self.shared.counts
    }
}

/// One direction of one connection.
struct Pump {
    shared: Arc<Shared>,
    /// The login is over.
    full_feature: Arc<AtomicBool>,
    up: bool,
    /// The connection's number, since StatSN is per connection.
    number: u32,
}

impl Pump {
    fn run(&self, mut from: TcpStream, mut to: TcpStream) {
        let (mut held, mut buffer) = (Vec::new(), vec![0; 1 << 16]);
        'stream: while let Ok(read) = from.read(&mut buffer)
            && read > 0
        {
            held.extend_from_slice(&buffer[..read]);
            while let Some((len, data_start)) = self.layout(&held) {
                let mut pdu: Vec<u8> = held.drain(..len).collect();
                let fate = self.fate(&mut pdu, data_start);
                let sent = match fate {
                    PduAction::Passes => to.write_all(&pdu),
                    PduAction::IsLost => Ok(()),
                    PduAction::Cut(at) => {
                        drop(to.write_all(&pdu[..at]));
                        break 'stream;
                    }
                };
                if sent.is_err() {
                    break 'stream;
                }
            }
        }
        drop((from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both)));
    }

    /// Length and data offset of the first PDU; `None` if it is incomplete.
    fn layout(&self, held: &[u8]) -> Option<(usize, usize)> {
        let bhs = held.first_chunk::<48>()?;
        let digest = if self.full_feature.load(Ordering::SeqCst) { 4 } else { 0 };
        let data_start = 48 + usize::from(bhs[4]) * 4 + digest;
        let data = u32::from_be_bytes([0, bhs[5], bhs[6], bhs[7]]) as usize;
        let len = data_start + data.next_multiple_of(4) + if data > 0 { digest } else { 0 };
        (held.len() >= len).then_some((len, data_start))
    }

    fn fate(&self, pdu: &mut [u8], data_start: usize) -> PduAction {
        if !self.full_feature.load(Ordering::SeqCst) {
            // Detect the final Login Response: its status is success, the T bit is set, and NSG is the full
            // feature phase.
            let last = pdu[0] & 0x3f == 0x23 && pdu[1] & 0x83 == 0x83 && pdu[36] == 0;
            if !self.up && last {
                self.full_feature.store(true, Ordering::SeqCst);
            }
            return PduAction::Passes;
        }
        if self.is_taken_away(pdu) {
            return PduAction::IsLost;
        }
        if self.shared.calm.load(Ordering::SeqCst) {
            return PduAction::Passes;
        }
        let Faults { damage, loss, header, cut } = self.shared.faults;
        let mut random = self.shared.random.lock().unwrap();
        let mut hits = |n: u64| n > 0 && random.one_in(n);
        let (damage, loss, header, cut) = (hits(damage), hits(loss), hits(header), hits(cut));
        let counts = &self.shared.counts;
        let count = |counter: &AtomicU64| counter.fetch_add(1, Ordering::SeqCst);
        if cut {
            count(&counts.cuts);
            return PduAction::Cut(random.index(pdu.len()));
        }
        if loss {
            count(&counts.lost);
            return PduAction::IsLost;
        }
        if header {
            count(&counts.headers);
            // Leave the length fields intact, since the relay must still find the end of the PDU.
            pdu[8 + random.index(40)] ^= 0x40;
        }
        if damage && pdu.len() > data_start {
            count(&counts.damaged);
            let at = data_start + random.index(pdu.len() - data_start);
            pdu[at] ^= 1 << random.index(8);
        }
        PduAction::Passes
    }

    fn is_taken_away(&self, pdu: &[u8]) -> bool {
        let word = |at: usize| u32::from_be_bytes([pdu[at], pdu[at + 1], pdu[at + 2], pdu[at + 3]]);
        let opcode = pdu[0] & 0x3f;
        let again = |a: u32, b: u32, c: u32| !self.shared.seen.lock().unwrap().insert((opcode, a, b, c));
        match (self.shared.without, opcode) {
            (Without::Snacks, 0x10) => true,
            (Without::StatusAgain, 0x21) => again(self.number, word(24), 0),
            (Without::DataAgain, 0x25) => again(self.number, word(16), word(36)),
            (Without::Retries, 0x01) => again(0, word(16), word(24)),
            (Without::Reassigns, 0x02) => pdu[1] & 0x7f == 8,
            (Without::RecoveryR2ts, 0x31) => {
                let until = word(40) + word(44);
                let mut asked = self.shared.asked.lock().unwrap();
                let before = asked.entry(word(16)).or_default();
                let again = until <= *before;
                *before = until.max(*before);
                again
            }
            _ => false,
        }
    }
}
