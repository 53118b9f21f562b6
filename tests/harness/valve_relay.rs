//! A TCP relay that simulates network outages: either connections are closed and refused, or traffic stalls
//! without notice. Stalled data is delivered when the relay is reopened.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use crate::listener::Listener;

/// The state of the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Valve {
    /// Everything passes.
    Open,
    /// Traffic stalls, but connections stay open.
    Silent,
    /// Connections are closed.
    Closed,
}

#[derive(Debug)]
struct State {
    valve: Valve,
    target: SocketAddr,
    streams: Vec<TcpStream>,
    connections: u64,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

/// A running relay. It serves until it is dropped.
#[derive(Debug)]
pub struct ValveRelay {
    listener: Listener,
    shared: Arc<Shared>,
}

impl ValveRelay {
    /// Starts a relay to `target`, with the valve open.
    ///
    /// # Panics
    /// When the loopback interface has no free port.
    #[must_use]
    pub fn to(target: SocketAddr) -> Self {
        let state = State { valve: Valve::Open, target, streams: Vec::new(), connections: 0 };
        let shared = Arc::new(Shared { state: Mutex::new(state), changed: Condvar::new() });
        let serving = shared.clone();
        Self { listener: Listener::start(move |initiator| serving.serve(initiator)), shared }
    }

    /// The address to connect to.
    #[must_use]
    pub fn portal(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Opens or shuts the valve.
    ///
    /// # Panics
    /// When a relay thread panicked.
    pub fn set(&self, valve: Valve) {
        let mut state = self.shared.state.lock().unwrap();
        state.valve = valve;
        if valve == Valve::Closed {
            for stream in state.streams.drain(..) {
                drop(stream.shutdown(Shutdown::Both));
            }
        }
        self.shared.changed.notify_all();
    }

    /// Sends new connections to `target`.
    ///
    /// # Panics
    /// When a relay thread panicked.
    pub fn lead_to(&self, target: SocketAddr) {
        self.shared.state.lock().unwrap().target = target;
    }

    /// Connections that came through so far.
    ///
    /// # Panics
    /// When a relay thread panicked.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.shared.state.lock().unwrap().connections
    }
}

impl Drop for ValveRelay {
    fn drop(&mut self) {
        self.set(Valve::Closed);
    }
}

impl Shared {
    fn serve(self: &Arc<Self>, initiator: TcpStream) {
        let mut state = self.state.lock().unwrap();
        if state.valve == Valve::Closed {
            return;
        }
        let Ok(target) = TcpStream::connect(state.target) else { return };
        drop((initiator.set_nodelay(true), target.set_nodelay(true)));
        let ends = [&initiator, &target].map(TcpStream::try_clone);
        let [Ok(initiator_end), Ok(target_end)] = ends else { return };
        state.connections += 1;
        let kept = [&initiator, &target].map(TcpStream::try_clone);
        state.streams.extend(kept.into_iter().flatten());
        drop(state);
        self.pump(initiator, target_end);
        self.pump(target, initiator_end);
    }

    fn pump(self: &Arc<Self>, mut from: TcpStream, mut to: TcpStream) {
        let relay = self.clone();
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(read) = from.read(&mut buffer)
                && read > 0
            {
                relay.wait_until_not_silent();
                if to.write_all(&buffer[..read]).is_err() {
                    break;
                }
            }
            // While the relay is silent, the close is delayed too.
            relay.wait_until_not_silent();
            drop((from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both)));
        });
    }

    fn wait_until_not_silent(&self) {
        let state = self.state.lock().unwrap();
        drop(self.changed.wait_while(state, |state| state.valve == Valve::Silent).unwrap());
    }
}
