//! Reports the progress of `claim`: notes on standard error, or one JSON event per line on standard output.

use std::fmt;

use lunkeep_common::claim_format::{Announcement, KeyFlags, named_after};
use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::persistent::Key;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::super::failure::Failure;
use super::super::output;
use crate::cluster::claim::driver::{Claimed, StandbyEvent, Status};
use crate::cluster::claim::{ClaimKey, KeyKind, NodeId, View};

#[derive(Clone)]
pub(super) struct Reporter {
    json: bool,
    /// The one of several disks that the reports are about.
    disk: Option<String>,
}

/// How COMMAND reaches one disk.
pub(super) struct Access {
    pub(super) name: String,
    pub(super) status: watch::Receiver<Status>,
    pub(super) socket: String,
    pub(super) uri: String,
    pub(super) device: Option<String>,
}

impl Access {
    fn json(&self) -> Value {
        let own = self.status.borrow().key.unwrap_or_default();
        let mut fields =
            json!({ "key": own.to_string(), "layout": layout(own), "socket": self.socket, "uri": self.uri });
        if let Some(device) = &self.device {
            fields["device"] = device.as_str().into();
        }
        fields
    }
}

/// An initiator that has registered a reservation key.
pub(super) struct Registrant {
    pub(super) key: Key,
    /// The decoded key, unless it belongs to other software.
    pub(super) claim: Option<ClaimKey>,
    pub(super) name: Option<IscsiName>,
}

impl Registrant {
    /// `view` distinguishes the keys of other software from those of claims. Without it, the key alone decides.
    pub(super) fn of(key: Key, lun: &Claimed, view: Option<&View>) -> Self {
        let claim = view.map_or_else(|| ClaimKey::of(key), |view| view.claim(key));
        Self { key, claim, name: lun.name_of(key) }
    }

    pub(super) fn json(&self) -> Value {
        let mut fields = json!({ "key": self.key.to_string() });
        if let Some(name) = &self.name {
            fields["name"] = name.to_string().into();
        }
        if let Some(claim) = self.claim {
            fields["node"] = claim.node.number().into();
            fields["kind"] = kind(claim).into();
            fields["epoch"] = claim.epoch.into();
        }
        fields
    }
}

impl fmt::Display for Registrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&named_after(self.name.as_ref(), self.key, self.claim))
    }
}

/// The disk layout that the reservation key encodes, as a value of `--layout`.
pub(super) fn layout(key: Key) -> &'static str {
    if KeyFlags::of(key).whole_disk { "whole-disk" } else { "last-mib" }
}

fn holder_name(holder: Option<&Registrant>) -> String {
    holder.map_or_else(|| "the nodes that share the LUN".to_owned(), ToString::to_string)
}

const fn kind(key: ClaimKey) -> &'static str {
    match key.kind {
        KeyKind::Exclusive => "exclusive",
        KeyKind::Parked => "parked",
        KeyKind::Shared => "shared",
        KeyKind::Handed => "handed",
        KeyKind::Probe if Announcement::of_claim(key).is_some() => "successor",
        KeyKind::Probe => "probe",
    }
}

impl Reporter {
    pub(super) const fn new(json: bool) -> Self {
        Self { json, disk: None }
    }

    pub(super) const fn about(&self, disk: Option<String>) -> Self {
        Self { json: self.json, disk }
    }

    /// Names the disk in the message of `failure`.
    pub(super) fn label(&self, failure: Failure) -> Failure {
        Failure { message: self.labelled(failure.message), ..failure }
    }

    pub(super) fn labelled(&self, text: String) -> String {
        self.disk.as_ref().map(|disk| format!("disk {disk}: {text}")).unwrap_or(text)
    }

    fn say(&self, event: &Value, note: Option<String>) {
        if self.json {
            let mut event = event.clone();
            if let Some(disk) = &self.disk {
                event["disk"] = disk.as_str().into();
            }
            output::line(event);
        } else if let Some(note) = note {
            output::note(self.labelled(note));
        }
    }

