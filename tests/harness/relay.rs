//! A relay that records every PDU in causal order: a PDU is recorded before it is forwarded, so any reaction
//! to it is recorded later.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use lunkeep_common::pdu::{
    FrameLimits, Framer, InitiatorHeader, InitiatorPdu, RawPdu, TargetHeader, TargetPdu,
};

use crate::listener::Listener;

/// A relayed PDU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Passed {
    /// From the initiator.
    Request(InitiatorHeader),
    /// From the target.
    Response(TargetHeader),
}

/// A running relay. It serves connections without digests until it is dropped.
#[derive(Debug)]
pub struct Relay {
    listener: Listener,
    passed: Arc<Mutex<Vec<Passed>>>,
}

impl Relay {
    /// Relays to `target`.
    ///
    /// # Panics
    /// When the loopback interface has no free port.
    #[must_use]
    pub fn to(target: SocketAddr) -> Self {
        let passed = Arc::new(Mutex::new(Vec::new()));
        let notes = passed.clone();
        let listener = Listener::start(move |initiator| {
            let Ok(target) = TcpStream::connect(target) else { return };
            let (Ok(from), Ok(to)) = (initiator.try_clone(), target.try_clone()) else { return };
            pump(from, to, notes.clone(), |raw| {
                InitiatorPdu::decode(raw).ok().map(|p| Passed::Request(p.header))
            });
            pump(target, initiator, notes.clone(), |raw| {
                TargetPdu::decode(raw).ok().map(|p| Passed::Response(p.header))
            });
        });
        Self { listener, passed }
    }

    /// The address to connect to.
    #[must_use]
    pub fn portal(&self) -> SocketAddr {
        self.listener.address()
    }

    /// The PDUs relayed so far.
    ///
    /// # Panics
    /// If a relay thread panicked.
    #[must_use]
    pub fn passed(&self) -> Vec<Passed> {
        self.passed.lock().unwrap().clone()
    }
}

/// Relays one direction until it ends.
fn pump(
    mut from: TcpStream,
    mut to: TcpStream,
    notes: Arc<Mutex<Vec<Passed>>>,
    note: impl Fn(RawPdu) -> Option<Passed> + Send + 'static,
) {
    thread::spawn(move || {
        let mut framer =
            Framer::new(FrameLimits { data_segment_len: (1 << 24) - 1, ..FrameLimits::default() });
        let mut buffer = vec![0; 1 << 16];
        while let Ok(read) = from.read(&mut buffer)
            && read > 0
        {
            framer.push(&buffer[..read]);
            while let Ok(Some(raw)) = framer.next_pdu() {
                notes.lock().unwrap().extend(note(raw));
            }
            if to.write_all(&buffer[..read]).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Write));
    });
}
