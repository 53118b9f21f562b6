//! A TCP relay that simulates network outages: either connections are closed, or traffic stalls without
//! notice.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use crate::listener::Listener;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Network {
    Up,
    /// Connections are closed, new ones immediately.
    Cut,
    /// Connections stay open, but no data passes.
    Silent,
}

#[derive(Debug)]
struct Shared {
    network: Mutex<Network>,
    changed: Condvar,
    /// Both ends of every connection.
    connections: Mutex<Vec<TcpStream>>,
    passed: AtomicU64,
    /// The value of `passed` at which the relay cuts the network.
    cut_at: AtomicU64,
}

/// A running relay. It serves until it is dropped.
#[derive(Debug)]
pub struct CutRelay {
    listener: Listener,
    shared: Arc<Shared>,
}

impl CutRelay {
    /// Relays to `target`.
    ///
    /// # Panics
    /// When the loopback interface has no free port.
    #[must_use]
    pub fn to(target: SocketAddr) -> Self {
        let shared = Arc::new(Shared {
            network: Mutex::new(Network::Up),
            changed: Condvar::new(),
            connections: Mutex::default(),
            passed: AtomicU64::new(0),
            cut_at: AtomicU64::new(u64::MAX),
        });
        let all = shared.clone();
        let listener = Listener::start(move |initiator| {
            let network = all.network.lock().unwrap();
            if *network == Network::Cut {
                return;
            }
            let Ok(target) = TcpStream::connect(target) else { return };
            let ends = [&initiator, &target].map(|end| end.try_clone().expect("a descriptor"));
            all.connections.lock().unwrap().extend(ends);
            drop(network);
            let (Ok(from), Ok(to)) = (initiator.try_clone(), target.try_clone()) else { return };
            all.clone().pump(from, to);
            all.clone().pump(target, initiator);
        });
        Self { listener, shared }
    }

    /// The address to connect to.
    #[must_use]
    pub fn portal(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Bytes relayed so far, in both directions.
    #[must_use]
    pub fn passed(&self) -> u64 {
        self.shared.passed.load(Ordering::Relaxed)
    }

    /// Closes all connections, and new ones as they arrive.
    pub fn cut(&self) {
        self.shared.cut();
    }

    /// Cuts the network once `bytes` more have passed. A test that waited for them itself could come too late.
    pub fn cut_after(&self, bytes: u64) {
        self.shared.cut_at.store(self.passed() + bytes, Ordering::Relaxed);
    }

    /// Stalls all traffic without closing connections.
    pub fn silence(&self) {
        self.shared.set(Network::Silent);
    }

    /// Resumes relaying, starting with the data that was held back.
    pub fn heal(&self) {
        self.shared.set(Network::Up);
    }
}

impl Drop for CutRelay {
    fn drop(&mut self) {
        self.cut();
    }
}

impl Shared {
    fn set(&self, network: Network) {
        *self.network.lock().unwrap() = network;
        self.changed.notify_all();
    }

    fn cut(&self) {
        self.cut_at.store(u64::MAX, Ordering::Relaxed);
        self.set(Network::Cut);
        for connection in self.connections.lock().unwrap().drain(..) {
            drop(connection.shutdown(Shutdown::Both));
        }
    }

    /// Relays one direction until it ends.
    fn pump(self: Arc<Self>, mut from: TcpStream, mut to: TcpStream) {
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(read) = from.read(&mut buffer)
                && read > 0
            {
                let network = self.network.lock().unwrap();
                drop(self.changed.wait_while(network, |network| *network == Network::Silent).unwrap());
                if self.passed.fetch_add(read as u64, Ordering::Relaxed)
                    >= self.cut_at.load(Ordering::Relaxed)
                {
                    self.cut();
                }
                if to.write_all(&buffer[..read]).is_err() {
                    break;
                }
            }
            drop(to.shutdown(Shutdown::Write));
        });
    }
}
