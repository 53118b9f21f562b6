//! Runs scripts in a guest over its serial line.
//!
//! A script is sent as one line to the guest's agent (`files/agent.sh` of `lunkeep-lab`), which replies with
//! the script's output and its exit code. Scripts run one at a time; background processes keep
//! running during later ones.

use std::io::Write as _;
use std::process::{ChildStdin, Command};
use std::time::Duration;

use rustix::process::Signal;

use crate::process::{Daemon, TIMEOUT};

/// Prefix of the agent's own lines.
const MARK: &str = "@@lab ";

/// How many times a script's timeout is renewed while it keeps producing output.
const WINDOWS: usize = 30;

/// The result of a script.
#[derive(Debug)]
pub struct Said {
    /// Its exit code.
    pub code: i32,
    /// Its standard output and error.
    pub text: String,
}

/// A running guest. Dropping it kills it, like a power cut.
pub struct Guest {
    number: u32,
    daemon: Daemon,
    input: Option<ChildStdin>,
    scripts: usize,
}

impl Guest {
    pub(super) fn start(command: &mut Command, number: u32) -> Self {
        let (daemon, input) = Daemon::with_input(command);
        Self { number, daemon, input: Some(input), scripts: 0 }
    }

    /// Waits until it accepts scripts.
    ///
    /// # Panics
    /// If it does not boot.
    pub fn ready(self) -> Self {
        let ready = format!("{MARK}ready");
        // Kernel output may precede the marker on the same line.
        let find = |lines: &[String]| lines.iter().any(|line| line.ends_with(&ready)).then_some(());
        let found = self.daemon.find_output(TIMEOUT * 2, find);
        assert!(found.is_some(), "guest {} did not boot: {}", self.number, self.daemon);
        self
    }

    /// As [`Guest::run_within`], with a limit of one minute.
    #[track_caller]
    pub fn run(&mut self, script: &str) -> String {
        self.run_within(script, TIMEOUT)
    }

    /// Runs a bash script that must succeed, and returns its output. `limit` bounds the time without output
    /// rather than the total, since a guest is slow on a busy host.
    #[track_caller]
    pub fn run_within(&mut self, script: &str, limit: Duration) -> String {
        self.begin(script);
        self.finish(limit)
    }

    /// As [`Guest::run`], but accepts any exit code.
    #[track_caller]
    pub fn attempt(&mut self, script: &str) -> Said {
        self.begin(script);
        self.end(TIMEOUT)
    }

    /// Starts a script. The next call must be one that waits for its end.
    ///
    /// # Panics
    /// If the script does not fit the serial line's buffer (4096 bytes, beyond which it hangs). Put long
    /// scripts in `tests/lab/guest`.
    #[track_caller]
    pub fn begin(&mut self, script: &str) {
        self.scripts += 1;
        let line = format!("{} 0 0 {}\n", self.scripts, base64(script.as_bytes()));
        assert!(line.len() < 4000, "a script of {} bytes", script.len());
        let input = self.input.as_mut().expect("the guest runs");
        input.write_all(line.as_bytes()).unwrap_or_else(|error| panic!("{error}: {}", self.daemon));
    }

    /// As [`Guest::end`], for a script that must succeed. Returns its output.
    #[track_caller]
    pub fn finish(&mut self, limit: Duration) -> String {
        let said = self.end(limit);
        assert!(
            said.code == 0,
            "guest {}: exit code {}:\n{}\n{}",
            self.number,
            said.code,
            said.text,
            self.console()
        );
        said.text
    }

    /// Waits for the script that [`Guest::begin`] started. `limit` bounds the time without output.
    #[track_caller]
    pub fn end(&mut self, limit: Duration) -> Said {
        let (from, to) = (self.scripts - 1, format!("{MARK}{} ", self.scripts));
        let from = if from == 0 { format!("{MARK}ready") } else { format!("{MARK}{from} ") };
        let (mut said, mut heard) = (None, None);
        for _ in 0..WINDOWS {
            let before = heard;
            said = self.daemon.find_output(limit, |lines| {
                heard = Some(lines.len());
                let (end, (last, code)) = lines
                    .iter()
                    .enumerate()
                    .rev()
                    .find_map(|(at, line)| Some((at, line.split_once(&to)?)))?;
                let begin = lines.iter().position(|line| line.contains(&from))? + 1;
                let code = code.trim().parse().ok()?;
                let text = lines[begin..end].iter().map(String::as_str).chain([last]).collect::<Vec<_>>();
                Some(Said { code, text: text.join("\n").trim_end().to_owned() })
            });
            if said.is_some() || heard == before {
                break;
            }
        }
        said.unwrap_or_else(|| panic!("guest {} is gone or hangs: {}", self.number, self.daemon))
    }

    /// The kernel's console output.
    pub fn console(&self) -> String {
        self.daemon.log()
    }

    /// Waits until a line of the console contains `text`, and returns that line.
    #[track_caller]
    pub fn wait_for_console(&self, text: &str) -> String {
        self.daemon.wait_for_log(text)
    }

    /// Suspends a QEMU guest together with its host's initiator, so that it looks dead to the others.
    pub fn freeze(&self) {
        self.daemon.signal(Signal::STOP);
    }

    /// Resumes a frozen guest.
    pub fn thaw(&self) {
        self.daemon.signal(Signal::CONT);
    }

    /// The guest's `dmesg` output.
    #[track_caller]
    pub fn kernel_log(&mut self) -> String {
        self.run("dmesg")
    }

    /// Kills the guest, like a power cut: unsent data is lost.
    pub fn kill(&mut self) {
        self.input = None;
        self.daemon.kill();
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("guest {} said:\n{}", self.number, self.daemon);
        }
        self.kill();
    }
}

/// Base 64 with padding (RFC 4648 §4).
fn base64(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for group in bytes.chunks(3) {
        let byte = |at: usize| u32::from(group.get(at).copied().unwrap_or(0));
        let bits = byte(0) << 16 | byte(1) << 8 | byte(2);
        for digit in 0..4 {
            let value = bits >> (18 - 6 * digit) & 63;
            text.push(if digit <= group.len() { char::from(DIGITS[value as usize]) } else { '=' });
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::base64;

    #[test]
    fn base64_matches_rfc_4648() {
        let vectors = [
            ("", ""),
            ("f", "Zg=="),
            ("fo", "Zm8="),
            ("foo", "Zm9v"),
            ("foob", "Zm9vYg=="),
            ("foobar", "Zm9vYmFy"),
        ];
        for (plain, coded) in vectors {
            assert_eq!(base64(plain.as_bytes()), coded);
        }
    }
}
