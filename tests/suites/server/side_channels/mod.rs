//! Blocked logs, exhausted descriptors and a failing state directory do not stop the service, and no secret
//! leaks.

mod files;
mod leaks;
mod log;
mod state;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::process::{Daemon, TIMEOUT, run};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::wire::{Answer, Peer};

const PROGRAMS: Programs = programs!();
const IQN: &str = "iqn.2026-11.org.example:side";

const GOOD: u8 = 0;
const CONFLICT: u8 = 0x18;

const RESERVE: u8 = 1;
const CLEAR: u8 = 3;
const PREEMPT_AND_ABORT: u8 = 5;
const REGISTER: u8 = 6;

/// Serves `disk.raw` in `folder`, with the state in `state`. The shell runs `prelude` first.
fn serve(folder: &Folder, state: &Path, drain_timeout: u32, prelude: &str) -> Target {
    let config = format!(
        "state = {state:?}\ncontrol = \"control.sock\"\n[limits]\ndrain_timeout = {drain_timeout}\n\
         [[portal]]\nlisten = \"127.0.0.1:0\"\n\
         [[target]]\nname = \"{IQN}\"\nlun = [{{ path = \"disk.raw\", size = \"16M\" }}]\n"
    );
    let mut command = with_shell_prelude(prelude, PROGRAMS.target);
    command.args(["serve", "--json"]).arg(folder.write("target.toml", config));
    Target::start(command)
}

fn with_shell_prelude(prelude: &str, program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!("{prelude}\nexec \"$@\""), "sh"]).arg(program);
    command
}

fn login(target: &Target, isid: u16) -> Peer {
    let mut peer = Peer::login(target.portal(), IQN, isid);
    assert!(peer.is_ready(0));
    peer
}

fn retry_on_unit_attention(mut command: impl FnMut() -> Answer) -> Answer {
    (0..8).map(|_| command()).find(|answer| !matches!(answer.sense_code(), Some((6, ..)))).unwrap()
}

/// PERSISTENT RESERVE OUT with the type Write Exclusive, Registrants Only.
fn reserve_out(peer: &mut Peer, action: u8, key: u64, other: u64) -> Answer {
    let list = [key.to_be_bytes(), other.to_be_bytes(), [0; 8]].concat();
    retry_on_unit_attention(|| peer.command_out(0, &[0x5f, action, 5, 0, 0, 0, 0, 0, 24, 0], &list))
}

fn write(peer: &mut Peer) -> u8 {
    retry_on_unit_attention(|| peer.write_blocks(0, 0, &[7; 512], 512)).status
}

/// Logs in two nodes: the first holds the reservation with key 1, and the second is registered with key 2.
fn two_nodes(target: &Target) -> (Peer, Peer) {
    let (mut holder, mut other) = (login(target, 1), login(target, 2));
    assert_eq!(reserve_out(&mut holder, REGISTER, 0, 1).status, GOOD);
    assert_eq!(reserve_out(&mut other, REGISTER, 0, 2).status, GOOD);
    assert_eq!(reserve_out(&mut holder, RESERVE, 1, 0).status, GOOD);
    (holder, other)
}

fn assert_fences(holder: &mut Peer, other: &mut Peer) {
    assert_eq!(reserve_out(other, PREEMPT_AND_ABORT, 2, 1).status, GOOD);
    assert_eq!((write(holder), write(other)), (CONFLICT, GOOD));
}

fn mkfifo(path: &Path) {
    drop(std::fs::remove_file(path));
    run(Command::new("mkfifo").arg(path), TIMEOUT).expect_success();
}

fn eventually(mut condition: impl FnMut() -> bool) {
    let pause = Duration::from_millis(20);
    let mut tries = 0..TIMEOUT.as_millis() / pause.as_millis();
    while !condition() {
        assert!(tries.next().is_some(), "the condition never held");
        std::thread::sleep(pause);
    }
}
