//! Cases that scripts cannot express: exact parameter data, many nexuses, and timing.

use std::time::Duration;

use lunkeep_common::scsi::{Asc, SenseKey};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::case::{Body, Case, Need, Stop, check};
use super::lab::Lab;
use super::port::{Answer, Command, Port, out, send};
use super::{wire, words};
use crate::iscsi::commands::Transfer;

/// A case implemented in Rust.
#[derive(Clone, Copy, Debug)]
pub(super) enum Coded {
    UnknownIn,
    UnknownOut,
    TruncatedKeys,
    TruncatedReservation,
    TruncatedFullStatus,
    Reservation,
    FullStatus,
    Capabilities,
    TypeMask,
    ManyRegistrants,
    Fence { kind: u8, victim_holds: bool },
    FenceUnderLoad,
    AbortsReported,
}

const KEY_A: u64 = 0x1032_5476_98ba_dcaa;
const KEY_B: u64 = 0x1032_5476_98ba_dcbb;

const TABLE: &[(&str, &str, &str, Coded)] = &[
    (
        "in/unknown-service-action",
        "SPC-4 §6.15.1",
        "Reserved service actions of PERSISTENT RESERVE IN are an INVALID FIELD IN CDB.",
        Coded::UnknownIn,
    ),
    (
        "out/unknown-service-action",
        "SPC-4 §6.16.2",
        "Reserved service actions of PERSISTENT RESERVE OUT are an INVALID FIELD IN CDB, from a registrant too.",
        Coded::UnknownOut,
    ),
    (
        "in/cut-read-keys",
        "SPC-4 §4.3.5.6",
        "ALLOCATION LENGTH truncates READ KEYS, and ADDITIONAL LENGTH reports the full length.",
        Coded::TruncatedKeys,
    ),
    (
        "in/cut-read-reservation",
        "SPC-4 §4.3.5.6",
        "ALLOCATION LENGTH truncates READ RESERVATION, and ADDITIONAL LENGTH reports the full length.",
        Coded::TruncatedReservation,
    ),
    (
        "in/cut-read-full-status",
        "SPC-4 §4.3.5.6",
        "ALLOCATION LENGTH truncates READ FULL STATUS, and ADDITIONAL LENGTH reports the full length.",
        Coded::TruncatedFullStatus,
    ),
    (
        "in/read-reservation",
        "SPC-4 §6.15.3",
        "READ RESERVATION is eight bytes without a reservation and 24 with one.",
        Coded::Reservation,
    ),
    (
        "in/read-full-status",
        "SPC-4 §6.15.5",
        "READ FULL STATUS names each nexus with its key, its target port and what it holds.",
        Coded::FullStatus,
    ),
    (
        "in/report-capabilities",
        "SPC-4 §6.15.4",
        "REPORT CAPABILITIES is eight bytes long, and says so.",
        Coded::Capabilities,
    ),
    (
        "in/type-mask",
        "SPC-4 §6.15.4",
        "The types that REPORT CAPABILITIES names can be reserved, and no others.",
        Coded::TypeMask,
    ),
    (
        "many/registrants",
        "SPC-4 §5.13.7",
        "32 nexuses register, all are listed, and one command removes all but one.",
        Coded::ManyRegistrants,
    ),
    (
        "fence/answered-under-load",
        "SPC-4 §5.13.11.2.6",
        "PREEMPT AND ABORT is answered while others keep the unit busy.",
        Coded::FenceUnderLoad,
    ),
    (
        "fence/aborted-commands-are-told",
        "SPC-4 §5.13.11.2.6, SAM-5 §5.3.1",
        "Commands aborted by PREEMPT AND ABORT are reported, with TASK ABORTED or with the unit attention COMMANDS CLEARED BY ANOTHER INITIATOR.",
        Coded::AbortsReported,
    ),
];

