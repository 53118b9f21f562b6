//! The PDU trace of a session, and its forms as text ([`pdu_text`]) and for Wireshark ([`pcap`]).

pub(crate) mod pcap;
pub(crate) mod pdu_text;

use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use lunkeep_common::name::Tsih;

use super::model;
use super::refusal::ApiError;
use super::state::Manager;

use super::status::views::holder_name;
use crate::device::reservation::Relation;
use crate::limits::{EVENTS_WAIT_MAX, TRACE_ANSWER_LEN};
use crate::refusal::Code;
use crate::server::trace::{Standing, TracedPdu};
use crate::store::audit::timestamp;

impl Manager {
    /// Returns recent PDUs; the first request starts the trace.
    pub(crate) async fn trace(&self, asked: model::TraceQuery) -> Result<model::Trace, ApiError> {
        let wait = Duration::from_secs(asked.wait.unwrap_or(0).min(EVENTS_WAIT_MAX));
        let after = asked.after.unwrap_or(0);
        let traced = self.server.trace(Tsih(asked.session), after, wait).await;
        let traced = traced.map_err(|error| ApiError::conflict(Code::LimitReached, error))?;
        let traced =
            traced.ok_or_else(|| ApiError::absent(format!("there is no session {}", asked.session)))?;
        let mut last = traced.last;
        let (mut pdus, mut len) = (Vec::new(), 0);
        for pdu in &traced.pdus {
            len += pdu.bytes.len();
            if len > TRACE_ANSWER_LEN && !pdus.is_empty() {
                break;
            }
            last = pdu.number;
            pdus.push(describe(pdu, asked.data));
        }
        Ok(model::Trace { pdus, last, ended: traced.ended })
    }
}

fn describe(pdu: &TracedPdu, data: bool) -> model::TracedPdu {
    let micros = pdu.time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
    model::TracedPdu {
        number: pdu.number,
        time: timestamp(pdu.time),
        microseconds: u64::try_from(micros).unwrap_or(u64::MAX),
        from_initiator: pdu.from_initiator,
        connection: pdu.cid.0,
        initiator: pdu.route.initiator.to_string(),
        target: pdu.route.target.to_string(),
        text: pdu_text::text(&pdu.bytes, pdu.from_initiator),
        reservation: pdu.standing.as_ref().map(standing),
        length: pdu.bytes.len(),
        bytes: data.then(|| HEXLOWER.encode(&pdu.bytes)),
    }
}

/// Describes whether the initiator of a traced command is registered, and who holds the LUN's reservation.
fn standing(Standing { relation, reservation }: &Standing) -> String {
    let sender = match (relation, reservation) {
        (Relation::Stranger, _) => "the sender is not registered",
        (Relation::Registrant, _) => "the sender is registered",
        (Relation::Holder, _) => "the sender holds the reservation",
    };
    match reservation {
        None => format!("{sender}, no reservation is held"),
        Some(own) if *relation == Relation::Holder => format!("{sender}: {}", own.kind),
        Some(own) => format!("{sender}, held by {}: {}", holder_name(own), own.kind),
    }
}
