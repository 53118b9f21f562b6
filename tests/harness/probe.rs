//! A server with one initiator, for the suites `health` and `nbd`.

use std::time::{Duration, Instant};

use lunkeep_tests::http::{Door, Reply};
use lunkeep_tests::process::{Outcome, TIMEOUT};
use lunkeep_tests::target::Target;
use lunkeep_tests::wire::{Answer, Peer};
use rustix::process::Signal;
use serde_json::Value;

use crate::PROGRAMS;

pub(crate) type Sense = Option<(u8, u8, u8)>;
pub(crate) const READ_ERROR: Sense = Some((3, 0x11, 0));
pub(crate) const WRITE_ERROR: Sense = Some((3, 0x0c, 0));
pub(crate) const WRITES_LOST: Sense = Some((4, 0x0c, 0));

/// A server and one initiator.
pub(crate) struct Lab {
    pub(crate) target: Target,
    pub(crate) peer: Peer,
}

impl Lab {
    pub(crate) fn serve(disks: &[String]) -> Self {
        Self::serve_with(disks, &[])
    }

    pub(crate) fn serve_with(disks: &[String], more: &[&str]) -> Self {
        let arguments = disks.iter().flat_map(|disk| ["--disk", disk]).chain(more.iter().copied());
        Self::log_in(Target::serve(PROGRAMS, arguments), disks.len())
    }

    pub(crate) fn log_in(target: Target, luns: usize) -> Self {
        let peer = Peer::login(target.portal(), &target.iqn(), 1);
        let mut lab = Self { target, peer };
        (0..u8::try_from(luns).unwrap()).for_each(|lun| clear_attentions(&mut lab.peer, lun));
        lab
    }

    pub(crate) fn socket(&self) -> &str {
        self.target.document()["control"].as_str().unwrap()
    }

    pub(crate) fn ctl(&self, arguments: &[&str]) -> Outcome {
        PROGRAMS.target(["ctl", "--socket", self.socket()].iter().chain(arguments))
    }

    pub(crate) fn get(&self, path: &str) -> Reply {
        Door::Socket(self.socket()).ask("GET", path, None)
    }

    pub(crate) fn health(&self, lun: u8) -> Value {
        self.get("/v1/status").json()["targets"][0]["luns"][usize::from(lun)]["health"].clone()
    }

    /// Waits until the LUN is in `state` with a reason that contains `reason`, or with none if that is empty.
    #[track_caller]
    pub(crate) fn await_health(&self, lun: u8, state: &str, reason: &str) {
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
    pub(crate) fn events(&self) -> Vec<String> {
        let events = self.get("/v1/events").json();
        let own = events["events"].as_array().unwrap().iter().filter(|event| event["kind"] == "health");
        own.map(|event| event["text"].as_str().unwrap().to_owned()).collect()
    }

    pub(crate) fn write(&mut self, lun: u8, byte: u8) -> Sense {
        sense(&self.peer.write_blocks(lun, 0, &[byte; 4096], 512))
    }

    /// The first byte of the LUN.
    pub(crate) fn read(&mut self, lun: u8) -> Result<u8, Sense> {
        let answer = self.peer.read_blocks(lun, 0, 8, 512);
        if answer.status == 0 { Ok(answer.data[0]) } else { Err(answer.sense_code()) }
    }

    pub(crate) fn flush(&mut self, lun: u8) -> Sense {
        flush(&mut self.peer, lun)
    }

    pub(crate) fn reopen(&mut self, lun: u8, more: &[&str]) {
        self.ctl(&[&["lun", "reopen", &lun.to_string()], more].concat()).expect_success();
        self.await_health(lun, "ok", "");
        clear_attentions(&mut self.peer, lun);
    }

    pub(crate) fn stop(self) {
        drop(self.peer);
        self.target.stop();
    }

    /// Stops a server that has lost data, and returns its log.
    pub(crate) fn stop_with_failure(self) -> String {
        let Self { mut target, peer } = self;
        drop(peer);
        target.daemon().signal(Signal::TERM);
        await_exit(target, 1)
    }
}

/// Waits for a server that was signalled to exit with `code`, and returns its log.
pub(crate) fn await_exit(mut target: Target, code: i32) -> String {
    let status = target.daemon().wait(TIMEOUT);
    let log = target.log();
    target.kill();
    assert_eq!(status.and_then(|status| status.code()), Some(code), "{log}");
    log
}

/// The sense code of a response, or `None` for GOOD.
pub(crate) fn sense(answer: &Answer) -> Sense {
    assert!(answer.status == 0 || answer.sense_code().is_some(), "status {}", answer.status);
    answer.sense_code()
}

pub(crate) fn flush(peer: &mut Peer, lun: u8) -> Sense {
    sense(&peer.command_in(lun, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0))
}

pub(crate) fn clear_attentions(peer: &mut Peer, lun: u8) {
    assert!((0..5).any(|_| peer.command_in(lun, &[0; 6], 0).status == 0));
}