    pub(super) fn waiting(&self, holder: Option<&Registrant>) {
        self.say(
            &json!({ "event": "waiting", "holder": holder.map(Registrant::json) }),
            Some(format!("waiting for {}", holder_name(holder))),
        );
    }

    pub(super) fn standby(&self, lun: &Claimed, event: StandbyEvent) {
        match event {
            StandbyEvent::Waiting { holder, replaceable } => {
                let holder = holder.map(|key| Registrant::of(key, lun, None));
                let name = holder_name(holder.as_ref());
                let note = if replaceable {
                    format!("standing by for {name}")
                } else {
                    format!(
                        "waiting for {name}; without heartbeats from this cluster there is no automatic takeover"
                    )
                };
                let holder = holder.as_ref().map(Registrant::json);
                self.say(
                    &json!({ "event": "waiting", "holder": holder, "replaceable": replaceable }),
                    Some(note),
                );
            }
            StandbyEvent::TakingOver { owner } => {
                let owner = Registrant::of(owner, lun, None);
                let note = format!("the heartbeats of {owner} have stopped; taking over");
                self.say(&json!({ "event": "taking_over", "holder": owner.json() }), Some(note));
            }
            _ => {}
        }
    }

    pub(super) fn expecting(&self, owner: &Registrant) {
        self.say(
            &json!({ "event": "waiting", "holder": owner.json() }),
            Some(format!("waiting for a handover from {owner}")),
        );
    }

    pub(super) fn handed_over(&self, successor: NodeId) {
        let note = format!("the LUN was handed over to node {successor}");
        self.say(&json!({ "event": "handed_over", "node": successor.number() }), Some(note));
    }

    pub(super) fn not_taken(&self, successor: NodeId) {
        let note = format!("node {successor} has not claimed the LUN, so it was parked");
        self.say(&json!({ "event": "left" }), Some(note));
    }

    pub(super) fn released(&self, changed: bool) {
        let note =
            if changed { "released: any initiator can use the LUN" } else { "the LUN is already free" };
        self.say(&json!({ "event": "released", "changed": changed }), Some(note.into()));
    }

    pub(super) fn migrated(&self, epoch: u32, size: u64) {
        let note = format!("the LUN is parked with the whole-disk layout; claims expose {size} bytes");
        self.say(&json!({ "event": "migrated", "epoch": epoch, "size": size }), Some(note));
    }

    /// Reports that the claim was granted. Prints a human-readable note only if `loud` is set, which the
    /// caller does when there is no COMMAND.
    pub(super) fn claimed(&self, epoch: u32, disks: &[Access], loud: bool) {
        let named = |disk: &Access| {
            let mut fields = disk.json();
            fields["name"] = disk.name.as_str().into();
            fields
        };
        let mut event = json!({ "event": "claimed", "epoch": epoch });
        if let (Some(event), Some(Value::Object(first))) =
            (event.as_object_mut(), disks.first().map(Access::json))
        {
            event.extend(first);
        }
        event["disks"] = disks.iter().map(named).collect();
        let places: Vec<_> = disks.iter().map(|disk| disk.device.as_deref().unwrap_or(&disk.uri)).collect();
        self.say(&event, loud.then(|| format!("claimed, epoch {epoch}: {}", places.join(" "))));
    }

    pub(super) fn doubtful(&self) {
        let note = "the claim is suspended: requests wait until the target confirms it";
        self.say(&json!({ "event": "in_doubt" }), Some(note.into()));
    }

    pub(super) fn confirmed(&self) {
        self.say(&json!({ "event": "confirmed" }), Some("the claim is confirmed: requests resume".into()));
    }

    pub(super) fn lost(&self, reason: &str) {
        // Print no note, because the error message at exit gives the same reason.
        self.say(&json!({ "event": "lost", "reason": reason }), None);
    }

    pub(super) fn writes_lost(&self) {
        self.say(&json!({ "event": "writes_lost" }), None);
    }

    pub(super) fn ended(&self, code: u8) {
        self.say(&json!({ "event": "command_ended", "exit_code": code }), None);
    }

    pub(super) fn left(&self) {
        self.say(&json!({ "event": "left" }), None);
    }
}
