//! The target under test, and the setup and cleanup that all cases share.

use std::process::{Command as Process, Stdio};
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::login::ValidOffer;
use lunkeep_common::login::initiator_side::InitiatorAuthentication;
use lunkeep_common::name::{IscsiName, Isid, NameError};
use lunkeep_common::pdu::task_management::TaskManagementFunction;
use lunkeep_common::scsi::Lun;
use lunkeep_common::scsi::capacity::Capacity;
use lunkeep_common::scsi::inquiry::StandardInquiry;
use lunkeep_common::text::TargetAddress;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use super::case::{Body, Case, Need, Stop, Verdict};
use super::port::{Answer, Command, Port, SetupError, out};
use super::report::{CaseReport, OUTAGE};
use super::wire::{self, Capabilities};
use super::{coded, matrix, script};
use crate::iscsi::commands::Transfer;
use crate::iscsi::engine::Identity;

/// Timeout of a case that does not restart the target, as a multiple of the command timeout.
const CASE_LIMITS: u32 = 6;
/// How long a restarted target may take to accept logins.
const RESTART_LIMIT: Duration = Duration::from_secs(60);
/// The key that the control port registers in order to send CLEAR.
const CONTROL_KEY: u64 = 0x6a61_6e69_746f_7221;
/// The number of ISIDs set aside for each test case. No case needs this many.
const PORTS_MAX: u16 = 64;
/// How many test cases can get unique ISIDs from the 16-bit qualifier alone. After that many cases, the
/// ISID's random field changes too.
const CASES_PER_SEED: u16 = 1000;

/// The address of a logical unit through one target port.
#[derive(Clone, Debug)]
pub struct Portal {
    /// The portal's network address.
    pub address: TargetAddress,
    /// The target name.
    pub target: IscsiName,
    /// The LUN.
    pub lun: Lun,
}

/// The target to test and how to connect to it.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The logical unit.
    pub portal: Portal,
    /// The same logical unit through another target port.
    pub second: Option<Portal>,
    /// The base initiator name. Each simulated node appends a suffix.
    pub name: IscsiName,
    /// Use `name` unchanged for all ports, which then differ only in ISID.
    pub one_name: bool,
    /// Authentication settings for all ports.
    pub authentication: InitiatorAuthentication,
    /// The login parameters to offer.
    pub offer: ValidOffer,
    /// Timeout for a login and for each command.
    pub command_limit: Duration,
    /// A shell command that restarts the target, simulating a power loss.
    pub restart: Option<String>,
    /// Random bits of the ISIDs (RFC 7143 §11.12.5, type 10b).
    pub seed: [u8; 3],
}

/// The target's reported identity and capabilities.
#[derive(Clone, Debug, Serialize)]
pub struct Facts {
    /// VENDOR, PRODUCT and REVISION of INQUIRY.
    pub device: String,
    /// Block size in bytes.
    pub block_length: u32,
    /// The result of REPORT CAPABILITIES, if the target supports it.
    pub capabilities: Option<Capabilities>,
}

/// The target under test. A separate initiator port, the control port, inspects the target and cleans up
/// between test cases.
pub(super) struct Lab {
    pub(super) settings: Settings,
    pub(super) facts: Facts,
    control: Port,
    case: u16,
    /// The last case that was run.
    previous: Option<String>,
    /// Why no more cases can run.
    down: Option<String>,
}

