//! The NBD client against a scripted server, which shares no code with it.

use std::io::{Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};

use super::*;

const READ: u16 = 0;
const WRITE: u16 = 1;
const DISCONNECT: u16 = 2;
const FLUSH: u16 = 3;
const ESHUTDOWN: u32 = 108;
/// HAS_FLAGS and SEND_FLUSH.
const FLAGS: u16 = 5;

struct Server(UnixStream);

impl Server {
    fn take(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.0.read_exact(&mut bytes).unwrap();
        bytes
    }

    fn put(&mut self, parts: &[&[u8]]) {
        self.0.write_all(&parts.concat()).unwrap();
    }

    /// Accepts a client, and gives it an export of 1 MiB with structured replies.
    fn accept(listener: &UnixListener, flags: u16) -> Self {
        let mut server = Self(listener.accept().unwrap().0);
        server.0.set_read_timeout(Some(TIMEOUT)).unwrap();
        server.put(&[b"NBDMAGICIHAVEOPT\0\x01"]);
        server.take(4);
        for _ in 0..8 {
            let header = server.take(16);
            server.take(u32::from_be_bytes(header[12..].try_into().unwrap()) as usize);
            let reply = [&0x0003_e889_0455_65a9_u64.to_be_bytes()[..], &header[8..12]].concat();
            let is_go = header[11] == 7;
            if is_go {
                server.put(&[
                    &reply,
                    &[0, 0, 0, 3, 0, 0, 0, 12, 0, 0],
                    &(MIB as u64).to_be_bytes(),
                    &flags.to_be_bytes(),
                ]);
            }
            server.put(&[&reply, &[0, 0, 0, 1, 0, 0, 0, 0]]);
            if is_go {
                return server;
            }
        }
        panic!("no NBD_OPT_GO");
    }

    /// Reads a request of `kind`, and returns its cookie. Replies with success to any background flush that
    /// arrives first.
    fn request(&mut self, kind: u16) -> Vec<u8> {
        let header = self.take(28);
        let (found, cookie) = (u16::from_be_bytes([header[6], header[7]]), header[8..16].to_vec());
        if found == FLUSH && kind != FLUSH {
            self.reply(&cookie, 0);
            return self.request(kind);
        }
        assert_eq!(found, kind);
        if kind == WRITE {
            self.take(u32::from_be_bytes(header[24..].try_into().unwrap()) as usize);
        }
        cookie
    }

    fn reply(&mut self, cookie: &[u8], error: u32) {
        self.put(&[&0x6744_6698_u32.to_be_bytes(), &error.to_be_bytes(), cookie]);
    }

    /// Sends a structured read reply chunk for `offset`, with `len` bytes of the value 7.
    fn data(&mut self, cookie: &[u8], offset: u64, len: u32, is_last: bool) {
        let head = [0x66, 0x8e, 0x33, 0xef, 0, is_last.into(), 0, 1];
        self.put(&[&head, cookie, &(len + 8).to_be_bytes(), &offset.to_be_bytes(), &vec![7; len as usize]]);
    }
}

fn start(folder: &Folder) -> (Server, Probe) {
    let listener = UnixListener::bind(folder.file("nbd.sock")).unwrap();
    let server = std::thread::spawn(move || Server::accept(&listener, FLAGS));
    let probe = exports::serve(folder, "");
    (server.join().unwrap(), probe)
}

/// Runs `command` on another thread, while `script` acts as the NBD server.
fn during<T: Send>(command: impl FnOnce() -> T + Send, script: impl FnOnce()) -> T {
    std::thread::scope(|scope| {
        let command = scope.spawn(command);
        script();
        command.join().unwrap()
    })
}

