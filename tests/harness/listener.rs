//! The listening socket of a relay. `cargo test` runs hundreds of tests in one process, so a relay must give its
//! descriptors back when its test ends.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use rustix::net::{Shutdown, shutdown};

/// Accepts connections on a free loopback port until it is dropped.
#[derive(Debug)]
pub(crate) struct Listener(Arc<TcpListener>);

impl Listener {
    /// Calls `serve` with each connection, on a thread of its own.
    pub(crate) fn start(mut serve: impl FnMut(TcpStream) + Send + 'static) -> Self {
        let socket = Arc::new(TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let accepting = socket.clone();
        thread::spawn(move || {
            while let Ok((connection, _)) = accepting.accept() {
                serve(connection);
            }
        });
        Self(socket)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.0.local_addr().expect("a bound socket")
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // On Linux this ends the thread's `accept` with an error.
        let _ = shutdown(&self.0, Shutdown::Both);
    }
}