/// All cases that are written in Rust instead of as scripts.
pub(super) fn cases() -> Vec<Case> {
    let case = |name: String, clause, requirement: &str, needs, coded| Case {
        name,
        clause,
        requirement: requirement.to_owned(),
        needs,
        body: Body::Coded(coded),
    };
    let mut all: Vec<Case> = TABLE
        .iter()
        .map(|&(name, clause, requirement, coded)| {
            case(name.to_owned(), clause, requirement, Vec::new(), coded)
        })
        .collect();
    for kind in wire::TYPES {
        for victim_holds in [true, false] {
            // Skip impossible combinations. Under reservation types 1 and 3 only the holder can write, and
            // types 7 and 8 have no single holder.
            if (matches!(kind, 1 | 3) && !victim_holds) || (kind >= 7 && victim_holds) {
                continue;
            }
            let who = if victim_holds { "holder" } else { "registrant" };
            all.push(case(
                format!("fence/preempt-and-abort-of-a-{who}/type-{kind}"),
                "SPC-4 §5.13.11.2.6",
                "After PREEMPT AND ABORT is answered, no write that the preempted nexus had under way changes the medium.",
                vec![Need::Type(kind)],
                Coded::Fence { kind, victim_holds },
            ));
        }
    }
    all
}

pub(super) async fn run(lab: &mut Lab, coded: Coded) -> Result<(), Stop> {
    match coded {
        Coded::UnknownIn => unknown(lab, 0x5e, 4..=0x1f).await,
        // 08h is REPLACE LOST RESERVATION, so the reserved range starts at 09h.
        Coded::UnknownOut => unknown(lab, 0x5f, 9..=0x1f).await,
        Coded::TruncatedKeys => truncated(lab, wire::READ_KEYS).await,
        Coded::TruncatedReservation => truncated(lab, wire::READ_RESERVATION).await,
        Coded::TruncatedFullStatus => truncated(lab, wire::READ_FULL_STATUS).await,
        Coded::Reservation => reservation(lab).await,
        Coded::FullStatus => full_status(lab).await,
        Coded::Capabilities => {
            let data = lab.read(wire::REPORT_CAPABILITIES).await?;
            let capabilities = wire::capabilities(&data).map_err(Stop::Failed)?;
            // Accept 101b too, which is reserved in SPC-4 but defined in SPC-5.
            check(capabilities.allow_commands <= 5, || {
                format!("ALLOW COMMANDS {} is reserved", capabilities.allow_commands)
            })
        }
        Coded::TypeMask => type_mask(lab).await,
        Coded::ManyRegistrants => many(lab).await,
        Coded::Fence { kind, victim_holds } => fence(lab, kind, victim_holds).await,
        Coded::FenceUnderLoad => fence_under_load(lab).await,
        Coded::AbortsReported => aborts_reported(lab).await,
    }
}

async fn registered(lab: &Lab, node: &str, isid: u16, key: u64) -> Result<Port, Stop> {
    let mut port = lab.open_port(node, isid).await?;
    port.good("REGISTER", out(wire::REGISTER, 0, 0, key)).await?;
    Ok(port)
}

async fn unknown(lab: &mut Lab, opcode: u8, actions: std::ops::RangeInclusive<u8>) -> Result<(), Stop> {
    let mut port = registered(lab, "a", 1, KEY_A).await?;
    for action in actions {
        let command =
            if opcode == 0x5e { Command::reserve_in(action, 256) } else { out(action, 1, KEY_A, 0) };
        let answer = port.send(&command).await;
        let expected = Answer::Check(SenseKey::IllegalRequest, Asc { code: 0x24, qualifier: 0 });
        check(answer == expected, || {
            format!("service action {action:02x}h: {}", answer.instead_of(&expected))
        })?;
    }
    drop(port.log_out().await);
    Ok(())
}

