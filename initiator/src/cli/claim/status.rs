//! `claim --status`: shows a LUN's holder and layout, and suggests what to do.

use lunkeep_common::claim_format::KeyFlags;
use lunkeep_common::scsi::persistent::{Key, ReservationType};
use serde_json::json;

use super::super::connection::ConnectionArguments;
use super::super::failure::Failure;
use super::super::output;
use super::super::url::Url;
use super::acquire::{advice, is_parked};
use super::report::{self, Registrant};
use crate::cluster::claim::{Holder, Registrations, View, named};
use crate::iscsi::commands::{
    CommandError, PersistentReadFullStatus, PersistentReadKeys, PersistentReadReservation,
};
use crate::iscsi::engine::Error;
use crate::iscsi::engine::retry::until_processed;

/// Describes the LUN's holder, with advice for the user.
pub(in super::super) async fn explain(
    url: &Url,
    connection: &ConnectionArguments,
) -> Result<String, Failure> {
    let Shown { what, advice, .. } = Shown::of(&look(url, connection).await?);
    Ok(format!("{what}. {advice}"))
}

async fn look(url: &Url, connection: &ConnectionArguments) -> Result<Registrations, Failure> {
    let (_node, lun) = connection.open(url).await?;
    let too_many = match until_processed(|| lun.run(&PersistentReadFullStatus)).await {
        Err(error @ Error::Command { error: CommandError::Registrations { .. }, .. }) => error,
        status => return Ok(Registrations::Each(status?)),
    };
    let keys = until_processed(|| lun.run(&PersistentReadKeys)).await?;
    let reservation = until_processed(|| lun.run(&PersistentReadReservation)).await?;
    Ok(Registrations::of_keys(keys, reservation).ok_or(too_many)?)
}

pub(super) async fn run(url: &Url, connection: &ConnectionArguments) -> Result<(), Failure> {
    let status = look(url, connection).await?;
    let (shown, view) = (Shown::of(&status), View::of(&status));
    let describe = |key| registrant(&status, &view, key).json();
    let layout = deciding_key(&view).map(report::layout);
    let owner = view.holder_key().filter(|&key| view.claim(key).is_some() && shown.state == "held");
    let heartbeat = owner.map(|key| KeyFlags::of(key).heartbeat);
    if connection.json {
        output::json(&json!({
            "state": shown.state,
            "type": kind(&status).map(|kind| kind as u8),
            "layout": layout,
            "heartbeat": heartbeat == Some(true),
            "holder": view.holder_key().map(describe),
            "registrations": each(&status).into_iter().map(|(key, port)| {
                let mut key = describe(key);
                if let (Some(key), Some(port)) = (key.as_object_mut(), port) {
                    key.insert("initiator".into(), port.into());
                }
                key
            }).collect::<Vec<_>>(),
        }));
        return Ok(());
    }
    output::line(shown.what);
    for (key, port) in each(&status) {
        let port = port.map_or_else(String::new, |port| format!("{port}: "));
        output::line(format_args!("  {port}{}", named(key, view.claim(key))));
    }
    if let Some(layout) = layout {
        output::line(format_args!("layout: {layout}"));
    }
    match heartbeat {
        Some(true) => output::line("heartbeats: yes; a standby takes over if they stop"),
        Some(false) => output::line("heartbeats: no; a standby never takes over"),
        None => {}
    }
    output::line(shown.advice);
    Ok(())
}

fn registrant(status: &Registrations, view: &View, key: Key) -> Registrant {
    Registrant { key, claim: view.claim(key), name: status.name_of(key).cloned() }
}

/// Picks the reservation key whose flags give the LUN's disk layout. On a shared LUN, prefers the key of an
/// active node to the parked key of a node that has left.
fn deciding_key(view: &View) -> Option<Key> {
    let is_claim = |key: &Key| view.claim(*key).is_some();
    match view.holder {
        Holder::None => None,
        Holder::One { key, .. } => Some(key).filter(is_claim),
        Holder::AllRegistrants { .. } => {
            view.keys.iter().copied().filter(is_claim).min_by_key(|&key| is_parked(view.claim(key)))
        }
    }
}

fn kind(status: &Registrations) -> Option<ReservationType> {
    match status {
        Registrations::Each(status) => status.registrants.iter().find_map(|one| one.holds),
        Registrations::All { kind, .. } => Some(*kind),
    }
}

/// The registered keys, with their initiator ports if known.
fn each(status: &Registrations) -> Vec<(Key, Option<String>)> {
    match status {
        Registrations::Each(status) => {
            status.registrants.iter().map(|one| (one.key, Some(one.transport_id.to_string()))).collect()
        }
        Registrations::All { keys, .. } => keys.iter().map(|&key| (key, None)).collect(),
    }
}

/// A LUN's reservation state in words, with advice for the user.
#[derive(Debug, PartialEq, Eq)]
struct Shown {
    state: &'static str,
    what: String,
    advice: String,
}

impl Shown {
    fn of(status: &Registrations) -> Self {
        let view = View::of(status);
        let (state, what, advice) = match view.holder {
            Holder::None if view.keys.iter().any(|&key| view.claim(key).is_none()) => (
                "registered",
                "the LUN is not reserved, but others are registered".into(),
                format!("{}.", advice(Key(0), None)),
            ),
            Holder::None => ("free", "the LUN is not reserved".into(), "The next claim or lock gets it.".into()),
            Holder::One { key, .. } if is_parked(view.claim(key)) => (
                "parked",
                format!("nobody uses the LUN; it was {}", registrant(status, &view, key)),
                view.claim(key).map_or_else(String::new, |known| {
                    format!(
                        "The next claim or lock with --cluster {0:x} gets it. `claim URL --release --cluster {0:x}` frees it for ordinary use.",
                        known.cluster
                    )
                }),
            ),
            Holder::AllRegistrants { .. } if view.keys.iter().all(|&key| is_parked(view.claim(key))) => (
                "parked",
                "all nodes that shared the LUN have left it".into(),
                "The next claim or lock gets it. `claim URL --release` frees it for ordinary use.".into(),
            ),
            Holder::One { key, .. } => {
                let claim = view.claim(key);
                ("held", format!("the LUN is held by {}", registrant(status, &view, key)), format!("{}.", advice(key, claim)))
            }
            Holder::AllRegistrants { .. } => {
                let advice = "Nodes of the same cluster can join with --mode shared. An exclusive claim must wait until all have left; if they are \
                              certainly dead, --force fences them.";
                ("shared", "the LUN is shared by all registered nodes".into(), advice.into())
            }
        };
        Self { state, what, advice }
    }
}
