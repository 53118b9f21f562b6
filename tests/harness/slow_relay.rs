//! A relay with a bandwidth limit in each direction, behind a deep buffer.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use crate::listener::Listener;

const CHUNK_LEN: usize = 16 << 10;
/// Up to 16 MiB, to simulate bufferbloat.
const CHUNKS_BUFFERED: usize = 1024;

/// A running relay. It serves until it is dropped.
#[derive(Debug)]
pub struct SlowRelay {
    listener: Listener,
    connections: Arc<AtomicU64>,
}

impl SlowRelay {
    /// Relays to `target` at `megabits` per second.
    ///
    /// # Panics
    /// When the loopback interface has no free port.
    #[must_use]
    pub fn to(target: SocketAddr, megabits: u64) -> Self {
        let connections = Arc::new(AtomicU64::new(0));
        let counter = connections.clone();
        let listener = Listener::start(move |initiator| {
            let Ok(target) = TcpStream::connect(target) else { return };
            drop((initiator.set_nodelay(true), target.set_nodelay(true)));
            let (Ok(from), Ok(to)) = (initiator.try_clone(), target.try_clone()) else { return };
            counter.fetch_add(1, Ordering::Relaxed);
            pump(from, to, megabits);
            pump(target, initiator, megabits);
        });
        Self { listener, connections }
    }

    /// The address to connect to.
    #[must_use]
    pub fn portal(&self) -> SocketAddr {
        self.listener.address()
    }

    /// The number of connections so far.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }
}

fn pump(mut from: TcpStream, mut to: TcpStream, megabits: u64) {
    let (queue, queued) = sync_channel(CHUNKS_BUFFERED);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_LEN];
        while let Ok(len @ 1..) = from.read(&mut buffer)
            && queue.send((Instant::now(), buffer[..len].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let mut due = Instant::now();
        for (arrived, chunk) in queued {
            due = due.max(arrived) + Duration::from_micros(chunk.len() as u64 * 8 / megabits);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        drop(to.shutdown(Shutdown::Both));
    });
}
