//! The fixture for tests of failing storage: a running `serve`, and a session that probes its LUNs.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::http::{Door, Reply};
use crate::process::{Outcome, TIMEOUT};
use crate::target::{Programs, Target};
use crate::wire::{Answer, Peer};

/// A sense key with its ASC and ASCQ, or `None` for GOOD.
pub type Sense = Option<(u8, u8, u8)>;
/// MEDIUM ERROR, UNRECOVERED READ ERROR.
pub const READ_ERROR: Sense = Some((3, 0x11, 0));
/// MEDIUM ERROR, WRITE ERROR.
pub const WRITE_ERROR: Sense = Some((3, 0x0c, 0));
/// HARDWARE ERROR, WRITE ERROR.
pub const WRITES_LOST: Sense = Some((4, 0x0c, 0));

/// A server and one initiator.
pub struct Probe {
    /// The server.
    pub target: Target,
    /// The session.
    pub peer: Peer,
    programs: Programs,
}

impl Probe {
    /// Serves `disks` and logs in.
    pub fn serve(programs: Programs, disks: &[String]) -> Self {
        Self::serve_with(programs, disks, &[])
    }

    /// Like [`Self::serve`], with more flags.
    pub fn serve_with(programs: Programs, disks: &[String], more: &[&str]) -> Self {
        let arguments = disks.iter().flat_map(|disk| ["--disk", disk]).chain(more.iter().copied());
        Self::log_in(programs, Target::serve(programs, arguments), disks.len())
    }

    /// Logs in, and clears the unit attentions of the first `luns` LUNs.
    pub fn log_in(programs: Programs, target: Target, luns: usize) -> Self {
        let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
        (0..u8::try_from(luns).unwrap()).for_each(|lun| clear_attentions(&mut peer, lun));
        Self::new(programs, target, peer)
    }

    /// Uses a session that is already logged in.
    pub fn new(programs: Programs, target: Target, peer: Peer) -> Self {
        Self { target, peer, programs }
    }

    /// Runs `ctl` with text output.
    pub fn ctl(&self, arguments: &[&str]) -> Outcome {
        self.programs.target(["ctl", "--socket", self.target.socket()].iter().chain(arguments))
    }

    /// Sends a GET request to the control socket.
    pub fn get(&self, path: &str) -> Reply {
        Door::Socket(self.target.socket()).ask("GET", path, None)
    }

    /// The LUN's `health` in the server's status.
    pub fn health(&self, lun: u8) -> Value {
        self.get("/v1/status").json()["targets"][0]["luns"][usize::from(lun)]["health"].clone()
    }

    /// Waits until the LUN is in `state` with a reason that contains `reason`, or with none if that is empty.
    #[track_caller]
    pub fn await_health(&self, lun: u8, state: &str, reason: &str) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let health = self.health(lun);
            let found = health["reason"].as_str().unwrap_or_default();
            if health["state"] == state && found.contains(reason) && found.is_empty() == reason.is_empty() {
                return;
            }
            assert!(Instant::now() < deadline, "LUN {lun} is not {state} ({reason}): {health}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// The texts of the health events.
    pub fn events(&self) -> Vec<String> {
        let events = self.get("/v1/events").json();
        let own = events["events"].as_array().unwrap().iter().filter(|event| event["kind"] == "health");
        own.map(|event| event["text"].as_str().unwrap().to_owned()).collect()
    }

    /// Fills the first 4 KiB of the LUN with `byte`.
    pub fn write(&mut self, lun: u8, byte: u8) -> Sense {
        sense(&self.peer.write_blocks(lun, 0, &[byte; 4096], 512))
    }

    /// The first byte of the LUN.
    pub fn read(&mut self, lun: u8) -> Result<u8, Sense> {
        let answer = self.peer.read_blocks(lun, 0, 8, 512);
        if answer.status == 0 { Ok(answer.data[0]) } else { Err(answer.sense_code()) }
    }

    /// Sends SYNCHRONIZE CACHE.
    pub fn flush(&mut self, lun: u8) -> Sense {
        flush(&mut self.peer, lun)
    }

    /// Runs `ctl lun reopen`, and waits until the LUN is healthy and ready.
    pub fn reopen(&mut self, lun: u8, more: &[&str]) {
        self.ctl(&[&["lun", "reopen", &lun.to_string()], more].concat()).expect_success();
        self.await_health(lun, "ok", "");
        clear_attentions(&mut self.peer, lun);
    }

    /// Replaces the session by one that attaches the first `luns` LUNs, as a host must after lost writes.
    pub fn attach_again(&mut self, luns: u8) {
        self.peer = self.target.login(1);
        (0..luns).for_each(|lun| self.peer.attach(lun));
    }

    /// Closes the session and stops the server, which must exit cleanly.
    pub fn stop(self) {
        drop(self.peer);
        self.target.stop();
    }

    /// Stops a server that has lost data, and returns its log.
    pub fn stop_with_failure(self) -> String {
        let Self { mut target, peer, .. } = self;
        drop(peer);
        target.daemon().signal(Signal::TERM);
        await_exit(target, 1)
    }
}

/// Waits for a server that was signalled to exit with `code`, and returns its log.
pub fn await_exit(mut target: Target, code: i32) -> String {
    let status = target.daemon().wait(TIMEOUT);
    let log = target.log();
    target.kill();
    assert_eq!(status.and_then(|status| status.code()), Some(code), "{log}");
    log
}

/// The sense code of a response, or `None` for GOOD.
pub fn sense(answer: &Answer) -> Sense {
    assert!(answer.status == 0 || answer.sense_code().is_some(), "status {}", answer.status);
    answer.sense_code()
}

/// Sends SYNCHRONIZE CACHE.
pub fn flush(peer: &mut Peer, lun: u8) -> Sense {
    sense(&peer.command_in(lun, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0))
}

/// Repeats TEST UNIT READY until it succeeds.
pub fn clear_attentions(peer: &mut Peer, lun: u8) {
    assert!((0..5).any(|_| peer.command_in(lun, &[0; 6], 0).status == 0));
}