#[test]
fn read_reply_with_gap_or_overlap_fails() {
    for (chunks, expected) in [
        (&[(2048, 2048), (0, 2048)][..], Ok(7)),
        (&[(0, 2048)], Err(READ_ERROR)),
        (&[(0, 2048), (0, 2048)], Err(READ_ERROR)),
        (&[(512, 4096)], Err(READ_ERROR)),
    ] {
        let folder = Folder::new();
        let (mut server, mut probe) = start(&folder);
        let script = move || {
            let cookie = server.request(READ);
            for (at, (offset, len)) in chunks.iter().enumerate() {
                server.data(&cookie, *offset, *len, at + 1 == chunks.len());
            }
        };
        assert_eq!(during(|| probe.read(0), script), expected, "{chunks:?}");
        probe.await_health(0, "failed", if expected.is_ok() { "closed" } else { "protocol error" });
        probe.stop();
    }
}

#[test]
fn writes_and_flushes_keep_failing_after_failed_flush() {
    let folder = Folder::new();
    let (mut server, mut probe) = start(&folder);
    let script = || {
        let cookie = server.request(FLUSH);
        server.reply(&cookie, 5);
    };
    assert_eq!(during(|| probe.flush(0), script), WRITE_ERROR);
    // Later flushes and writes fail without reaching the server, which would now accept them.
    assert!(probe.flush(0).is_some() && probe.write(0, 1).is_some());
    probe.stop_with_failure();
}

#[test]
fn preempt_waits_for_nbd_disconnect_after_protocol_error() {
    // Only of a known server does the target believe that a closed socket ends its writes.
    std::fs::write("/proc/self/comm", "nbdkit").unwrap();
    let folder = Folder::new();
    let (mut server, mut probe) = start(&folder);
    let mut other = login(&probe.target, 2);
    reserve_out(&mut probe.peer, REGISTER, 0, 1);
    reserve_out(&mut probe.peer, RESERVE, 1, 0);
    reserve_out(&mut other, REGISTER, 0, 2);
    send_write(&mut probe.peer, 0, &[1; 4096]);
    server.request(WRITE);
    // A reply with an unknown cookie makes the client abandon the connection, but the server may still
    // perform the write.
    server.reply(b"unknown!", 0);
    assert_eq!(server.0.read(&mut [0]).unwrap(), 0);
    let is_closed = std::sync::atomic::AtomicBool::new(false);
    let fence = || {
        reserve_out(&mut other, PREEMPT_AND_ABORT, 2, 1);
        is_closed.load(std::sync::atomic::Ordering::SeqCst)
    };
    let script = || {
        std::thread::sleep(Duration::from_millis(500));
        is_closed.store(true, std::sync::atomic::Ordering::SeqCst);
        drop(server);
    };
    assert!(during(fence, script));
    drop(other);
    probe.stop();
}

#[test]
fn client_disconnects_after_eshutdown_once_its_requests_are_answered() {
    let folder = Folder::new();
    let (mut server, mut probe) = start(&folder);
    let mut writer = login(&probe.target, 2);
    send_write(&mut writer, 64, &[1; 4096]);
    let write = server.request(WRITE);
    let script = || {
        let cookie = server.request(READ);
        server.reply(&cookie, ESHUTDOWN);
    };
    assert_eq!(during(|| probe.read(0), script), Err(READ_ERROR));
    server.reply(&write, 0);
    assert_eq!(writer.expect(0x21).bhs[3], 0);
    server.request(DISCONNECT);
    assert_eq!(server.0.read(&mut [0]).unwrap(), 0);
    probe.await_health(0, "failed", "the NBD server is shutting down");
    drop(writer);
    probe.stop_with_failure();
}

#[test]
fn export_without_flush_support_is_refused_for_writing() {
    let folder = Folder::new();
    let listener = UnixListener::bind(folder.file("nbd.sock")).unwrap();
    let serve = || refusal(&["--disk", &exports::url(&folder), "--state", &folder.name("state")]);
    assert!(during(serve, || drop(Server::accept(&listener, 1))).contains("cannot flush"));
}
