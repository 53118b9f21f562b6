//! The server's part of a backup: one instant for every kind of LUN, and the map of changed blocks.

mod failures;
mod instant;
mod tracking;

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc;

use lunkeep_tests::random::{self, Random};
use lunkeep_tests::{foreign, process};

use super::*;

const IQN: &str = "iqn.2026-11.org.example:lab";
const MIB: usize = 1 << 20;

fn serve(folder: &Folder, line: &str) -> Target {
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0", "--iqn", IQN]).args(line.split(' '));
    command.current_dir(folder.path());
    Target::start(command)
}

fn login(target: &Target, isid: u16, luns: u8) -> Peer {
    let mut peer = Peer::login(target.portal(), &target.iqn(), isid);
    (0..luns).for_each(|lun| assert!(peer.is_ready(lun)));
    peer
}

/// Writes a file of random data, and returns that.
fn random_file(folder: &Folder, name: &str, mib: usize) -> Vec<u8> {
    let mut random = vec![0; MIB];
    Random::new(random::seed(name)).fill(&mut random);
    let bytes = Vec::from_iter((0..mib).map(|at| [&random[at * 8..], &random[..at * 8]].concat())).concat();
    folder.write(name, &bytes);
    bytes
}

fn write(peer: &mut Peer, lun: u8, model: &mut [u8], at: usize, data: &[u8]) {
    model[at..at + data.len()].copy_from_slice(data);
    assert_eq!(peer.write16(lun, at as u64 / 512, data, 512).status, 0);
}

fn read_all(peer: &mut Peer, lun: u8, len: usize) -> Vec<u8> {
    let read = |at: usize| {
        let answer = peer.read16(lun, at as u64 / 512, 2048, 512);
        assert_eq!(answer.status, 0);
        answer.data
    };
    Vec::from_iter((0..len).step_by(MIB).map(read)).concat()
}

fn try_create(folder: &Folder, target: &Target, line: &str) -> Outcome {
    PROGRAMS.target_in(folder, &format!("backup create --json --socket {} {line}", target.socket()))
}

/// Makes a backup, and returns the mode and the bytes read of its first LUN.
#[track_caller]
fn create(folder: &Folder, target: &Target, line: &str) -> (String, u64) {
    let created: Value = serde_json::from_str(&try_create(folder, target, line).expect_success()).unwrap();
    (created["luns"][0]["mode"].as_str().unwrap().into(), created["luns"][0]["read"].as_u64().unwrap())
}

/// Serves the newest backup in `directory`, and reads its LUNs of `len` bytes.
fn restored(folder: &Folder, directory: &str, luns: u8, len: usize) -> Vec<Vec<u8>> {
    let line = format!("backup restore {directory} --to copy --new-identities --listen 127.0.0.1:0");
    PROGRAMS.target_in(folder, &line).expect_success();
    let copy = Target::configured(PROGRAMS, &folder.file("copy/lab.toml"), &[]);
    let mut peer = login(&copy, 1, luns);
    let all = (0..luns).map(|lun| read_all(&mut peer, lun, len)).collect();
    peer.logout();
    copy.stop();
    fs::remove_dir_all(folder.file("copy")).unwrap();
    all
}

#[track_caller]
fn assert_restores(folder: &Folder, directory: &str, model: &[u8]) {
    assert!(restored(folder, directory, 1, model.len())[0] == model, "the backup in {directory} differs");
}

/// A `backup create` whose LUNs are captured. A relay holds back its first request for data.
struct Paused {
    command: Daemon,
    resume: mpsc::Sender<()>,
}

impl Paused {
    fn start(folder: &Folder, socket: &str, line: &str) -> Self {
        drop(fs::remove_file(folder.file("relay.sock")));
        let listener = UnixListener::bind(folder.file("relay.sock")).unwrap();
        let ((paused, is_paused), (resume, is_resumed)) = (mpsc::channel(), mpsc::channel());
        let socket = folder.path().join(socket);
        std::thread::spawn(move || {
            let mut pause = Some((paused, is_resumed));
            // The command has one connection at a time, and the capture's is the last.
            while pause.is_some() {
                let (mut client, mut server) =
                    (listener.accept().unwrap().0, UnixStream::connect(&socket).unwrap());
                let (mut from, mut to) = (server.try_clone().unwrap(), client.try_clone().unwrap());
                std::thread::spawn(move || {
                    drop(std::io::copy(&mut from, &mut to));
                    drop(to.shutdown(std::net::Shutdown::Both));
                });
                let mut buffer = [0; 4096];
                while let Ok(len @ 1..) = client.read(&mut buffer) {
                    let is_read = buffer[..len].windows(6).any(|word| word == b"\"Read\"");
                    if let Some((paused, is_resumed)) = pause.take_if(|_| is_read) {
                        paused.send(()).unwrap();
                        let _ = is_resumed.recv();
                    }
                    drop(server.write_all(&buffer[..len]));
                }
                drop(server.shutdown(std::net::Shutdown::Both));
            }
        });
        let mut command = Command::new(PROGRAMS.target);
        command.args(["backup", "create", "--socket", "relay.sock"]).args(line.split(' '));
        let command = Daemon::start(command.current_dir(folder.path()));
        assert!(is_paused.recv_timeout(TIMEOUT).is_ok(), "{command}");
        Self { command, resume }
    }

    fn finish(mut self) -> (bool, String) {
        drop(self.resume);
        (self.command.wait(TIMEOUT).unwrap().success(), self.command.log())
    }

    #[track_caller]
    fn expect_success(self) {
        let (success, log) = self.finish();
        assert!(success, "{log}");
    }

    #[track_caller]
    fn expect_failure(mut self, reason: &str) {
        drop(self.resume);
        assert_eq!(self.command.wait(TIMEOUT).unwrap().code(), Some(1), "{}", self.command);
        self.command.wait_for_log(reason);
    }
}
