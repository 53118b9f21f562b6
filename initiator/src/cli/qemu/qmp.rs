//! A client of the QEMU Machine Protocol (`docs/interop/qmp-spec.rst` in QEMU), with one command at a time.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::sleep;

use super::error::Error;

/// The longest message in bytes. The answers to the commands that Lunkeep sends have a few thousand.
const MESSAGE_MAX: u64 = 1 << 20;
/// The most events that are kept while a command is answered. A caller only ever needs the latest.
const EVENTS_MAX: usize = 256;
/// The pause before another attempt to join the queue of a socket.
const QUEUE_PAUSE: Duration = Duration::from_millis(5);

/// Any message from QEMU.
#[derive(Deserialize)]
struct Message {
    #[serde(rename = "QMP")]
    greeting: Option<IgnoredAny>,
    event: Option<String>,
    #[serde(default)]
    data: Value,
    #[serde(default)]
    id: Value,
    #[serde(default, rename = "return")]
    answer: Value,
    error: Option<Refusal>,
}

#[derive(Deserialize)]
struct Refusal {
    class: String,
    desc: String,
}

pub(super) struct Event {
    pub(super) name: String,
    pub(super) data: Value,
}

/// The state of the guest: QEMU's `RunState`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum RunState {
    Running,
    /// The guest has suspended itself to memory.
    Suspended,
    /// QEMU waits for a migration, or is receiving one.
    Inmigrate,
    /// The guest is paused for the last step of an outgoing migration.
    FinishMigrate,
    /// The guest has been sent away.
    Postmigrate,
    GuestPanicked,
    InternalError,
    /// The guest is paused for any other reason.
    #[serde(other)]
    Paused,
}

#[derive(Deserialize)]
struct Status {
    status: RunState,
}

pub(super) struct Qmp {
    stream: BufReader<UnixStream>,
    /// The part of a message that has arrived so far.
    partial: Vec<u8>,
    events: VecDeque<Event>,
    next_id: u64,
}

impl Qmp {
    /// Connects to QEMU, and waits until it has finished with earlier clients of this socket.
    pub(super) async fn connect(path: &Path) -> Result<Self, Error> {
        loop {
            let error = match UnixStream::connect(path).await {
                Ok(stream) => return Self::negotiate(stream).await,
                Err(error) => error,
            };
            match error.kind() {
                // The queue is short, and killed clients stay in it until QEMU gets to them.
                io::ErrorKind::WouldBlock => sleep(QUEUE_PAUSE).await,
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => return Err(Error::NotRunning),
                _ => return Err(Error::at(path, error)),
            }
        }
    }

    pub(super) async fn negotiate(stream: UnixStream) -> Result<Self, Error> {
        // QEMU may send the answer for a killed client to the next one, so the IDs of two processes differ.
        let next_id = u64::from(std::process::id()) << 32;
        let mut qmp =
            Self { stream: BufReader::new(stream), partial: Vec::new(), events: VecDeque::new(), next_id };
        while qmp.receive().await?.greeting.is_none() {}
        match qmp.execute("qmp_capabilities").await {
            Ok(_) => Ok(qmp),
            // The same command of a killed client has already taken effect on this connection.
            Err(Error::Refused { class, .. }) if class == "CommandNotFound" => Ok(qmp),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn execute(&mut self, command: &'static str) -> Result<Value, Error> {
        self.execute_with(command, json!({})).await
    }

    pub(super) async fn execute_with(
        &mut self,
        command: &'static str,
        arguments: Value,
    ) -> Result<Value, Error> {
        let id = self.next_id;
        self.next_id += 1;
        let request = json!({ "execute": command, "arguments": arguments, "id": id });
        self.stream.write_all(format!("{request}\n").as_bytes()).await.map_err(|_| Error::Closed)?;
        loop {
            let message = self.receive().await?;
            if let Some(name) = message.event {
                if self.events.len() == EVENTS_MAX {
                    self.events.pop_front();
                }
                self.events.push_back(Event { name, data: message.data });
            } else if message.id == id {
                return match message.error {
                    Some(refusal) => {
                        Err(Error::Refused { command, class: refusal.class, reason: refusal.desc })
                    }
                    None => Ok(message.answer),
                };
            }
        }
    }

    pub(super) async fn run_state(&mut self) -> Result<RunState, Error> {
        let answer: Status = serde_json::from_value(self.execute("query-status").await?)?;
        Ok(answer.status)
    }

    /// Waits for the next event. Cancel-safe.
    pub(super) async fn event(&mut self) -> Result<Event, Error> {
        if let Some(event) = self.events.pop_front() {
            return Ok(event);
        }
        loop {
            let message = self.receive().await?;
            if let Some(name) = message.event {
                return Ok(Event { name, data: message.data });
            }
        }
    }

    /// Cancel-safe.
    async fn receive(&mut self) -> Result<Message, Error> {
        let room = MESSAGE_MAX.saturating_sub(self.partial.len() as u64);
        let read = (&mut self.stream).take(room).read_until(b'\n', &mut self.partial).await;
        if read.is_err() || !self.partial.ends_with(b"\n") {
            return Err(Error::Closed);
        }
        let line = std::mem::take(&mut self.partial);
        Ok(serde_json::from_slice(&line)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn answers_for_a_killed_client_are_skipped_and_events_are_kept() {
        let (client, mut qemu) = UnixStream::pair().unwrap();
        let id = u64::from(std::process::id()) << 32;
        for message in [
            json!({ "return": {}, "id": 7 }),
            json!({ "QMP": {} }),
            json!({ "error": { "class": "CommandNotFound", "desc": "already complete" }, "id": id }),
            json!({ "return": { "status": "paused" }, "id": 8 }),
            json!({ "event": "RESUME" }),
            json!({ "return": { "status": "running" }, "id": id + 1 }),
        ] {
            qemu.write_all(format!("{message}\r\n").as_bytes()).await.unwrap();
        }
        let mut qmp = Qmp::negotiate(client).await.unwrap();
        assert_eq!(qmp.run_state().await.unwrap(), RunState::Running);
        assert_eq!(qmp.event().await.unwrap().name, "RESUME");
        drop(qemu);
        assert!(matches!(qmp.event().await, Err(Error::Closed)));
    }
}