async fn truncated(lab: &mut Lab, action: u8) -> Result<(), Stop> {
    let mut a = registered(lab, "a", 1, KEY_A).await?;
    let mut b = registered(lab, "b", 2, KEY_B).await?;
    a.good("RESERVE", out(wire::RESERVE, 1, KEY_A, 0)).await?;
    let all = lab.read(action).await?;
    wire::body(&all).map_err(Stop::Failed)?;
    for allocation in [0, 4, 7, 8, 12, 15, 16, 20, 23, 24, 40, 64, 96] {
        let data = b.good("PERSISTENT RESERVE IN", Command::reserve_in(action, allocation)).await?;
        let expected = all.slice(..all.len().min(allocation.into()));
        check(data == expected, || {
            format!(
                "with ALLOCATION LENGTH {allocation} the target sent {data:02x?} instead of {expected:02x?}"
            )
        })?;
    }
    drop(a.log_out().await);
    drop(b.log_out().await);
    Ok(())
}

async fn reservation(lab: &mut Lab) -> Result<(), Stop> {
    let mut a = registered(lab, "a", 1, KEY_A).await?;
    check(lab.reservation().await?.is_none(), || {
        "READ RESERVATION shows a reservation before any RESERVE".into()
    })?;
    a.good("RESERVE", out(wire::RESERVE, 5, KEY_A, 0)).await?;
    let found = lab.reservation().await?;
    check(found == Some((KEY_A, 5)), || {
        let (found, expected) = (words::reservation(found), words::reservation(Some((KEY_A, 5))));
        format!("READ RESERVATION shows {found} instead of {expected}")
    })?;
    drop(a.log_out().await);
    Ok(())
}

async fn full_status(lab: &mut Lab) -> Result<(), Stop> {
    let found = lab.full_status().await?;
    check(found.is_empty(), || {
        format!("before any REGISTER, READ FULL STATUS shows {}", words::registrations(&found))
    })?;
    let mut a = registered(lab, "a", 1, KEY_A).await?;
    let mut b = registered(lab, "b", 2, KEY_B).await?;
    a.good("RESERVE", out(wire::RESERVE, 6, KEY_A, 0)).await?;
    let found = lab.full_status().await?;
    let [first, second] = found.as_slice() else {
        return Err(Stop::Failed(format!(
            "two initiators registered, but READ FULL STATUS shows {}",
            words::registrations(&found)
        )));
    };
    check((first.port.as_str(), first.key, first.holds) == (a.text().as_str(), KEY_A, Some(6)), || {
        format!("the holder {} is listed as {}", a.text(), words::registration(first))
    })?;
    check((second.port.as_str(), second.key, second.holds) == (b.text().as_str(), KEY_B, None), || {
        format!("the registrant {} is listed as {}", b.text(), words::registration(second))
    })?;
    check(first.target_port == second.target_port && first.target_port != 0, || {
        format!(
            "one target port is listed with the RELATIVE TARGET PORT IDENTIFIERs {} and {}, which must be equal and not 0",
            first.target_port, second.target_port
        )
    })?;
    drop(a.log_out().await);
    drop(b.log_out().await);
    Ok(())
}

async fn type_mask(lab: &mut Lab) -> Result<(), Stop> {
    let data = lab.read(wire::REPORT_CAPABILITIES).await?;
    let capabilities = wire::capabilities(&data).map_err(Stop::Failed)?;
    if !capabilities.type_mask {
        return Err(Stop::NotSupported("TMV is zero".into()));
    }
    let named = capabilities.types;
    let mut a = registered(lab, "a", 1, KEY_A).await?;
    for kind in 0..=15 {
        let answer = a.send(&out(wire::RESERVE, kind, KEY_A, 0)).await;
        let reserved = matches!(answer, Answer::Good(_));
        check(reserved == named.contains(&kind), || {
            let lists = if named.contains(&kind) { "lists" } else { "does not list" };
            format!("REPORT CAPABILITIES {lists} {}, but RESERVE is answered {answer}", words::kind(kind))
        })?;
        if reserved {
            a.good("RELEASE", out(wire::RELEASE, kind, KEY_A, 0)).await?;
        }
    }
    drop(a.log_out().await);
    Ok(())
}

