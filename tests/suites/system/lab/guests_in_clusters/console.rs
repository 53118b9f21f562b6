//! A socket to which each QEMU process of the guest connects: its serial console, or a QMP monitor.

use std::io::{Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

pub(super) struct Line {
    pub(super) text: String,
    /// When its end arrived. The guest's own clock stands still while it is paused.
    pub(super) at: Instant,
}

struct Connection {
    stream: UnixStream,
    chunks: Vec<(Instant, Vec<u8>)>,
}

type Connections = Arc<Mutex<Vec<Connection>>>;

pub(super) struct Console {
    connections: Connections,
}

impl Console {
    /// Sends `greeting` to each QEMU.
    pub(super) fn listen(path: &Path, greeting: &'static str) -> Self {
        let listener = UnixListener::bind(path).unwrap();
        let connections = Connections::default();
        let accepted = connections.clone();
        thread::spawn(move || accept(&listener, greeting, &accepted));
        Self { connections }
    }

    /// All complete lines. A line that a migration has interrupted continues on the next connection.
    pub(super) fn lines(&self) -> Vec<Line> {
        let mut lines = Vec::new();
        let mut text = String::new();
        for connection in self.connections.lock().unwrap().iter() {
            for (at, bytes) in &connection.chunks {
                for byte in bytes {
                    match byte {
                        b'\n' => lines.push(Line { text: std::mem::take(&mut text), at: *at }),
                        _ => text.push(char::from(*byte)),
                    }
                }
            }
        }
        lines
    }

    /// Has the guest's shell run `command`.
    pub(super) fn run(&self, command: &str) {
        let connections = self.connections.lock().unwrap();
        // The QEMU of a failed migration connects too, but its guest never speaks.
        let current = connections.iter().rfind(|connection| !connection.chunks.is_empty()).unwrap();
        writeln!(&current.stream, "{command}").unwrap();
    }
}

fn accept(listener: &UnixListener, greeting: &str, connections: &Connections) {
    for (index, stream) in listener.incoming().flatten().enumerate() {
        // A QEMU that has already exited needs no greeting.
        drop((&stream).write_all(greeting.as_bytes()));
        let connection = Connection { stream: stream.try_clone().unwrap(), chunks: Vec::new() };
        connections.lock().unwrap().push(connection);
        let connections = connections.clone();
        thread::spawn(move || receive(stream, index, &connections));
    }
}

fn receive(mut stream: UnixStream, index: usize, connections: &Connections) {
    let mut buffer = [0; 4096];
    while let Ok(len @ 1..) = stream.read(&mut buffer) {
        let chunk = (Instant::now(), buffer[..len].to_vec());
        connections.lock().unwrap()[index].chunks.push(chunk);
    }
}