impl Lab {
    pub(super) async fn open(settings: Settings) -> Result<Self, SetupError> {
        let identity = identity(&settings, "janitor", u16::MAX, 0)?;
        let mut control = Port::new(identity, settings.portal.clone(), settings.clone());
        control.open().await?;
        let inquiry = Command::new(wire::pad([0x12, 0, 0, 0, 96, 0]), Transfer::In(96));
        let inquiry = query(&mut control, "INQUIRY", inquiry, StandardInquiry::decode).await?;
        let device = format!("{} {} {}", inquiry.vendor, inquiry.product, inquiry.revision);
        let capacity = Command::new(wire::pad([0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0]), Transfer::In(8));
        let decode = |data: &[u8]| {
            Some(Capacity::decode_10(data)?.block_len).filter(|len| (512..=65536).contains(len))
        };
        let block_length = query(&mut control, "READ CAPACITY(10)", capacity, decode).await?;
        let capabilities = match control.send(&Command::reserve_in(wire::REPORT_CAPABILITIES, 8)).await {
            Answer::Good(data) => wire::capabilities(&data).ok(),
            _ => None,
        };
        let facts = Facts { device, block_length, capabilities };
        Ok(Self { settings, facts, control, case: 0, previous: None, down: None })
    }

    pub(super) async fn close(mut self) -> Facts {
        drop(self.control.log_out().await);
        self.facts
    }

    /// Runs one case, clearing all reservations before and after it.
    pub(super) async fn run_case(&mut self, number: usize, case: &Case) -> CaseReport {
        self.case = u16::try_from(number).unwrap_or(u16::MAX);
        if self.down.is_some() {
            return CaseReport::new(case, Verdict::NotRun, self.down.clone());
        }
        for need in &case.needs {
            if let Err((verdict, reason)) = self.check_need(*need) {
                return CaseReport::new(case, verdict, Some(reason));
            }
        }
        let mut limit = self.settings.command_limit * CASE_LIMITS;
        if case.needs.contains(&Need::Restart) {
            limit += RESTART_LIMIT * 2;
        }
        let prepared = within(limit, "the cleanup", self.clear()).await;
        // A target that is gone before a case sends its first step was ended by the previous one.
        let moment = match self.previous.replace(case.name.clone()) {
            Some(previous) if prepared.is_err() => format!("after case {previous}"),
            _ => format!("during case {}", case.name),
        };
        let result = match prepared {
            Ok(()) => within(limit, "the case", self.attempt(case)).await,
            Err(stop) => Err(stop),
        };
        // Clean up even after a failure, since the next case needs a clean state.
        let cleared = within(limit, "the cleanup", self.clear()).await;
        match (result, cleared) {
            (Err(Stop::Failed(reason)), _) | (_, Err(Stop::Failed(reason))) => {
                CaseReport::new(case, Verdict::Failed, Some(self.restart_if_down(&moment, reason).await))
            }
            (Err(Stop::NotSupported(reason)), _) | (_, Err(Stop::NotSupported(reason))) => {
                CaseReport::new(case, Verdict::NotSupported, Some(reason))
            }
            (Ok(()), Ok(())) => CaseReport::new(case, Verdict::Passed, None),
        }
    }

    /// Restarts the target if a failed case left it refusing logins, so that the other cases can still run.
    /// Returns the case's `reason` with what happened to the target.
    async fn restart_if_down(&mut self, moment: &str, reason: String) -> String {
        if self.control.open().await.is_ok() {
            return reason;
        }
        let outage = format!("{OUTAGE} {moment}");
        let next = match self.restart().await {
            Ok(()) => return format!("{outage}, and was restarted; {reason}"),
            Err(_) if self.settings.restart.is_none() => "--restart-command lets the suite continue".into(),
            Err(Stop::Failed(error) | Stop::NotSupported(error)) => error,
        };
        self.down = Some(format!("{outage}; {next}"));
        format!("{outage}; {reason}")
    }

    async fn attempt(&mut self, case: &Case) -> Result<(), Stop> {
        match &case.body {
            Body::Script(text) => script::run(self, text).await,
            Body::Coded(coded) => coded::run(self, *coded).await,
            Body::Matrix(cell) => matrix::run(self, *cell).await,
        }
    }