async fn many(lab: &mut Lab) -> Result<(), Stop> {
    const COUNT: u16 = 32;
    let mut ports = Vec::new();
    for number in 0..COUNT {
        ports.push(registered(lab, &format!("n{number}"), 10 + number, KEY_A + u64::from(number % 2)).await?);
    }
    let (_, keys) = lab.keys().await?;
    check(keys.len() == usize::from(COUNT), || {
        format!("{COUNT} initiators registered, but READ KEYS shows {} keys", keys.len())
    })?;
    let Some(first) = ports.first_mut() else { return Ok(()) };
    first.good("RESERVE", out(wire::RESERVE, 5, KEY_A, 0)).await?;
    // Half of the ports, including the sender, have `KEY_A`, and the rest have `KEY_A + 1`. Preempting both
    // keys must leave only the sender registered.
    first.good("PREEMPT AND ABORT", out(wire::PREEMPT_AND_ABORT, 5, KEY_A, KEY_A)).await?;
    first.good("PREEMPT AND ABORT", out(wire::PREEMPT_AND_ABORT, 5, KEY_A, KEY_A + 1)).await?;
    let (_, keys) = lab.keys().await?;
    check(keys == [KEY_A], || {
        format!(
            "after PREEMPT AND ABORT, READ KEYS shows {} instead of only {}",
            words::keys(&keys),
            words::key(KEY_A)
        )
    })?;
    for port in &mut ports {
        drop(port.log_out().await);
    }
    Ok(())
}

/// Length in blocks of each write in the fencing cases.
const FENCE_BLOCKS: u16 = 256;
const FENCE_WRITERS: usize = 16;
const FENCE_ROUNDS: u8 = 3;

fn blocks(lab: &Lab, byte: u8) -> Command {
    let [high, low] = FENCE_BLOCKS.to_be_bytes();
    let data = vec![byte; usize::from(FENCE_BLOCKS) * lab.facts.block_length as usize];
    Command::new(wire::pad([0x2a, 0, 0, 0, 0, 0, 0, high, low, 0]), Transfer::Out(data.into()))
}

fn read_back(lab: &Lab) -> Command {
    let [high, low] = FENCE_BLOCKS.to_be_bytes();
    let len = u32::from(FENCE_BLOCKS) * lab.facts.block_length;
    Command::new(wire::pad([0x28, 0, 0, 0, 0, 0, 0, high, low, 0]), Transfer::In(len))
}

/// Starts writers that keep writing until they get a status other than GOOD.
fn start_writers(lab: &Lab, port: &Port) -> Result<JoinSet<()>, Stop> {
    let Some(session) = port.session() else { return Err(Stop::Failed("there is no session".into())) };
    let command = blocks(lab, 0xbb);
    let writer = || {
        let (session, portal, command) = (session.clone(), lab.settings.portal.clone(), command.clone());
        async move { while matches!(send(&session, &portal, &command).await, Answer::Good(_)) {} }
    };
    Ok((0..FENCE_WRITERS).map(|_| writer()).collect())
}

async fn fence(lab: &mut Lab, kind: u8, victim_holds: bool) -> Result<(), Stop> {
    for round in 0..FENCE_ROUNDS {
        lab.clear().await?;
        let mut a = registered(lab, "a", 1, KEY_A).await?;
        let mut b = registered(lab, "b", 2, KEY_B).await?;
        let (holder, key) = if victim_holds { (&mut b, KEY_B) } else { (&mut a, KEY_A) };
        holder.good("RESERVE", out(wire::RESERVE, kind, key, 0)).await?;
        let writers = start_writers(lab, &b)?;
        sleep(Duration::from_millis(15 + 10 * u64::from(round))).await;
        let result = fenced(lab, &mut a, kind, round).await;
        b.disconnect();
        drop(writers);
        drop(a.log_out().await);
        result?;
    }
    Ok(())
}

