//! `ctl session`.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{ArgGroup, Args, Subcommand};
use lunkeep_common::name::IscsiName;
use lunkeep_host::output_file::OutputFile;

use super::client::Failure;
use super::{CtlContext, EVENTS_WAIT, show};
use crate::cli::output;
use crate::manager::connections::{CloseConnection, Connection, Connections, ConnectionsClosed};
use crate::manager::model;
use crate::manager::trace::pcap::{self, Capture};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List sessions
    List,
    /// List the connections of all sessions
    Connections,
    Logout(LogoutArgs),
    /// Drop a session immediately. The initiator may log in again
    Kick {
        /// Session number from `session list`
        session: u16,
        /// Close only the connection with this ID, as listed by `session connections`
        #[arg(long, value_name = "CID")]
        connection: Option<u16>,
    },
    Trace(TraceArgs),
}

/// Trace the PDUs of a session until it ends
#[derive(Debug, Args)]
pub(super) struct TraceArgs {
    /// Session number from `session list`
    session: u16,
    /// Also write the PDUs to a pcap file for Wireshark. It contains the data read and written
    #[arg(long, value_name = "FILE")]
    pcap: Option<PathBuf>,
    /// Stop after this many PDUs
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pdus: Option<u64>,
}

/// Ask initiators to log out, and drop the sessions that do not. They may log in again
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("whose").args(["session", "target"]).required(true))]
pub(super) struct LogoutArgs {
    /// Session number from `session list`
    session: Option<u16>,
    /// All sessions of this target
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    target: Option<IscsiName>,
    /// Seconds to wait for initiators to log out [default: 2]
    #[arg(long, value_name = "SECONDS")]
    within: Option<u16>,
}

pub(super) fn run(context: &CtlContext, command: &Command) -> Result<(), Failure> {
    match command {
        Command::List => context.get::<model::Sessions>("/v1/sessions", show::sessions),
        Command::Connections => context.get("/v1/connections", connections),
        &Command::Kick { session, connection: Some(cid) } => {
            let request = CloseConnection { session, connection: Some(cid) };
            context.post("/v1/connections/close", &request, |_: &ConnectionsClosed| {
                format!("connection {cid} of session {session}: closed")
            })
        }
        Command::Kick { session, connection: None } => {
            let request = model::Logout { session: Some(*session), target: None, within: Some(0) };
            context.post("/v1/sessions/logout", &request, show::ended)
        }
        Command::Trace(args) => trace(context, args),
        Command::Logout(args) => {
            let request = model::Logout {
                session: args.session,
                target: args.target.as_ref().map(ToString::to_string),
                within: args.within,
            };
            context.post("/v1/sessions/logout", &request, show::ended)
        }
    }
}

fn connections(all: &Connections) -> String {
    let line = |Connection { session, connection, initiator, isid, target, peer, .. }: &Connection| {
        let target = target.as_deref().unwrap_or("discovery");
        format!("Session {session}, connection {connection}: {initiator},i,{isid} from {peer} to {target}")
    };
    match all.connections.as_slice() {
        [] => "no connections".into(),
        all => all.iter().map(line).collect::<Vec<_>>().join("\n"),
    }
}

fn trace(context: &CtlContext, args: &TraceArgs) -> Result<(), Failure> {
    context.once()?;
    let mut file = args.pcap.as_ref().map(|path| PcapFile::create(path.clone())).transpose()?;
    let (mut after, mut left) = (0, args.pdus.unwrap_or(u64::MAX));
    loop {
        let (session, data) = (args.session, file.is_some());
        let path =
            format!("/v1/sessions/trace?session={session}&after={after}&wait={EVENTS_WAIT}&data={data}");
        let answer: model::Trace = context.fetch(&path)?;
        for pdu in &answer.pdus {
            if let Some(file) = &mut file {
                file.add(pdu)?;
            }
            if context.json {
                let summary = model::TracedPdu { bytes: None, ..pdu.clone() };
                output::line(serde_json::to_string(&summary)?);
            } else {
                output::row(show::pdu(pdu));
            }
            left -= 1;
            if left == 0 {
                return Ok(());
            }
        }
        if answer.ended && answer.pdus.is_empty() {
            return Ok(());
        }
        after = answer.last;
    }
}

/// A pcap file that is valid after each PDU. It replaces the previous file with its first PDU, because a trace
/// usually ends with Ctrl-C.
struct PcapFile {
    path: PathBuf,
    file: OutputFile,
    is_empty: bool,
    capture: Capture,
}

impl PcapFile {
    fn create(path: PathBuf) -> Result<Self, Failure> {
        match OutputFile::create(&path).and_then(|file| file.file().write_all(&pcap::header()).map(|()| file))
        {
            Ok(file) => Ok(Self { path, file, is_empty: true, capture: Capture::default() }),
            Err(source) => Err(Failure::File { path, source }),
        }
    }

    fn add(&mut self, pdu: &model::TracedPdu) -> Result<(), Failure> {
        let address = |text: &str| text.parse::<SocketAddr>().map_err(Failure::invalid_response);
        let (initiator, target) = (address(&pdu.initiator)?, address(&pdu.target)?);
        let (from, to) = if pdu.from_initiator { (initiator, target) } else { (target, initiator) };
        let bytes = pdu.bytes.as_deref().and_then(bytes);
        let bytes = bytes.ok_or_else(|| Failure::invalid_response("a traced PDU has no data"))?;
        let time = SystemTime::UNIX_EPOCH + Duration::from_micros(pdu.microseconds);
        let mut written = self.file.file().write_all(&self.capture.packets(time, from, to, &bytes));
        if std::mem::take(&mut self.is_empty) {
            written = written.and_then(|()| self.file.commit());
        }
        written.map_err(|source| Failure::File { path: self.path.clone(), source })
    }
}

/// Decodes hexadecimal digits.
fn bytes(text: &str) -> Option<Vec<u8>> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}