    fn check_need(&self, need: Need) -> Result<(), (Verdict, String)> {
        let unsupported = |what: &str| Err((Verdict::NotSupported, format!("REPORT CAPABILITIES: {what}")));
        let not_given = |what: &str| Err((Verdict::NotRun, format!("needs {what}")));
        match (need, &self.facts.capabilities) {
            (Need::SecondPortal, _) if self.settings.second.is_none() => not_given("--second-portal"),
            (Need::Restart, _) if self.settings.restart.is_none() => not_given("--restart-command"),
            (Need::SecondPortal | Need::Restart, _) | (_, None) => Ok(()),
            (Need::Type(kind), Some(caps)) if !caps.types.contains(&kind) => {
                unsupported(&format!("no type {kind}"))
            }
            (Need::SpecifyInitiatorPorts, Some(caps)) if !caps.specify_initiator_ports => {
                unsupported("SIP_C is zero")
            }
            (Need::AllTargetPorts, Some(caps)) if !caps.all_target_ports => unsupported("ATP_C is zero"),
            (Need::PersistThroughPowerLoss, Some(caps)) if !caps.persist_capable => {
                unsupported("PTPL_C is zero")
            }
            (Need::CompatibleHandling, Some(caps)) if !caps.compatible_handling => unsupported("CRH is zero"),
            _ => Ok(()),
        }
    }

    /// Creates an initiator port for the current test case. `node` is the suffix of its initiator name, and
    /// `isid` selects one of the ISIDs set aside for the case.
    pub(super) fn port(&self, node: &str, isid: u16, second: bool) -> Result<Port, Stop> {
        let identity = identity(&self.settings, node, self.case, isid)
            .map_err(|error| Stop::Failed(error.to_string()))?;
        let portal = if second { self.settings.second.clone() } else { None };
        Ok(Port::new(identity, portal.unwrap_or_else(|| self.settings.portal.clone()), self.settings.clone()))
    }

    /// Like [`Self::port`], but also logs in through the first portal.
    pub(super) async fn open_port(&self, node: &str, isid: u16) -> Result<Port, Stop> {
        let mut port = self.port(node, isid, false)?;
        port.open().await.map_err(|error| Stop::Failed(format!("the login failed: {error}")))?;
        Ok(port)
    }

    /// Sends a command from the control port, logging in again if its session was lost.
    pub(super) async fn send(&mut self, command: &Command) -> Answer {
        for _ in 0..2 {
            match self.control.send(command).await {
                Answer::Lost(_) if self.control.open().await.is_ok() => {}
                other => return other,
            }
        }
        self.control.send(command).await
    }

    /// Sends PERSISTENT RESERVE IN from the control port, with a large allocation length.
    pub(super) async fn read(&mut self, action: u8) -> Result<Bytes, Stop> {
        match self.send(&Command::reserve_in(action, 32768)).await {
            Answer::Good(data) => Ok(data),
            other if other.is_unsupported() => {
                Err(Stop::NotSupported(format!("PERSISTENT RESERVE IN {action:02x}h: {other}")))
            }
            other => Err(Stop::Failed(format!(
                "PERSISTENT RESERVE IN {action:02x}h from an unregistered nexus: {other}"
            ))),
        }
    }

    /// PRGENERATION and the registered keys, sorted.
    pub(super) async fn keys(&mut self) -> Result<(u32, Vec<u64>), Stop> {
        let data = self.read(wire::READ_KEYS).await?;
        wire::keys(&data).map_err(|error| Stop::Failed(format!("READ KEYS: {error}")))
    }

    /// The holder's key and the scope and type, if there is a reservation.
    pub(super) async fn reservation(&mut self) -> Result<Option<(u64, u8)>, Stop> {
        let data = self.read(wire::READ_RESERVATION).await?;
        wire::reservation(&data).map_err(|error| Stop::Failed(format!("READ RESERVATION: {error}")))
    }

    /// The registrations, from READ FULL STATUS.
    pub(super) async fn full_status(&mut self) -> Result<Vec<wire::Registration>, Stop> {
        let data = self.read(wire::READ_FULL_STATUS).await?;
        wire::full_status(&data).map_err(|error| Stop::Failed(format!("READ FULL STATUS: {error}")))
    }

