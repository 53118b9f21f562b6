//! A client that commits numbered rows through the floating address. It speaks the protocol itself because
//! libpq needs at least two seconds to give up on a connection attempt, which would count as outage.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::cluster::fixture::now;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);
const REPLY_TIMEOUT: Duration = Duration::from_millis(400);
const PAUSE: Duration = Duration::from_millis(10);

/// An acknowledged transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Commit {
    pub(super) row: u64,
    /// Time since the Unix epoch.
    pub(super) at: Duration,
}

#[derive(Default)]
struct Shared {
    commits: Mutex<Vec<Commit>>,
    stop: AtomicBool,
}

pub(super) struct Client {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Client {
    pub(super) fn start(server: SocketAddr) -> Self {
        let shared = Arc::new(Shared::default());
        let own = Arc::clone(&shared);
        Self { shared, thread: Some(thread::spawn(move || commit_rows(server, &own))) }
    }

    pub(super) fn commits(&self) -> Vec<Commit> {
        self.shared.commits.lock().unwrap().clone()
    }

    pub(super) fn has_committed_since(&self, time: Duration) -> bool {
        // Require two commits, since the first may already have been in flight.
        self.shared.commits.lock().unwrap().iter().rev().nth(1).is_some_and(|commit| commit.at > time)
    }

    pub(super) fn stop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Inserts rows until stopped. An insert with an unknown outcome is not retried, since that could hide a lost
/// row.
fn commit_rows(server: SocketAddr, shared: &Shared) {
    let (mut row, mut timeouts) = (0, 0);
    while !shared.stop.load(Ordering::Relaxed) {
        // Raise the timeout after repeated expiries: on a busy machine even a healthy server is slow.
        let timeout = REPLY_TIMEOUT * (1 + timeouts / 4);
        let session = Connection::open(server, timeout).and_then(|mut connection| {
            while !shared.stop.load(Ordering::Relaxed) {
                row += 1;
                connection.query(&format!("insert into rows values ({row})"))?;
                shared.commits.lock().unwrap().push(Commit { row, at: now() });
                timeouts = 0;
                thread::sleep(PAUSE);
            }
            Ok(())
        });
        timeouts += u32::from(session.is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
        thread::sleep(2 * PAUSE);
    }
}

/// Protocol 3.0 with `trust` authentication (PostgreSQL manual, "Frontend/Backend Protocol").
struct Connection(TcpStream);

impl Connection {
    fn open(server: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let mut connection = Self(TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)?);
        connection.0.set_read_timeout(Some(timeout))?;
        connection.exchange(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        Ok(connection)
    }

    fn query(&mut self, sql: &str) -> io::Result<()> {
        self.exchange(b"Q", format!("{sql}\0").as_bytes())
    }

    /// Sends a message and reads until ReadyForQuery or ErrorResponse.
    fn exchange(&mut self, kind: &[u8], body: &[u8]) -> io::Result<()> {
        let len = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
        self.0.write_all(&[kind, &len, body].concat())?;
        loop {
            let mut header = [0; 5];
            self.0.read_exact(&mut header)?;
            let [kind, len @ ..] = header;
            let mut body = vec![0; u32::from_be_bytes(len) as usize - 4];
            self.0.read_exact(&mut body)?;
            match kind {
                b'Z' => return Ok(()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body))),
                _ => {}
            }
        }
    }
}
