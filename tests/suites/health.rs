//! LUN health: what is detected, where it is reported, which I/O still works, and `ctl lun reopen`.

#[path = "health/files.rs"]
mod files;
#[path = "health/storage.rs"]
mod storage;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use lunkeep_tests::http::{Door, Reply};
use lunkeep_tests::process::{Outcome, PATIENCE};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::{Answer, Peer};
use rustix::process::Signal;
use serde_json::Value;

const PROGRAMS: Programs = programs!();

type Sense = Option<(u8, u8, u8)>;
const READ_ERROR: Sense = Some((3, 0x11, 0));
const WRITE_ERROR: Sense = Some((3, 0x0c, 0));
const WRITES_LOST: Sense = Some((4, 0x0c, 0));

/// Long enough for the monitor to check every file twice. On a slow machine a test that waits this long
/// proves less, but does not fail.
const TWO_ROUNDS: Duration = Duration::from_millis(2500);

/// A server and one initiator.
struct Lab {
    target: Target,
    peer: Peer,
}

impl Lab {
    fn serve(disks: &[String]) -> Self {
        Self::serve_with(disks, &[])
    }

    fn serve_with(disks: &[String], more: &[&str]) -> Self {
        let arguments = disks.iter().flat_map(|disk| ["--disk", disk]).chain(more.iter().copied());
        let target = Target::serve(PROGRAMS, arguments);
        let peer = Peer::login(target.portal(), &target.iqn(), 1);
        let mut lab = Self { target, peer };
        (0..u8::try_from(disks.len()).unwrap()).for_each(|lun| clear_attentions(&mut lab.peer, lun));
        lab
    }

    fn socket(&self) -> &str {
        self.target.document()["control"].as_str().unwrap()
    }

    fn ctl(&self, arguments: &[&str]) -> Outcome {
        PROGRAMS.target(["ctl", "--socket", self.socket()].iter().chain(arguments))
    }

    fn get(&self, path: &str) -> Reply {
        Door::Socket(self.socket()).ask("GET", path, None)
    }

    fn health(&self, lun: u8) -> Value {
        self.get("/v1/status").json()["targets"][0]["luns"][usize::from(lun)]["health"].clone()
    }

    /// Waits until the LUN is in `state` with a reason that contains `reason`, or with none if that is empty.
    #[track_caller]
    fn await_health(&self, lun: u8, state: &str, reason: &str) {
        let deadline = Instant::now() + PATIENCE;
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
    fn events(&self) -> Vec<String> {
        let events = self.get("/v1/events").json();
        let own = events["events"].as_array().unwrap().iter().filter(|event| event["kind"] == "health");
        own.map(|event| event["text"].as_str().unwrap().to_owned()).collect()
    }

    fn write(&mut self, lun: u8, byte: u8) -> Sense {
        sense(&self.peer.write_blocks(lun, 0, &[byte; 4096], 512))
    }

    /// The first byte of the LUN.
    fn read(&mut self, lun: u8) -> Result<u8, Sense> {
        let answer = self.peer.read_blocks(lun, 0, 8, 512);
        if answer.status == 0 { Ok(answer.data[0]) } else { Err(answer.sense_code()) }
    }

    fn flush(&mut self, lun: u8) -> Sense {
        flush(&mut self.peer, lun)
    }

    fn reopen(&mut self, lun: u8, more: &[&str]) {
        self.ctl(&[&["lun", "reopen", &lun.to_string()], more].concat()).expect_success();
        self.await_health(lun, "ok", "");
        clear_attentions(&mut self.peer, lun);
    }

    fn stop(self) {
        drop(self.peer);
        self.target.stop();
    }

    /// Stops a server that has lost data, and returns its log.
    fn stop_with_failure(self) -> String {
        let Self { mut target, peer } = self;
        drop(peer);
        target.daemon().signal(Signal::TERM);
        await_exit(target, 1)
    }
}

/// Waits for a server that was signalled to exit with `code`, and returns its log.
fn await_exit(mut target: Target, code: i32) -> String {
    let status = target.daemon().wait(PATIENCE);
    let log = target.log();
    target.kill();
    assert_eq!(status.and_then(|status| status.code()), Some(code), "{log}");
    log
}

/// The sense code of a response, or `None` for GOOD.
fn sense(answer: &Answer) -> Sense {
    assert!(answer.status == 0 || answer.sense_code().is_some(), "status {}", answer.status);
    answer.sense_code()
}

fn flush(peer: &mut Peer, lun: u8) -> Sense {
    sense(&peer.command_in(lun, &[0x35, 0, 0, 0, 0, 0, 0, 0, 0, 0], 0))
}

fn clear_attentions(peer: &mut Peer, lun: u8) {
    assert!((0..5).any(|_| peer.command_in(lun, &[0; 6], 0).status == 0));
}

fn new_disk(folder: &Folder, name: &str) -> String {
    format!("{},size=16M", folder.name(name))
}
