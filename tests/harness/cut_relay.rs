//! A TCP relay that simulates network outages: either connections are closed, or traffic stalls without
//! notice.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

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
}

/// A running relay. It serves until the process ends.
#[derive(Debug)]
pub struct CutRelay {
    portal: SocketAddr,
    shared: Arc<Shared>,
}

impl CutRelay {
    /// Relays to `target`.
    ///
    /// # Panics
    /// When the loopback interface has no free port.
    #[must_use]
    pub fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let portal = listener.local_addr().expect("no local address");
        let shared = Arc::new(Shared {
            network: Mutex::new(Network::Up),
            changed: Condvar::new(),
            connections: Mutex::default(),
            passed: AtomicU64::new(0),
        });
        let all = shared.clone();
        thread::spawn(move || {
            for initiator in listener.incoming().flatten() {
                let network = all.network.lock().unwrap();
                if *network == Network::Cut {
                    continue;
                }
                let Ok(target) = TcpStream::connect(target) else { continue };
                let ends = [&initiator, &target].map(|end| end.try_clone().expect("a descriptor"));
                all.connections.lock().unwrap().extend(ends);
                drop(network);
                let (Ok(from), Ok(to)) = (initiator.try_clone(), target.try_clone()) else { continue };
                all.clone().pump(from, to);
                all.clone().pump(target, initiator);
            }
        });
        Self { portal, shared }
    }

    /// The address to connect to.
    #[must_use]
    pub const fn portal(&self) -> SocketAddr {
        self.portal
    }

    /// Bytes relayed so far, in both directions.
    #[must_use]
    pub fn passed(&self) -> u64 {
        self.shared.passed.load(Ordering::Relaxed)
    }

    /// Closes all connections, and new ones as they arrive.
    pub fn cut(&self) {
        self.set(Network::Cut);
        for connection in self.shared.connections.lock().unwrap().drain(..) {
            drop(connection.shutdown(Shutdown::Both));
        }
    }

    /// Stalls all traffic without closing connections.
    pub fn silence(&self) {
        self.set(Network::Silent);
    }

    /// Resumes relaying, starting with the data that was held back.
    pub fn heal(&self) {
        self.set(Network::Up);
    }

    fn set(&self, network: Network) {
        *self.shared.network.lock().unwrap() = network;
        self.shared.changed.notify_all();
    }
}

impl Shared {
    /// Relays one direction until it ends.
    fn pump(self: Arc<Self>, mut from: TcpStream, mut to: TcpStream) {
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(read) = from.read(&mut buffer)
                && read > 0
            {
                let network = self.network.lock().unwrap();
                drop(self.changed.wait_while(network, |network| *network == Network::Silent).unwrap());
                self.passed.fetch_add(read as u64, Ordering::Relaxed);
                if to.write_all(&buffer[..read]).is_err() {
                    break;
                }
            }
            drop(to.shutdown(Shutdown::Write));
        });
    }
}