    /// Removes all reservations and registrations.
    pub(super) async fn clear(&mut self) -> Result<(), Stop> {
        if self.send(&Command::reserve_in(wire::READ_KEYS, 32768)).await == Answer::Conflict {
            // Reset the LUN to release an SPC-2 reservation, which blocks all PERSISTENT RESERVE commands.
            drop(self.control.manage(TaskManagementFunction::LogicalUnitReset).await);
        }
        // This runs before every test case, so a target without READ KEYS gets "not supported" for all of
        // them.
        let (_, keys) = self.keys().await?;
        if keys.is_empty() {
            return Ok(());
        }
        let registered = match self.send(&out(wire::REGISTER_AND_IGNORE, 0, 0, CONTROL_KEY)).await {
            Answer::Good(_) => Answer::Good(Bytes::new()),
            _ => self.send(&out(wire::REGISTER, 0, 0, CONTROL_KEY)).await,
        };
        let cleared = self.send(&out(wire::CLEAR, 0, CONTROL_KEY, 0)).await;
        match self.keys().await? {
            (_, keys) if keys.is_empty() => Ok(()),
            _ => Err(Stop::Failed(format!(
                "cannot clear the registrations: REGISTER: {registered}; CLEAR: {cleared}"
            ))),
        }
    }

    /// Restarts the target and waits until it accepts logins.
    pub(super) async fn restart(&mut self) -> Result<(), Stop> {
        let Some(line) = self.settings.restart.clone() else {
            return Err(Stop::Failed("there is no restart command".into()));
        };
        self.control.disconnect();
        let end = Instant::now() + RESTART_LIMIT;
        let failed =
            |error: &dyn std::fmt::Display| Stop::Failed(format!("the restart command failed: {error}"));
        let mut child = Process::new("sh")
            .args(["-c", &line])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| failed(&error))?;
        loop {
            match child.try_wait().map_err(|error| failed(&error))? {
                Some(status) if status.success() => break,
                Some(status) => return Err(failed(&status)),
                None if Instant::now() > end => {
                    drop(child.kill());
                    drop(child.wait());
                    return Err(failed(&"it did not end in time"));
                }
                None => sleep(Duration::from_millis(20)).await,
            }
        }
        loop {
            match self.control.open().await {
                Ok(()) => return Ok(()),
                Err(error) if Instant::now() > end => {
                    return Err(Stop::Failed(format!("the target did not come back: {error}")));
                }
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }
}

async fn query<T>(
    port: &mut Port,
    name: &'static str,
    command: Command,
    decode: fn(&[u8]) -> Option<T>,
) -> Result<T, SetupError> {
    match port.send(&command).await {
        Answer::Good(data) => decode(&data).ok_or(SetupError::Unreadable(name)),
        other => Err(SetupError::Refused(name, other)),
    }
}

async fn within(
    limit: Duration,
    what: &str,
    work: impl Future<Output = Result<(), Stop>>,
) -> Result<(), Stop> {
    let slow = |_| Err(Stop::Failed(format!("{what} did not end within {} s", limit.as_secs())));
    timeout(limit, work).await.unwrap_or_else(slow)
}

/// Builds a port's name and ISID. The ISID has type 10b (RFC 7143 §11.12.5): random bits, and a qualifier
/// that makes it unique in the run.
fn identity(settings: &Settings, node: &str, case: u16, isid: u16) -> Result<Identity, NameError> {
    let [a, b, c] = settings.seed;
    let c = c.wrapping_add(u8::try_from(case / CASES_PER_SEED).unwrap_or(u8::MAX));
    let [high, low] = (case % CASES_PER_SEED * PORTS_MAX + isid % PORTS_MAX).to_be_bytes();
    let name = if settings.one_name {
        settings.name.clone()
    } else {
        let separator = if settings.name.as_str().contains(':') { '-' } else { ':' };
        IscsiName::foreign(&format!("{}{separator}{node}", settings.name.as_given()))?
    };
    Ok(Identity { name, isid: Isid([0x80, a, b, c, high, low]) })
}
