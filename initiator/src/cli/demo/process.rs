//! The demo's child processes. Each is killed when its handle is dropped.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::sync::mpsc::UnboundedSender;

use super::super::failure::Failure;

/// A line from a node. `line` is `None` when the node has exited.
pub(super) struct NodeOutput {
    pub(super) node: u8,
    pub(super) line: Option<Line>,
}

/// A parsed line of node output: timestamp, event name and arguments.
pub(super) struct Line {
    pub(super) at: u64,
    pub(super) what: String,
    pub(super) rest: Vec<String>,
}

impl Line {
    fn read(text: &str) -> Option<Self> {
        let mut words = text.split(' ').map(str::to_owned);
        Some(Self { at: words.next()?.parse().ok()?, what: words.next()?, rest: words.collect() })
    }

    /// Parses argument `at` as a number.
    pub(super) fn number(&self, at: usize) -> Option<u32> {
        self.rest.get(at)?.parse().ok()
    }
}

pub(super) struct Process(Child);

impl Process {
    fn start(program: &Path, arguments: &[&OsStr]) -> Result<(Self, ChildStdout), Failure> {
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
        if std::env::var_os("LUNKEEP_LOG").is_none() {
            // Log only errors, because session and reservation messages would clutter the demo's output.
            command.env("LUNKEEP_LOG", "error");
        }
        let mut child = command.spawn().map_err(|error| Failure::at(program, error))?;
        let out = child.stdout.take().ok_or_else(|| Failure::at(program, "it has no output"))?;
        Ok((Self(child), out))
    }

    /// Starts a target that serves `disk` on loopback, and returns the disk's URL.
    pub(super) fn target(program: &Path, disk: &Path, size: u64) -> Result<(Self, String), Failure> {
        let disk = format!("{},size={size}", disk.display());
        let words = ["serve", "--json", "--listen", "127.0.0.1:0", "--disk", &disk].map(OsStr::new);
        let (process, out) = Self::start(program, &words)?;
        let mut text = String::new();
        // The JSON may span several lines, so read until it parses.
        for line in BufReader::new(out).lines().map_while(Result::ok) {
            text.push_str(&line);
            if let Ok(document) = serde_json::from_str::<Value>(&text) {
                let url = document.pointer("/targets/0/luns/0/urls/0").and_then(Value::as_str);
                let url =
                    url.ok_or_else(|| Failure::local("the target did not report the URL of its disk"))?;
                return Ok((process, url.to_owned()));
            }
        }
        Err(Failure::local(format!("{} exited before serving the disk", program.display())))
    }

    /// Starts a node and forwards its output to `output`.
    pub(super) fn node(
        number: u8,
        url: &str,
        dir: &Path,
        output: UnboundedSender<NodeOutput>,
    ) -> Result<Self, Failure> {
        let program = std::env::current_exe();
        let program =
            program.map_err(|error| Failure::local(format!("cannot locate this program: {error}")))?;
        let text = number.to_string();
        let words = ["demo-node", url, "--number", &text, "--folder"].map(OsStr::new);
        let (process, out) = Self::start(&program, &[&words[..], &[dir.as_os_str()]].concat())?;
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                let line = Line::read(&line);
                // Stop if the send fails, which means that the demo has ended.
                if line.is_some() && output.send(NodeOutput { node: number, line }).is_err() {
                    return;
                }
            }
            drop(output.send(NodeOutput { node: number, line: None }));
        });
        Ok(process)
    }

    pub(super) fn signal(&self, signal: Signal) {
        // This fails only if the child has exited. It has not been reaped, so its PID cannot have been reused.
        let _ = kill_process(Pid::from_child(&self.0), signal);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Locates the target program: `named`, else next to this program, else in `PATH`.
pub(super) fn target_program(named: Option<&Path>) -> Result<PathBuf, Failure> {
    const NAME: &str = "lunkeep-target";
    if let Some(named) = named {
        return Ok(named.to_owned());
    }
    let beside =
        std::env::current_exe().ok().map(|own| own.with_file_name(NAME)).filter(|file| file.is_file());
    beside.or_else(|| which::which(NAME).ok()).ok_or_else(|| {
        Failure::usage(format!("{NAME} is neither next to this program nor in PATH; use --target-program"))
    })
}