async fn fenced(lab: &Lab, a: &mut Port, kind: u8, round: u8) -> Result<(), Stop> {
    a.good("PREEMPT AND ABORT", out(wire::PREEMPT_AND_ABORT, kind, KEY_A, KEY_B)).await?;
    a.good("WRITE(10)", blocks(lab, 0xa0 + round)).await?;
    for look in 0..6 {
        let data = a.good("READ(10)", read_back(lab)).await?;
        let stale = data.iter().position(|byte| *byte != 0xa0 + round);
        check(stale.is_none(), || {
            format!(
                "byte {} was written by the fenced nexus after PREEMPT AND ABORT was answered (round {round}, look {look})",
                stale.unwrap_or_default()
            )
        })?;
        sleep(Duration::from_millis(30)).await;
    }
    Ok(())
}

async fn fence_under_load(lab: &mut Lab) -> Result<(), Stop> {
    let mut a = registered(lab, "a", 1, KEY_A).await?;
    let mut b = registered(lab, "b", 2, KEY_B).await?;
    let mut c = registered(lab, "c", 3, KEY_B ^ 0x77).await?;
    a.good("RESERVE", out(wire::RESERVE, 5, KEY_A, 0)).await?;
    let writers = start_writers(lab, &b)?;
    sleep(Duration::from_millis(50)).await;
    let begin = Instant::now();
    let answered = a.good("PREEMPT AND ABORT", out(wire::PREEMPT_AND_ABORT, 5, KEY_A, KEY_B ^ 0x77)).await;
    let elapsed = begin.elapsed();
    b.disconnect();
    drop(writers);
    drop(a.log_out().await);
    drop(c.log_out().await);
    answered?;
    // Require a response within three seconds, the time that cluster software gives a disk's owner to defend
    // its reservation.
    check(elapsed < Duration::from_secs(3), || {
        format!("PREEMPT AND ABORT was answered after {:.1} s instead of within 3 s", elapsed.as_secs_f64())
    })
}

/// Number of writes that the victim issues before it is preempted.
const ABORTED_WRITES: usize = 64;

/// How long to wait before counting a command as unanswered.
const SILENCE: Duration = Duration::from_millis(700);

/// Checks that a preempted initiator is notified that its commands were aborted. It runs several rounds,
/// because the target may finish all writes before the preemption.
async fn aborts_reported(lab: &mut Lab) -> Result<(), Stop> {
    for _ in 0..FENCE_ROUNDS {
        lab.clear().await?;
        let mut a = registered(lab, "a", 1, KEY_A).await?;
        let mut b = registered(lab, "b", 2, KEY_B).await?;
        a.good("RESERVE", out(wire::RESERVE, 5, KEY_A, 0)).await?;
        let Some(session) = b.session() else { return Err(Stop::Failed("there is no session".into())) };
        let command = blocks(lab, 0xbb);
        let write = || {
            let (session, portal, command) = (session.clone(), lab.settings.portal.clone(), command.clone());
            tokio::spawn(async move { send(&session, &portal, &command).await })
        };
        let writes: Vec<_> = (0..ABORTED_WRITES).map(|_| write()).collect();
        sleep(Duration::from_millis(10)).await;
        let fenced = a.good("PREEMPT AND ABORT", out(wire::PREEMPT_AND_ABORT, 5, KEY_A, KEY_B)).await;
        b.drain_attentions().await;
        let end = Instant::now() + SILENCE;
        let (mut silent, mut attentions) = (0, std::mem::take(&mut b.attentions));
        for write in writes {
            match tokio::time::timeout_at(end, write).await {
                Ok(Ok(Answer::Check(SenseKey::UnitAttention, asc))) => attentions.push(asc),
                Ok(_) => {}
                Err(_) => silent += 1,
            }
        }
        b.disconnect();
        drop(a.log_out().await);
        fenced?;
        let cleared = Asc { code: 0x2f, qualifier: 0 };
        check(silent == 0 || attentions.contains(&cleared), || {
            format!(
                "{silent} aborted commands got no status, and their initiator got {} instead of {cleared:?}",
                words::attentions(&attentions)
            )
        })?;
        let preempted = Asc { code: 0x2a, qualifier: 5 };
        check(attentions.contains(&preempted), || {
            format!("the preempted initiator got {} instead of {preempted:?}", words::attentions(&attentions))
        })?;
    }
    Ok(())
}
