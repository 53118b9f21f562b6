//! The table of each question and answer. Sizes are in bytes, times in seconds unless a name says otherwise.

use super::schema::Shape::{Flag, Fraction, List, Number, Object, Text};
use super::schema::{Field, Schema, Shape, may, must};
use crate::limits::{EVENTS_KEPT_MAX, EVENTS_WAIT_MAX, FAULT_SECONDS_MAX};

const U16: Shape = Number(u16::MAX as u64);
const U32: Shape = Number(u32::MAX as u64);
const U64: Shape = Number(u64::MAX);
const TEXTS: Shape = List(&Text);

macro_rules! schemas {
    ($($id:ident $name:literal $about:literal [$($field:expr),* $(,)?])*) => {
        $(
            #[doc = $about]
            pub(super) static $id: Schema =
                Schema { name: $name, about: $about, fields: &[$($field),*] };
        )*
    };
}

const LUN: Field = must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` where one target is served");
const WITHIN: Field = may("within", U16, "Seconds that initiators have to log out; absent: 2");
const SESSION_HANDLE: Field = may("session", U16, "The session's handle (TSIH)");
const SESSIONS_OF: Field = may("target", Text, "Every session of this target");
const INITIATOR: Field = may("initiator", Text, "Name of the initiator; absent: any");
const CLAIM_OF: Field = may("claim", Object(&CLAIM), "Who has claimed it, where it has a claim record");
const IOPS: Field = may("iops", U64, "Limit in requests per second; null: none");
const BANDWIDTH: Field = may("bandwidth", U64, "Limit in bytes per second; null: none");
const LASTS: Shape = Number(FAULT_SECONDS_MAX);
const FORCE: Field =
    may("force", Flag, "Also against a reservation, or an initiator that prevents the removal");

/// What a new LUN is.
const NEW_LUN_FIELDS: [Field; 13] = [
    may("number", U16, "Its number, 0 to 16383; absent: the lowest that is free"),
    may("path", Text, "The image, absolute"),
    may("same_as", Text, "`TARGET/NUMBER`: the LUN of another target"),
    may(
        "format",
        Text,
        "`vhdx`, `vhd`, `raw` or `qcow2`; absent: as it was served before, or else name and content decide",
    ),
    may("size", U64, "Create the image with this size when it is missing"),
    may("fixed", Flag, "Create it with all its blocks in place"),
    may("block_size", U32, "Logical block size, 512 or 4096"),
    may("read_only", Flag, "Refuse writes"),
    may("removable", Flag, "The medium can be ejected and put in"),
    may("serial", Text, "A serial number in place of the kept one"),
    may("cache", Text, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    may("iops", U64, "Limit in requests per second; absent or 0: none"),
    may("bandwidth", U64, "Limit in bytes per second; absent or 0: none"),
];

/// The same, and where it goes.
const ADD_LUN_FIELDS: [Field; NEW_LUN_FIELDS.len() + 1] = {
    let mut all =
        [may("target", Text, "The target; may be absent where there is only one"); NEW_LUN_FIELDS.len() + 1];
    let mut at = 0;
    while at < NEW_LUN_FIELDS.len() {
        all[at + 1] = NEW_LUN_FIELDS[at];
        at += 1;
    }
    all
};

/// A LUN to be served.
pub(super) static NEW_LUN: Schema = Schema {
    name: "NewLun",
    about: "A LUN to be served: exactly one of `path` and `same_as`.",
    fields: &NEW_LUN_FIELDS,
};

/// One more LUN.
pub(super) static ADD_LUN: Schema = Schema {
    name: "AddLun",
    about: "One more LUN: exactly one of `path` and `same_as`.",
    fields: &ADD_LUN_FIELDS,
};

schemas! {
    NOTHING "Nothing" "No parameters." []
    REDIRECT "Redirect" "Where initiators of a target are sent." [
        must("to", Text, "`HOST:PORT`"),
        may("permanent", Flag, "From now on (0102h), or this time (0101h)"),
    ]
    RELOAD "Reload" "Put the configuration in force as it is now." [
        may("check", Flag, "Only tell what would be changed"),
    ]
    RELOADED "Reloaded" "What a configuration changed." [
        must("done", Flag, "Whether anything was done; not when only asked what would be"),
        must("added", TEXTS, "Targets and LUNs that were added, or are something else now"),
        must("removed", TEXTS, "Targets and LUNs that were removed, or were something else"),
        must("changed", TEXTS, "Targets whose users, initiators, alias or redirection changed; LUNs whose cache mode or limits did; `[discovery]` and `[web]`, where users or secrets did"),
        must("notes", TEXTS, "What a person should know and nobody asked for"),
    ]
    DRAIN "Drain" "Keep initiators out." [
        may("off", Flag, "Take initiators in again"),
        WITHIN,
    ]
    DRAINED "Drained" "Whether initiators are kept out, and how their sessions ended." [
        must("draining", Flag, "Whether initiators are kept out now"),
        must("sessions", Object(&SESSIONS_ENDED), "How sessions ended"),
    ]
    LOGOUT "Logout" "Exactly one of `session` and `target`." [
        SESSION_HANDLE,
        SESSIONS_OF,
        WITHIN,
    ]
    SESSIONS_ENDED "SessionsEnded" "How sessions ended." [
        must("obeyed", U64, "Logged out by their initiators"),
        must("dropped", U64, "Dropped, because their initiators did not log out"),
        must("remaining", U64, "Not ended yet: operations on a medium hold them"),
    ]
    ADD_TARGET "AddTarget" "One more target." [
        must("name", Text, "iSCSI name"),
        may("alias", Text, "A text for people"),
        may("luns", List(&Object(&NEW_LUN)), "Its LUNs"),
        may("chap_user", Text, "Initiators log in with this user, by CHAP"),
        may("chap_secret_file", Text, "File with the secret of that user, absolute"),
        may("initiators", TEXTS, "Initiators that may log in; empty: every one"),
        may("portal_groups", List(&U16), "Portal groups that lead to it; empty: all of them"),
        may("redirect", Object(&REDIRECT), "Where it is instead"),
    ]
    REDIRECT_TARGET "RedirectTarget" "Sends initiators of a target elsewhere." [
        must("name", Text, "iSCSI name"),
        may("redirect", Object(&REDIRECT), "Where to; absent: nowhere any more"),
    ]
    REMOVE_TARGET "RemoveTarget" "A target that is to go." [must("name", Text, "iSCSI name"), WITHIN]
    TARGET_REDIRECTED "TargetRedirected" "Where initiators of a target are sent now." [
        must("name", Text, "iSCSI name"),
        may("redirect", Object(&REDIRECT), "Where to; null: nowhere"),
    ]
    TARGET_CHANGED "TargetChanged" "A target that was added or removed." [
        must("name", Text, "iSCSI name"),
        must("sessions", Object(&SESSIONS_ENDED), "How its sessions ended"),
    ]
    LUN_NAME "LunName" "Names a LUN." [LUN]
    FORCE_LUN "ForceLun" "Names a LUN." [LUN, FORCE]
    REOPEN_LUN "ReopenLun" "A LUN to reopen." [
        LUN,
        may("force", Flag, "Also if it has not failed, or its image was replaced or overwritten"),
    ]
    GROW_LUN "GrowLun" "A LUN and its new size." [LUN, must("size", U64, "Its new size")]
    LIMIT_LUN "LimitLun" "New limits for a LUN." [
        LUN,
        may("iops", U64, "Requests per second; 0: no limit; absent: unchanged"),
        may("bandwidth", U64, "Bytes per second; 0: no limit; absent: unchanged"),
    ]
    LUN_LIMITS "LunLimits" "The limits of a LUN." [LUN, IOPS, BANDWIDTH]
    SNAPSHOT_LUN "SnapshotLun" "A LUN to be kept as it is." [
        LUN,
        may("name", Text, "Name of the snapshot; absent: the first free number"),
    ]
    INSERT_MEDIUM "InsertMedium" "A medium for a LUN." [
        LUN,
        may("path", Text, "The image, absolute; absent: the one that was ejected"),
        may("format", Text, "As of a new LUN"),
        may("block_size", U32, "Logical block size, 512 or 4096"),
        may("read_only", Flag, "Refuse writes"),
    ]
    LUN_CHANGED "LunChanged" "What became of a LUN." [
        LUN,
        must("path", Text, "The image that is served now"),
        must("size", U64, "Its size"),
    ]
    LUN_REMOVED "LunRemoved" "A LUN that is served no more." [
        LUN,
        must("closed", Flag, "Whether its image was closed; not when another target exports the same unit"),
    ]
    SNAPSHOT "Snapshot" "A snapshot that was made." [
        LUN,
        must("path", Text, "The image that is served: now a differencing disk"),
        must("parent", Text, "Its parent, which has the state of the snapshot and must not change"),
        must("children", TEXTS, "Other children of that state beside it, which do not open until they are rebased to `parent`"),
    ]
    STATUS "Status" "What is served." [
        must("version", Text, "Of the program"),
        must("pid", U32, "Process id"),
        must("draining", Flag, "Whether initiators are kept out"),
        must("portals", TEXTS, "The addresses that are listened on"),
        must("targets", List(&Object(&TARGET)), "In the order of their names"),
        may("memory", Object(&MEMORY), "The memory budget"),
    ]
    MEMORY "Memory" "Memory for data in flight." [
        must("budget", U64, "The budget"),
        must("used", U64, "The part in use"),
    ]
    TARGET "Target" "A target." [
        must("name", Text, "iSCSI name"),
        may("alias", Text, "A text for people"),
        may("portal_groups", List(&U16), "Portal groups that lead to it; null: all of them"),
        may("redirect", Object(&REDIRECT), "Where initiators are sent"),
        must("sessions", U64, "Sessions of it"),
        must("luns", List(&Object(&SERVED_LUN)), "In the order of their numbers"),
    ]
    SERVED_LUN "Lun" "A LUN." [
        must("number", U16, "Its number"),
        must("path", Text, "The image"),
        must("format", Text, "Its format"),
        must("size", U64, "Size"),
        must("block_size", U32, "Logical block size"),
        must("chain", U64, "Files of the image: one, and its parents"),
        must("thin", Flag, "Whether blocks can be deallocated"),
        must("read_only", Flag, "Whether writes are refused"),
        must("removable", Flag, "Whether the medium can be ejected and put in"),
        must("medium", Flag, "Whether a medium is in"),
        must("reserved", Flag, "Whether an initiator holds a reservation"),
        may("holder", Text, "Who holds the persistent reservation: an initiator port, or `all registrants`"),
        CLAIM_OF,
        must("registrations", U64, "Registrations for persistent reservations"),
        may("erasing", Fraction, "Part of the medium that FORMAT UNIT or SANITIZE has erased; null: none is under way"),
        must("tasks", U64, "Commands that have not ended"),
        must("serial", Text, "Serial number"),
        must("naa", Text, "NAA designator, in hexadecimal digits"),
        must("counted", Object(&COUNTED), "What was counted since it is served"),
        may("health", Object(&LUN_HEALTH), "Its health"),
        may("io", Object(&LUN_IO), "How it performs I/O"),
    ]
    LUN_IO "LunIo" "How a LUN performs I/O." [
        must("engine", Text, "`io_uring` or `threads`"),
        must("cache", Text, "`writeback` or `none`"),
        IOPS,
        BANDWIDTH,
    ]
    LUN_HEALTH "LunHealth" "The health of a LUN." [
        must("state", Text, "`ok`, `low_space`, `stalled` or `failed`"),
        may("reason", Text, "Why; with `ok`, a warning or null"),
        may("since", Text, "When the LUN entered this state, in UTC; null with `ok`"),
        must("reads_refused", Flag, "Whether reads are refused because the image or a parent was overwritten"),
        must("writes_refused", Flag, "Whether writes are refused because the image or a parent was deleted, replaced or overwritten"),
    ]
    COUNTED "Counted" "Operations on a medium." [
        must("reads", U64, "Reads"),
        must("read_bytes", U64, "Bytes read"),
        must("read_seconds", Fraction, "Time that reads took in all"),
        must("writes", U64, "Writes"),
        must("write_bytes", U64, "Bytes written"),
        must("write_seconds", Fraction, "Time that writes took in all"),
        must("unmaps", U64, "Deallocations"),
        must("flushes", U64, "Flushes"),
        must("errors", U64, "Operations that failed"),
    ]
    SESSIONS "Sessions" "Who is logged in." [
        must("sessions", List(&Object(&SESSION)), "In the order of the handles"),
    ]
    SESSION "Session" "A session." [
        must("session", U16, "Its handle (TSIH)"),
        must("initiator", Text, "Name of the initiator"),
        must("isid", Text, "ISID of the initiator port, in hexadecimal digits"),
        may("target", Text, "The target; null for discovery"),
        may("portal_group", U16, "The portal group; null for discovery"),
        must("peer", Text, "Address that it came from"),
        must("since", Text, "When it began, in UTC"),
        must("connections", U64, "Connections that are logged in"),
        must("tasks", U64, "Commands that have not been answered"),
        must("luns", List(&U16), "LUNs that it sees"),
        must("commands", U64, "Commands that were answered"),
        must("failed", U64, "Those of them with another status than GOOD"),
        must("conflicts", U64, "Those of them with RESERVATION CONFLICT"),
        must("bytes_read", U64, "Data that the initiator was given"),
        must("bytes_written", U64, "Data that came from the initiator"),
    ]
    TRACE_ASKED "TraceAsked" "Which session, and from where on." [
        must("session", U16, "The session's handle (TSIH)"),
        may("after", U64, "Only PDUs with a higher number"),
        may("wait", Number(EVENTS_WAIT_MAX), "Seconds to wait until there is one"),
        may("data", Flag, "With their bytes"),
    ]
    TRACE "Trace" "What passed on the connections of a session, the oldest first." [
        must("pdus", List(&Object(&TRACED_PDU)), "PDUs"),
        must("last", U64, "Number to ask after for the next"),
        must("ended", Flag, "Whether the session has ended"),
    ]
    TRACED_PDU "TracedPdu" "A PDU that passed." [
        must("number", U64, "Numbers have no gaps: what is missing was forgotten"),
        must("time", Text, "When, in UTC"),
        must("microseconds", U64, "The same, since 1970"),
        must("from_initiator", Flag, "Whether the initiator sent it"),
        must("connection", U16, "Its connection (CID)"),
        must("initiator", Text, "The initiator's address"),
        must("target", Text, "The target's address"),
        must("text", Text, "What it says"),
        may("reservation", Text, "How the sender of a command stands to the reservations of the LUN; null: nobody is registered"),
        must("length", U64, "Its length without digests"),
        may("bytes", Text, "Its bytes without digests, in hexadecimal digits, when they were asked for"),
    ]
    RESERVATIONS_ASKED "ReservationsAsked" "Whose reservations." [
        may("lun", Text, "One LUN; absent: every one that has registrations"),
    ]
    RESERVATIONS "Reservations" "Persistent reservations." [
        must("luns", List(&Object(&RESERVED_LUN)), "LUNs"),
    ]
    RESERVED_LUN "ReservedLun" "Persistent reservations of a LUN." [
        LUN,
        must("path", Text, "The image"),
        must("generation", U32, "PRGENERATION"),
        may("type", Number(15), "Type of the reservation; null: none"),
        may("type_name", Text, "The same in words"),
        may("holder", Text, "Who holds it: an initiator port, or `all registrants`"),
        CLAIM_OF,
        must("lost", Flag, "The record is damaged: the medium is refused until REPLACE LOST RESERVATION"),
        must("registrations", List(&Object(&REGISTRATION)), "Who is registered"),
    ]
    REGISTRATION "Registration" "A registration." [
        must("initiator", Text, "Name of the initiator"),
        must("isid", Text, "ISID of the initiator port"),
        must("target_port", Text, "The target port"),
        must("key", Text, "Its key, in hexadecimal digits"),
        must("holds", Flag, "Whether it holds the reservation"),
        must("logged_in", Flag, "Whether it has a session now"),
    ]
    HISTORY_ASKED "HistoryAsked" "Whose history, and how much of it." [
        LUN,
        may("limit", Number(10_000), "The last so many entries; absent: 100"),
    ]
    HISTORY "History" "Changes of the reservations of a LUN, the oldest first." [
        LUN,
        must("entries", List(&Object(&HISTORY_ENTRY)), "From the audit trail, which outlives the server"),
    ]
    HISTORY_ENTRY "HistoryEntry" "A change of reservations." [
        must("time", Text, "When, in UTC"),
        must("action", Text, "The service action"),
        must("outcome", Text, "`done`, or why it was not"),
        must("initiator", Text, "Who"),
        must("isid", Text, "ISID of the initiator port"),
        must("key", Text, "RESERVATION KEY"),
        must("service_action_key", Text, "SERVICE ACTION RESERVATION KEY"),
        must("generation", U32, "PRGENERATION after it"),
        must("registrations", U64, "Registrations after it"),
        may("reservation_type", Number(15), "Type of the reservation after it"),
        may("holder", Text, "Who holds it after it"),
        must("removed", U64, "Registrations that it took away"),
        must("aborted_commands", U64, "Commands that it aborted"),
    ]
    EVENTS_ASKED "EventsAsked" "Which events." [
        may("after", U64, "Only those with a higher number"),
        may("wait", Number(EVENTS_WAIT_MAX), "Seconds to wait until there is one"),
        may("limit", Number(EVENTS_KEPT_MAX as u64), "The last so many; absent: all that are kept"),
    ]
    EVENTS "Events" "What happened lately, the oldest first." [
        must("events", List(&Object(&EVENT)), "Events"),
        must("last", U64, "Number to ask after for the next"),
    ]
    EVENT "Event" "Something that happened." [
        must("number", U64, "Numbers have no gaps: what is missing was forgotten"),
        must("time", Text, "When, in UTC"),
        must("kind", Text, "`session`, `reservation`, `configuration`, `fault` or `health`"),
        must("subject", Text, "The target or LUN, or empty"),
        must("initiator", Text, "The initiator port, or empty"),
        must("text", Text, "What happened"),
        must("ownership", Flag, "Whether `holder` is who holds the LUN's reservation after it"),
        may("holder", Text, "Who holds it; null: nobody"),
    ]
    CLAIM "Claim" "A claim, as the record at the end of the LUN says." [
        must("node", U16, "The node"),
        must("epoch", U32, "Its epoch: later claims have higher ones"),
        must("in_force", Flag, "Whether the claim's key is registered now"),
    ]
    FAULTS "Faults" "Faults that commands meet." [
        must("allowed", Flag, "Whether faults may be injected"),
        must("faults", List(&Object(&FAULT)), "In the order of their numbers"),
    ]
    FAULT "Fault" "A fault that commands meet." [
        must("fault", U64, "Its number"),
        must("effect", Text, "What it does, in words"),
        may("lun", Text, "The LUN; null: any"),
        INITIATOR,
        may("operation", Text, "The kind of command; null: any"),
        must("after", U32, "Commands that pass first"),
        may("times", U32, "Commands that meet it at most; null: all"),
        may("seconds", U64, "How long it lasts; null: until it is removed"),
        must("met", U32, "Commands that met it"),
        must("over", Flag, "Whether no command will meet it any more"),
    ]
    ADD_FAULT "AddFault" "What is to be done to which commands." [
        must("effect", Text, "`delay`, `error` or `drop`"),
        may("milliseconds", Number(FAULT_SECONDS_MAX * 1000), "With `delay`: how much later operations on the medium begin"),
        may("answer", Text, "With `error`: `KEY/ASC/ASCQ`, `busy`, `task-set-full` or `reservation-conflict`"),
        may("lun", Text, "`TARGET/NUMBER`, or `NUMBER` where one target is served; absent: any"),
        INITIATOR,
        may("operation", Text, "`read`, `write`, `flush`, `reservation`, `other`, or an operation code such as `0x2a`; absent: any"),
        may("after", U32, "Commands that pass first"),
        may("times", U32, "Commands that meet it at most; absent: all"),
        may("seconds", LASTS, "How long it lasts; absent: until it is removed"),
    ]
    REMOVE_FAULTS "RemoveFaults" "Which fault is to go." [may("fault", U64, "Its number; absent: all")]
    FAULTS_REMOVED "FaultsRemoved" "Faults that are gone." [must("removed", U64, "How many")]
    FORCE_ATTENTION "ForceAttention" "A unit attention condition." [
        LUN,
        must("code", Text, "`ASC/ASCQ` in hexadecimal digits"),
        INITIATOR,
    ]
    WHICH_SESSIONS "WhichSessions" "Exactly one of `session` and `target`." [SESSION_HANDLE, SESSIONS_OF]
    FREEZE_SESSIONS "FreezeSessions" "Exactly one of `session` and `target`." [
        SESSION_HANDLE,
        SESSIONS_OF,
        must("seconds", LASTS, "For how long"),
    ]
    POWER_CYCLE "PowerCycle" "A loss of power." [
        may("seconds", Number(3600), "Until it comes back; absent: at once"),
        may("only_aptpl", Flag, "Keep registrations only where APTPL asked for it"),
    ]
    SESSIONS_HIT "SessionsHit" "What was done to sessions at once." [must("sessions", U64, "To how many")]
    HEALTH_ASKED "HealthAsked" "How to report a problem." [
        may("strict", Flag, "Answer 503 if a LUN is stalled or failed"),
    ]
    HEALTH "Health" "Whether the server is up and its LUNs are healthy." [
        must("status", Text, "`draining` while logins are refused, else `degraded` if a LUN is stalled or failed, else `ok`"),
        must("storage", Text, "The worst state of any LUN: `ok`, `low_space`, `stalled` or `failed`"),
        must("version", Text, "Of the program"),
    ]
    ERROR "Error" "Why something was not done." [must("error", Text, "A sentence")]
}
