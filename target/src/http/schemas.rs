//! The schema of each request and response. Generated from their types by `schemas/generate.rs`; do not edit.

use super::schema::Shape::{Flag, Fraction, List, Number, Object, Text};
use super::schema::{Schema, may, must};

#[cfg(test)]
mod generate;

#[rustfmt::skip] pub(super) static ACCESS_ASKED: Schema = Schema { name: "AccessAsked", about: "Selects a target, or discovery.", fields: &[
    may("discovery", Flag, "Discovery sessions instead of a target"),
    may("target", Text, "The target; optional if there is only one"),
]};
#[rustfmt::skip] pub(super) static ACCESS_CHANGED: Schema = Schema { name: "AccessChanged", about: "The result of a change to access rules.", fields: &[
    must("kept", Number(u64::MAX), "Sessions that go on with their earlier access, because `end_sessions` was not set"),
    must("notes", List(&Text), "Warnings"),
    must("sessions", Object(&SESSIONS_ENDED), "How sessions ended"),
    may("target", Text, "The target; null for discovery"),
]};
#[rustfmt::skip] pub(super) static ACCESS_RULES: Schema = Schema { name: "AccessRules", about: "The access rules of a target or of discovery, without secrets.", fields: &[
    must("allow_from", List(&Text), "The networks from which all logins must come; empty: any"),
    must("chap", List(&Object(&ACCOUNT)), "CHAP users; empty: no authentication"),
    must("initiators", List(&Object(&INITIATOR)), "The entries. A name takes precedence over an address, and a longer prefix over a shorter one"),
    may("mutual_chap", Object(&ACCOUNT), "The target's own credential"),
    must("others", Text, "What a login gets that matches no entry: `allow`, `read-only` or `deny`"),
    may("target", Text, "The target; null for discovery"),
]};
#[rustfmt::skip] pub(super) static ACCOUNT: Schema = Schema { name: "Account", about: "A CHAP account. A request has one of `secret` and `secret_file`, and a response has neither.", fields: &[
    may("secret", Text, "The secret"),
    may("secret_file", Text, "Absolute path of a file on the server that contains the secret"),
    must("user", Text, "CHAP name"),
]};
#[rustfmt::skip] pub(super) static ADD_FAULT: Schema = Schema { name: "AddFault", about: "A fault to inject.", fields: &[
    may("after", Number(u32::MAX as u64), "Matching commands to skip first"),
    may("answer", Text, "With `error`: `KEY/ASC/ASCQ`, `busy`, `task-set-full` or `reservation-conflict`"),
    must("effect", Text, "`delay`, `error` or `drop`"),
    may("initiator", Text, "Name of the initiator; absent: any"),
    may("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served; absent: any"),
    may("milliseconds", Number(86400000), "With `delay`: the delay of I/O operations"),
    may("operation", Text, "`read`, `write`, `flush`, `reservation`, `other`, or an operation code such as `0x2a`; absent: any"),
    may("seconds", Number(86400), "How long it lasts; absent: until it is removed"),
    may("times", Number(u32::MAX as u64), "Maximum number of commands to affect; absent: no limit"),
]};
#[rustfmt::skip] pub(super) static ADD_LUN: Schema = Schema { name: "AddLun", about: "A LUN to add: exactly one of `path` and `same_as`.", fields: &[
    may("bandwidth", Number(u64::MAX), "Limit in bytes per second; absent or 0: none"),
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("break_children", Flag, "Serve the image writable although others are based on it, which makes them unusable"),
    may("cache", Text, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    may("driver", Text, "`qemu` serves the image through qemu-nbd; absent: only if the image needs that"),
    may("fixed", Flag, "Preallocate all blocks"),
    may("force", Flag, "Use a number under which a logged-in initiator has seen another disk"),
    may("format", Text, "`vhdx`, `vhd`, `raw`, `qcow2`, `vmdk` or `vdi`; absent: the format it was last served with, else detected from name and content"),
    may("from", Text, "Absolute path of the golden image from which a missing image is cloned"),
    may("from_format", Text, "Format of the golden image; absent: detected from name and content"),
    may("iops", Number(u64::MAX), "Limit in requests per second; absent or 0: none"),
    may("naa", Text, "NAA designator to report instead of the stored one: 32 or 16 hexadecimal digits"),
    may("number", Number(65535), "LUN number, 0 to 16383; absent: the lowest free number"),
    may("optional", Flag, "The server starts even if the image cannot be opened, and shows the LUN as failed"),
    may("path", Text, "Absolute path of the image"),
    may("physical_block", Number(u32::MAX as u64), "Physical block size, 512 or 4096; absent: that of the image, or 4096 if it records none"),
    may("product", Text, "Product identification, at most 16 characters"),
    may("read_only", Flag, "Reject writes"),
    may("removable", Flag, "The medium is removable"),
    may("revision", Text, "Product revision level, at most 4 characters"),
    may("same_as", Text, "`TARGET/NUMBER`: the LUN of another target"),
    may("second_naa", Text, "A further NAA designator; requires `naa`"),
    may("serial", Text, "Serial number to use instead of the stored one"),
    may("serial_width", Number(u32::MAX as u64), "Right-align the serial number in this many bytes"),
    may("size", Number(u64::MAX), "Create the image with this size when it is missing"),
    may("t10_id", Text, "The whole T10 vendor ID designator; absent: vendor, product and serial number"),
    may("target", Text, "The target; optional if there is only one"),
    may("vendor", Text, "Vendor identification, at most 8 characters"),
    may("write_through", Flag, "Report no write cache, and make each write durable before it is acknowledged"),
]};
#[rustfmt::skip] pub(super) static ADD_TARGET: Schema = Schema { name: "AddTarget", about: "A target to add.", fields: &[
    may("alias", Text, "Human-readable alias"),
    may("allow_from", List(&Text), "Addresses or networks (CIDR) from which initiators may log in; empty: any"),
    may("chap_secret_file", Text, "Absolute path of the file containing the CHAP secret"),
    may("chap_user", Text, "CHAP user name that initiators log in with"),
    may("initiators", List(&Text), "Initiators that may log in; empty: any"),
    may("login", Object(&LOGIN_KEYS), "The login keys to offer"),
    may("luns", List(&Object(&NEW_LUN)), "Its LUNs"),
    must("name", Text, "iSCSI name"),
    may("others", Text, "What initiators get that are not named: `allow`, `read-only` or `deny`; absent: `deny` if any is named"),
    may("portal_groups", List(&Number(65535)), "Portal groups that expose the target; empty: all"),
    may("redirect", Object(&REDIRECT), "Redirect logins to this portal"),
]};
#[rustfmt::skip] pub(super) static APPLY_GROUP: Schema = Schema { name: "ApplyGroup", about: "A new configuration for the group.", fields: &[
    may("check", Flag, "Only show what would change"),
    must("file", Text, "Absolute path of a configuration file on the server. Its targets, `[discovery]` and `single_path` are used"),
    may("force", Flag, "Reuse LUN numbers although logged-in initiators have seen other disks under them"),
]};
#[rustfmt::skip] pub(super) static BACKUP_RELEASED: Schema = Schema { name: "BackupReleased", about: "The result of deleting the snapshots that a backup directory no longer needs.", fields: &[
    must("notes", List(&Text), "Why some of them stay"),
]};
#[rustfmt::skip] pub(super) static BACKUP_REQUEST: Schema = Schema { name: "BackupRequest", about: "The LUNs of a backup, and the snapshots that its directory still needs.", fields: &[
    may("exclude", List(&Text), "Targets and LUNs to leave out"),
    may("keep", List(&Text), "Snapshots of the series that stay, each as `NAA/NAME`. Its others are deleted"),
    may("only", List(&Text), "Targets and LUNs to include; empty: all"),
    must("series", Text, "Eight hexadecimal digits that identify the backup directory"),
]};
#[rustfmt::skip] pub(super) static CHANGE_ACCESS: Schema = Schema { name: "ChangeAccess", about: "A change to access rules, which is applied as a whole or not at all. Removals come before additions.", fields: &[
    may("allow_from", List(&Text), "The networks from which all logins must come; empty: any; absent: unchanged"),
    may("discovery", Flag, "Change discovery instead of a target. It has only `allow_from` and CHAP"),
    may("end_sessions", Flag, "End the sessions that the new rules would refuse, or give other LUNs or write protection"),
    may("force", Flag, "Remove the last CHAP user, or show another disk under a number that a logged-in initiator has seen"),
    may("mutual_chap", Object(&ACCOUNT), "The target's own credential, for mutual CHAP"),
    may("others", Text, "What a login gets that matches no entry: `allow`, `read-only` or `deny`; absent: unchanged"),
    may("remove_chap", List(&Text), "CHAP users to remove"),
    may("remove_initiators", List(&Object(&INITIATOR_SELECTOR)), "Entries to remove"),
    may("remove_mutual_chap", Flag, "Remove the target's own credential"),
    may("set_chap", List(&Object(&ACCOUNT)), "CHAP users to add, or to give a new secret"),
    may("set_initiators", List(&Object(&INITIATOR)), "Entries to add. Each replaces the one with the same `name` and `from`"),
    may("target", Text, "The target; optional if there is only one"),
    may("within", Number(65535), "Seconds to wait for their initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static CLAIM: Schema = Schema { name: "Claim", about: "A claim, according to the LUN's claim record.", fields: &[
    must("epoch", Number(u32::MAX as u64), "Its epoch: later claims have higher ones"),
    must("in_force", Flag, "Whether the claim's key is registered now"),
    must("node", Number(65535), "The node"),
]};
#[rustfmt::skip] pub(super) static CLOSE_CONNECTION: Schema = Schema { name: "CloseConnection", about: "Closes connections at once. The initiator may log in again.", fields: &[
    may("connection", Number(65535), "The CID; absent: the whole session"),
    must("session", Number(65535), "The session's handle (TSIH)"),
]};
#[rustfmt::skip] pub(super) static CONNECTION: Schema = Schema { name: "Connection", about: "A connection.", fields: &[
    must("connection", Number(65535), "Its CID"),
    must("initiator", Text, "Name of the initiator"),
    may("initiator_alias", Text, "InitiatorAlias, if it was sent"),
    must("isid", Text, "ISID of the initiator port, in hexadecimal digits"),
    must("peer", Text, "Address of the initiator"),
    must("session", Number(65535), "Its session's handle (TSIH)"),
    may("target", Text, "The target; null for discovery"),
]};
#[rustfmt::skip] pub(super) static CONNECTIONS: Schema = Schema { name: "Connections", about: "The connections that are logged in.", fields: &[
    must("connections", List(&Object(&CONNECTION)), "In the order of their sessions"),
]};
#[rustfmt::skip] pub(super) static CONNECTIONS_CLOSED: Schema = Schema { name: "ConnectionsClosed", about: "Connections that were closed.", fields: &[
    must("connections", Number(u64::MAX), "Their number"),
]};
#[rustfmt::skip] pub(super) static COUNTED: Schema = Schema { name: "Counted", about: "I/O counters.", fields: &[
    must("errors", Number(u64::MAX), "Operations that failed"),
    must("flushes", Number(u64::MAX), "Flushes"),
    must("read_bytes", Number(u64::MAX), "Bytes read"),
    must("read_seconds", Fraction, "Total duration of reads"),
    must("reads", Number(u64::MAX), "Reads"),
    must("unmaps", Number(u64::MAX), "Deallocations"),
    must("write_bytes", Number(u64::MAX), "Bytes written"),
    must("write_seconds", Fraction, "Total duration of writes"),
    must("writes", Number(u64::MAX), "Writes"),
]};
#[rustfmt::skip] pub(super) static CREATE_SNAPSHOT: Schema = Schema { name: "CreateSnapshot", about: "A snapshot to take of all writable LUNs of a target.", fields: &[
    may("name", Text, "Default: the first free number"),
    may("target", Text, "The target; optional if only one is served"),
]};
#[rustfmt::skip] pub(super) static DELETE_SNAPSHOT: Schema = Schema { name: "DeleteSnapshot", about: "A snapshot to delete.", fields: &[
    must("name", Text, "Its name"),
    may("target", Text, "The target; optional if only one is served"),
]};
#[rustfmt::skip] pub(super) static DETACH_LUN: Schema = Schema { name: "DetachLun", about: "A clone to make independent.", fields: &[
    may("cancel", Flag, "Stop a detach that is running"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static DRAIN: Schema = Schema { name: "Drain", about: "Refuses logins and ends sessions.", fields: &[
    may("off", Flag, "Accept logins again"),
    may("within", Number(65535), "Seconds to wait for initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static DRAIN_GATEWAY: Schema = Schema { name: "DrainGateway", about: "Which gateway to move all LUNs off.", fields: &[
    must("gateway", Text, "Its name"),
    may("off", Flag, "Allow LUNs on it again"),
]};
#[rustfmt::skip] pub(super) static DRAINED: Schema = Schema { name: "Drained", about: "The result of a drain.", fields: &[
    must("draining", Flag, "Whether logins are refused"),
    must("sessions", Object(&SESSIONS_ENDED), "How sessions ended"),
]};
#[rustfmt::skip] pub(super) static ERROR: Schema = Schema { name: "Error", about: "An error response.", fields: &[
    must("error", Text, "Error message"),
]};
#[rustfmt::skip] pub(super) static EVENT: Schema = Schema { name: "Event", about: "An event.", fields: &[
    may("holder", Text, "The reservation holder; null: none"),
    must("initiator", Text, "The initiator port, or empty"),
    must("kind", Text, "`session`, `reservation`, `configuration`, `fault` or `health`"),
    must("number", Number(u64::MAX), "Consecutive number; a gap means that entries were discarded"),
    must("ownership", Flag, "Whether `holder` is who holds the LUN's reservation after it"),
    must("subject", Text, "The target or LUN, or empty"),
    must("text", Text, "What happened"),
    must("time", Text, "When, in UTC"),
]};
#[rustfmt::skip] pub(super) static EVENTS: Schema = Schema { name: "Events", about: "Recent events, oldest first.", fields: &[
    must("events", List(&Object(&EVENT)), "Events"),
    must("last", Number(u64::MAX), "Value of `after` for the next request"),
]};
#[rustfmt::skip] pub(super) static EVENTS_ASKED: Schema = Schema { name: "EventsAsked", about: "Selects events.", fields: &[
    may("after", Number(u64::MAX), "Only those with a higher number"),
    may("limit", Number(2048), "Number of most recent events; absent: all retained"),
    may("wait", Number(60), "Seconds to wait until there is one"),
]};
#[rustfmt::skip] pub(super) static FAILED_LUN: Schema = Schema { name: "FailedLun", about: "An optional LUN that could not be opened. Initiators do not see it.", fields: &[
    must("number", Number(65535), "Its number"),
    must("path", Text, "The image"),
    must("reason", Text, "Why"),
]};
#[rustfmt::skip] pub(super) static FAULT: Schema = Schema { name: "Fault", about: "An injected fault.", fields: &[
    must("after", Number(u32::MAX as u64), "Matching commands to skip first"),
    must("effect", Text, "What it does, in words"),
    must("fault", Number(u64::MAX), "Its number"),
    may("initiator", Text, "Name of the initiator; absent: any"),
    may("lun", Text, "The LUN; null: any"),
    must("met", Number(u32::MAX as u64), "Commands affected so far"),
    may("operation", Text, "The kind of command; null: any"),
    must("over", Flag, "Whether the fault has expired"),
    may("seconds", Number(u64::MAX), "How long it lasts; null: until it is removed"),
    may("times", Number(u32::MAX as u64), "Maximum number of commands to affect; null: no limit"),
]};
#[rustfmt::skip] pub(super) static FAULTS: Schema = Schema { name: "Faults", about: "Injected faults.", fields: &[
    must("allowed", Flag, "Whether faults may be injected"),
    must("faults", List(&Object(&FAULT)), "In the order of their numbers"),
]};
#[rustfmt::skip] pub(super) static FAULTS_REMOVED: Schema = Schema { name: "FaultsRemoved", about: "Removed faults.", fields: &[
    must("removed", Number(u64::MAX), "How many"),
]};
#[rustfmt::skip] pub(super) static FORCE_ATTENTION: Schema = Schema { name: "ForceAttention", about: "A unit attention condition.", fields: &[
    must("code", Text, "`ASC/ASCQ` in hexadecimal digits"),
    may("initiator", Text, "Name of the initiator; absent: any"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static FORCE_LUN: Schema = Schema { name: "ForceLun", about: "Names a LUN.", fields: &[
    may("force", Flag, "Reset or eject despite a reservation or prevented medium removal; reopen even if the LUN has not failed, or its image was replaced or overwritten"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static FREEZE_SESSIONS: Schema = Schema { name: "FreezeSessions", about: "Exactly one of `session` and `target`.", fields: &[
    must("seconds", Number(86400), "Duration in seconds"),
    may("session", Number(65535), "The session's handle (TSIH)"),
    may("target", Text, "Every session of this target"),
]};
#[rustfmt::skip] pub(super) static FROZEN: Schema = Schema { name: "Frozen", about: "The LUNs of a server at one instant.", fields: &[
    must("config", Object(&SAVED_CONFIG), "The server's configuration"),
    must("created", Number(u64::MAX), "The instant, in seconds since 1970"),
    must("luns", List(&Object(&FROZEN_LUN)), "One entry for each disk, even if several targets export it"),
    must("notes", List(&Text), "Remarks for the user"),
]};
#[rustfmt::skip] pub(super) static FROZEN_LUN: Schema = Schema { name: "FrozenLun", about: "A LUN's content in a file that does not change.", fields: &[
    must("disk", Object(&SAVED_DISK), "What a backup records of it"),
    must("format", Text, "Its format"),
    must("inode", Number(u64::MAX), "Its inode number"),
    may("layer", Object(&LAYER), "Set if the file is a snapshot"),
    must("parents", List(&Text), "Its parents"),
    must("path", Text, "The file"),
    must("temporary", Flag, "Whether the file is a reflink copy, which the client removes"),
]};
#[rustfmt::skip] pub(super) static GATEWAY: Schema = Schema { name: "Gateway", about: "A gateway.", fields: &[
    must("drained", Flag, "Whether LUNs are kept off it"),
    must("luns", List(&Text), "The LUNs that it owns"),
    must("name", Text, "The name given with `--gateway`"),
    must("portal_group", Number(65535), "Its portal group tag and ALUA target port group"),
    must("portals", List(&Text), "Its addresses"),
    must("up", Flag, "Whether it is a member of the group of every LUN that knows it"),
]};
#[rustfmt::skip] pub(super) static GATEWAYS: Schema = Schema { name: "Gateways", about: "The gateways that share a LUN with this server, including itself.", fields: &[
    must("gateways", List(&Object(&GATEWAY)), "In the order of their names"),
]};
#[rustfmt::skip] pub(super) static GOLDEN_IMAGE: Schema = Schema { name: "GoldenImage", about: "An image that served LUNs are clones of.", fields: &[
    must("clones", List(&Text), "Each as `TARGET/NUMBER`"),
    must("path", Text, "The file"),
]};
#[rustfmt::skip] pub(super) static GROUP_CONFIGURATION: Schema = Schema { name: "GroupConfiguration", about: "The configuration that a group of gateways shares.", fields: &[
    must("gateways", List(&Object(&GROUP_MEMBER)), "The gateways that have followed it, in the order of their names"),
    must("text", Text, "In the syntax of the configuration file, without secrets"),
    must("version", Number(u64::MAX), "Grows with each change; 0 if none is stored yet"),
]};
#[rustfmt::skip] pub(super) static GROUP_MEMBER: Schema = Schema { name: "GroupMember", about: "The last report of a gateway.", fields: &[
    may("error", Text, "Why a later version is not"),
    must("name", Text, "Its name"),
    must("version", Number(u64::MAX), "The version that is fully in force there"),
]};
#[rustfmt::skip] pub(super) static GROW_LUN: Schema = Schema { name: "GrowLun", about: "A LUN and its new size.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("size", Number(u64::MAX), "Its new size"),
]};
#[rustfmt::skip] pub(super) static HEALTH: Schema = Schema { name: "Health", about: "Whether the server is up and its LUNs are healthy.", fields: &[
    may("commit", Text, "The commit that the program was built from, if it is known"),
    may("group", Text, "Whether this gateway has applied its group's configuration: `ok` or `failed`; absent without a group"),
    must("status", Text, "`draining` while logins are refused, else `degraded` if a LUN is stalled or failed or `group` is `failed`, else `ok`"),
    must("storage", Text, "The worst state of any LUN: `ok`, `low_space`, `stalled` or `failed`"),
    must("version", Text, "Program version"),
]};
#[rustfmt::skip] pub(super) static HEALTH_ASKED: Schema = Schema { name: "HealthAsked", about: "How to report a problem.", fields: &[
    may("strict", Flag, "Answer 503 if a LUN is stalled or failed, or the group's configuration has failed"),
]};
#[rustfmt::skip] pub(super) static HISTORY: Schema = Schema { name: "History", about: "Changes of the reservations of a LUN, the oldest first.", fields: &[
    must("entries", List(&Object(&HISTORY_ENTRY)), "Entries of the persistent audit trail"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static HISTORY_ASKED: Schema = Schema { name: "HistoryAsked", about: "Selects reservation history entries.", fields: &[
    may("limit", Number(10000), "Number of most recent entries; absent: 100"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static HISTORY_ENTRY: Schema = Schema { name: "HistoryEntry", about: "A change of reservations.", fields: &[
    must("aborted_commands", Number(u64::MAX), "Commands that it aborted"),
    must("action", Text, "The service action"),
    must("generation", Number(u32::MAX as u64), "PRGENERATION after it"),
    may("holder", Text, "Who holds it after it"),
    must("initiator", Text, "Name of the initiator"),
    must("isid", Text, "ISID of the initiator port"),
    must("key", Text, "RESERVATION KEY"),
    must("outcome", Text, "`done`, or why it was not"),
    must("registrations", Number(u64::MAX), "Registrations after it"),
    must("removed", Number(u64::MAX), "Registrations that it removed"),
    may("reservation_type", Number(15), "Type of the reservation after it"),
    must("service_action_key", Text, "SERVICE ACTION RESERVATION KEY"),
    must("time", Text, "When, in UTC"),
]};
#[rustfmt::skip] pub(super) static INITIATOR: Schema = Schema { name: "Initiator", about: "An entry of the access list. It has `name`, `from` or both, and applies to the logins that match all of them.", fields: &[
    may("chap", List(&Object(&ACCOUNT)), "CHAP users that replace the target's `chap` and `mutual_chap`"),
    may("from", List(&Text), "Addresses or networks (CIDR); empty: any"),
    may("luns", List(&Object(&MAPPED_LUN)), "The LUNs that it sees; absent: all"),
    may("mutual_chap", Object(&ACCOUNT), "The target's own credential towards these users"),
    may("name", Text, "Name of the initiator; absent: any"),
    may("read_only", Flag, "All LUNs are write-protected for it"),
    may("read_only_luns", List(&Number(65535)), "The LUNs that are write-protected for it, by the numbers that it sees"),
]};
#[rustfmt::skip] pub(super) static INITIATOR_SELECTOR: Schema = Schema { name: "InitiatorSelector", about: "Names an entry of the access list.", fields: &[
    may("from", List(&Text), "All of its `from`"),
    may("name", Text, "Its `name`, if it has one"),
]};
#[rustfmt::skip] pub(super) static INSERT_MEDIUM: Schema = Schema { name: "InsertMedium", about: "A medium for a LUN.", fields: &[
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("format", Text, "Image format, as for a new LUN"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    may("path", Text, "Absolute path of the image; absent: the ejected one"),
    may("read_only", Flag, "Reject writes"),
]};
#[rustfmt::skip] pub(super) static LAYER: Schema = Schema { name: "Layer", about: "A snapshot in the chain of a served image.", fields: &[
    must("identity", Text, "The identity in its file"),
    must("snapshot", Text, "The snapshot's name, which is random"),
]};
#[rustfmt::skip] pub(super) static LIMIT_LUN: Schema = Schema { name: "LimitLun", about: "The I/O limits of a LUN.", fields: &[
    may("bandwidth", Number(u64::MAX), "Bytes per second. In a request 0 removes the limit and absent keeps it; in a response null is no limit"),
    may("iops", Number(u64::MAX), "Requests per second. In a request 0 removes the limit and absent keeps it; in a response null is no limit"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LISTED_LUN: Schema = Schema { name: "ListedLun", about: "A LUN and its files.", fields: &[
    may("disk_usage", Number(u64::MAX), "Bytes that the image takes on the host; null for a block device, an RBD image, or storage that does not respond"),
    may("golden", Text, "The image that it is a clone of"),
    must("number", Number(65535), "Its number"),
    must("path", Text, "The image"),
    may("physical_block", Number(u32::MAX as u64), "Its option `physical_block`, if that is set"),
    may("progress", Fraction, "How far a running detach is, from 0 to 1"),
    must("read_only", Flag, "Whether it rejects writes"),
    may("size", Number(u64::MAX), "Its size; null if it could not be opened"),
    may("snapshot_usage", Number(u64::MAX), "Bytes that its snapshots take; null as for `disk_usage`"),
    may("stale_name", Text, "Of a read-only LUN: a name that no longer leads to the image, backing file or extent that it has open"),
    must("state", Text, "`ok`, `low_space`, `stalled` or `failed`"),
    must("target", Text, "The target"),
]};
#[rustfmt::skip] pub(super) static LISTED_TARGET: Schema = Schema { name: "ListedTarget", about: "A target, with the totals of its LUNs.", fields: &[
    may("alias", Text, "Human-readable alias"),
    must("disk_usage", Number(u64::MAX), "Bytes that their images and snapshots take on the host, as far as that is known"),
    must("luns", Number(u64::MAX), "Number of LUNs"),
    must("name", Text, "iSCSI name"),
    must("sessions", Number(u64::MAX), "Number of sessions"),
    must("size", Number(u64::MAX), "Their size"),
]};
#[rustfmt::skip] pub(super) static LOGIN_ASKED: Schema = Schema { name: "LoginAsked", about: "Selects a target.", fields: &[
    may("target", Text, "The target; optional if there is only one"),
]};
#[rustfmt::skip] pub(super) static LOGIN_KEYS: Schema = Schema { name: "LoginKeys", about: "The login keys that a target offers. An absent key has the value of the preset.", fields: &[
    may("data_digest", Text, "DataDigest: `refuse`, `accept` or `require`"),
    may("default_time2retain", Number(65535), "DefaultTime2Retain, in seconds"),
    may("default_time2wait", Number(65535), "DefaultTime2Wait, in seconds"),
    may("error_recovery_level", Number(255), "ErrorRecoveryLevel"),
    may("first_burst_length", Number(u32::MAX as u64), "FirstBurstLength, in bytes; MaxBurstLength limits it"),
    may("header_digest", Text, "HeaderDigest: `refuse`, `accept` or `require`"),
    may("immediate_data", Flag, "ImmediateData"),
    may("initial_r2t", Flag, "InitialR2T"),
    may("max_burst_length", Number(u32::MAX as u64), "MaxBurstLength, in bytes"),
    may("max_connections", Number(65535), "MaxConnections"),
    may("max_outstanding_r2t", Number(65535), "MaxOutstandingR2T"),
    may("max_recv_data_segment_length", Number(u32::MAX as u64), "MaxRecvDataSegmentLength, in bytes"),
    may("preset", Text, "`lunkeep` (the default), `lio` or `tgt`"),
]};
#[rustfmt::skip] pub(super) static LOGOUT: Schema = Schema { name: "Logout", about: "Exactly one of `session` and `target`.", fields: &[
    may("session", Number(65535), "The session's handle (TSIH)"),
    may("target", Text, "Every session of this target"),
    may("within", Number(65535), "Seconds to wait for initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static LUN: Schema = Schema { name: "Lun", about: "A LUN.", fields: &[
    must("block_size", Number(u32::MAX as u64), "Logical block size"),
    must("chain", Number(u64::MAX), "Files in the image chain, including parents"),
    may("claim", Object(&CLAIM), "The claim on the LUN, if it has a claim record"),
    must("counted", Object(&COUNTED), "I/O counters since the LUN was added"),
    may("erasing", Fraction, "Part of the medium that FORMAT UNIT or SANITIZE has erased; null: none is under way"),
    must("format", Text, "Its format"),
    may("gateway", Object(&LUN_GATEWAY), "Its owner; null unless it is in a gateway group"),
    may("health", Object(&LUN_HEALTH), "Its health"),
    may("holder", Text, "Who holds the persistent reservation: an initiator port, or `all registrants`"),
    may("io", Object(&LUN_IO), "How it performs I/O"),
    must("medium", Flag, "Whether a medium is loaded"),
    must("naa", Text, "NAA designator, in hexadecimal digits"),
    must("number", Number(65535), "Its number"),
    must("path", Text, "The image"),
    must("read_only", Flag, "Whether writes are refused"),
    must("registrations", Number(u64::MAX), "Registrations for persistent reservations"),
    must("removable", Flag, "Whether the medium is removable"),
    must("reserved", Flag, "Whether an initiator holds a reservation"),
    must("serial", Text, "Serial number"),
    must("size", Number(u64::MAX), "Size"),
    must("tasks", Number(u64::MAX), "Commands in flight"),
    must("thin", Flag, "Whether blocks can be deallocated"),
]};
#[rustfmt::skip] pub(super) static LUN_CHANGED: Schema = Schema { name: "LunChanged", about: "A LUN after a change.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("path", Text, "The image that is served now"),
    must("size", Number(u64::MAX), "Its size"),
]};
#[rustfmt::skip] pub(super) static LUN_GATEWAY: Schema = Schema { name: "LunGateway", about: "The place of a LUN in its gateway group.", fields: &[
    must("access", Text, "The state of the path through this server: `active`, `standby` or `unavailable`"),
    may("owner", Text, "The gateway that serves it; null during a move, or without contact to Ceph"),
    may("reservations_pending", Flag, "Whether a reservation change is not yet known to be enforced by all gateways"),
    must("takeovers", Number(u64::MAX), "How often this server has fenced another gateway to serve the LUN"),
]};
#[rustfmt::skip] pub(super) static LUN_HEALTH: Schema = Schema { name: "LunHealth", about: "The health of a LUN.", fields: &[
    must("reads_refused", Flag, "Whether reads are refused because the image or a parent was overwritten"),
    may("reason", Text, "Why; with `ok`, a warning or null"),
    may("since", Text, "When the LUN entered this state, in UTC; null with `ok`"),
    must("state", Text, "`ok`, `low_space`, `stalled` or `failed`"),
    must("writes_refused", Flag, "Whether writes are refused because the image or a parent was deleted, replaced or overwritten"),
]};
#[rustfmt::skip] pub(super) static LUN_IO: Schema = Schema { name: "LunIo", about: "How a LUN performs I/O.", fields: &[
    may("bandwidth", Number(u64::MAX), "Limit in bytes per second; null: none"),
    must("cache", Text, "`writeback` or `none`"),
    must("engine", Text, "`io_uring` or `threads`"),
    may("iops", Number(u64::MAX), "Limit in requests per second; null: none"),
]};
#[rustfmt::skip] pub(super) static LUN_LIMITS: Schema = Schema { name: "LunLimits", about: "The I/O limits of a LUN.", fields: &[
    may("bandwidth", Number(u64::MAX), "Bytes per second. In a request 0 removes the limit and absent keeps it; in a response null is no limit"),
    may("iops", Number(u64::MAX), "Requests per second. In a request 0 removes the limit and absent keeps it; in a response null is no limit"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LUN_LIST: Schema = Schema { name: "LunList", about: "LUNs and their golden images.", fields: &[
    must("golden_images", List(&Object(&GOLDEN_IMAGE)), "The images that those LUNs are clones of"),
    must("luns", List(&Object(&LISTED_LUN)), "By target and number"),
]};
#[rustfmt::skip] pub(super) static LUN_NAME: Schema = Schema { name: "LunName", about: "Names a LUN.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LUN_REMOVED: Schema = Schema { name: "LunRemoved", about: "A removed LUN.", fields: &[
    must("closed", Flag, "Whether its image was closed; not when another target exports the same unit"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LUNS_ASKED: Schema = Schema { name: "LunsAsked", about: "Which LUNs to list.", fields: &[
    may("target", Text, "Only those of this target"),
]};
#[rustfmt::skip] pub(super) static MAPPED_LUN: Schema = Schema { name: "MappedLun", about: "A LUN as an initiator sees it.", fields: &[
    must("lun", Number(65535), "The target's LUN"),
    must("number", Number(65535), "The number that the initiator sees"),
]};
#[rustfmt::skip] pub(super) static MEMORY: Schema = Schema { name: "Memory", about: "Memory for data in flight.", fields: &[
    must("budget", Number(u64::MAX), "The budget"),
    must("used", Number(u64::MAX), "The part in use"),
]};
#[rustfmt::skip] pub(super) static MOVE_LUN: Schema = Schema { name: "MoveLun", about: "Which LUN to move where.", fields: &[
    must("gateway", Text, "The new owner"),
    must("lun", Text, "TARGET/NUMBER, or NUMBER if only one target is served"),
]};
#[rustfmt::skip] pub(super) static NEW_LUN: Schema = Schema { name: "NewLun", about: "A LUN to be served: exactly one of `path` and `same_as`.", fields: &[
    may("bandwidth", Number(u64::MAX), "Limit in bytes per second; absent or 0: none"),
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("break_children", Flag, "Serve the image writable although others are based on it, which makes them unusable"),
    may("cache", Text, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    may("driver", Text, "`qemu` serves the image through qemu-nbd; absent: only if the image needs that"),
    may("fixed", Flag, "Preallocate all blocks"),
    may("format", Text, "`vhdx`, `vhd`, `raw`, `qcow2`, `vmdk` or `vdi`; absent: the format it was last served with, else detected from name and content"),
    may("from", Text, "Absolute path of the golden image from which a missing image is cloned"),
    may("from_format", Text, "Format of the golden image; absent: detected from name and content"),
    may("iops", Number(u64::MAX), "Limit in requests per second; absent or 0: none"),
    may("naa", Text, "NAA designator to report instead of the stored one: 32 or 16 hexadecimal digits"),
    may("number", Number(65535), "LUN number, 0 to 16383; absent: the lowest free number"),
    may("optional", Flag, "The server starts even if the image cannot be opened, and shows the LUN as failed"),
    may("path", Text, "Absolute path of the image"),
    may("physical_block", Number(u32::MAX as u64), "Physical block size, 512 or 4096; absent: that of the image, or 4096 if it records none"),
    may("product", Text, "Product identification, at most 16 characters"),
    may("read_only", Flag, "Reject writes"),
    may("removable", Flag, "The medium is removable"),
    may("revision", Text, "Product revision level, at most 4 characters"),
    may("same_as", Text, "`TARGET/NUMBER`: the LUN of another target"),
    may("second_naa", Text, "A further NAA designator; requires `naa`"),
    may("serial", Text, "Serial number to use instead of the stored one"),
    may("serial_width", Number(u32::MAX as u64), "Right-align the serial number in this many bytes"),
    may("size", Number(u64::MAX), "Create the image with this size when it is missing"),
    may("t10_id", Text, "The whole T10 vendor ID designator; absent: vendor, product and serial number"),
    may("vendor", Text, "Vendor identification, at most 8 characters"),
    may("write_through", Flag, "Report no write cache, and make each write durable before it is acknowledged"),
]};
#[rustfmt::skip] pub(super) static NOTHING: Schema = Schema { name: "Nothing", about: "No parameters.", fields: &[
]};
#[rustfmt::skip] pub(super) static POWER_CYCLE: Schema = Schema { name: "PowerCycle", about: "A simulated power loss.", fields: &[
    may("only_aptpl", Flag, "Keep only registrations made with APTPL"),
    may("seconds", Number(3600), "Seconds until power returns; absent: 0"),
]};
#[rustfmt::skip] pub(super) static REDIRECT: Schema = Schema { name: "Redirect", about: "Where logins to a target are redirected.", fields: &[
    may("permanent", Flag, "Permanent (0102h) instead of temporary (0101h)"),
    must("to", Text, "`HOST:PORT`"),
]};
#[rustfmt::skip] pub(super) static REDIRECT_TARGET: Schema = Schema { name: "RedirectTarget", about: "Redirects logins to a target.", fields: &[
    must("name", Text, "iSCSI name"),
    may("redirect", Object(&REDIRECT), "The redirection; absent: remove it"),
]};
#[rustfmt::skip] pub(super) static REGISTRATION: Schema = Schema { name: "Registration", about: "A registration.", fields: &[
    must("holds", Flag, "Whether it holds the reservation"),
    must("initiator", Text, "Name of the initiator"),
    must("isid", Text, "ISID of the initiator port"),
    must("key", Text, "Its key, in hexadecimal digits"),
    must("logged_in", Flag, "Whether it has a session now"),
    must("target_port", Text, "The target port"),
]};
#[rustfmt::skip] pub(super) static RELOAD: Schema = Schema { name: "Reload", about: "Reloads the configuration.", fields: &[
    may("check", Flag, "Show changes without applying them"),
    may("force", Flag, "Give a LUN number to another disk although a logged-in initiator has seen it"),
]};
#[rustfmt::skip] pub(super) static RELOADED: Schema = Schema { name: "Reloaded", about: "The changes of a reload.", fields: &[
    must("added", List(&Text), "Targets and LUNs that were added or replaced"),
    must("changed", List(&Text), "Targets whose users, initiators, alias or redirection changed; LUNs whose cache mode or limits did; `[discovery]` and `[web]`, where users or secrets did"),
    must("done", Flag, "Whether the changes were applied; false with `check`"),
    must("notes", List(&Text), "Warnings for the operator"),
    must("removed", List(&Text), "Targets and LUNs that were removed or replaced"),
]};
#[rustfmt::skip] pub(super) static REMOVE_FAULTS: Schema = Schema { name: "RemoveFaults", about: "Faults to remove.", fields: &[
    may("fault", Number(u64::MAX), "Its number; absent: all"),
]};
#[rustfmt::skip] pub(super) static REMOVE_TARGET: Schema = Schema { name: "RemoveTarget", about: "A target to remove.", fields: &[
    must("name", Text, "iSCSI name"),
    may("within", Number(65535), "Seconds to wait for initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static REOPEN_LUN: Schema = Schema { name: "ReopenLun", about: "Names a LUN.", fields: &[
    may("force", Flag, "Reset or eject despite a reservation or prevented medium removal; reopen even if the LUN has not failed, or its image was replaced or overwritten"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static RESERVATIONS: Schema = Schema { name: "Reservations", about: "Persistent reservations.", fields: &[
    must("luns", List(&Object(&RESERVED_LUN)), "LUNs"),
]};
#[rustfmt::skip] pub(super) static RESERVATIONS_ASKED: Schema = Schema { name: "ReservationsAsked", about: "Selects LUNs.", fields: &[
    may("lun", Text, "One LUN; absent: every one that has registrations"),
]};
#[rustfmt::skip] pub(super) static RESERVED_LUN: Schema = Schema { name: "ReservedLun", about: "Persistent reservations of a LUN.", fields: &[
    may("claim", Object(&CLAIM), "The claim on the LUN, if it has a claim record"),
    must("generation", Number(u32::MAX as u64), "PRGENERATION"),
    may("holder", Text, "Who holds it: an initiator port, or `all registrants`"),
    must("lost", Flag, "The record is damaged: the medium is refused until REPLACE LOST RESERVATION"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("path", Text, "The image"),
    must("registrations", List(&Object(&REGISTRATION)), "Who is registered"),
    may("type", Number(15), "Type of the reservation; null: none"),
    may("type_name", Text, "Name of the reservation type"),
]};
#[rustfmt::skip] pub(super) static REVERT_SNAPSHOT: Schema = Schema { name: "RevertSnapshot", about: "A snapshot to return to.", fields: &[
    may("force", Flag, "Revert even if a LUN is reserved"),
    may("name", Text, "Default: the current snapshot"),
    may("partial", Flag, "Accept a partial snapshot, and revert the LUNs that have it"),
    may("target", Text, "The target; optional if only one is served"),
]};
#[rustfmt::skip] pub(super) static SAVE: Schema = Schema { name: "Save", about: "Which temporary changes to write to the configuration file: all, or those of one LUN or target.", fields: &[
    may("check", Flag, "Only check that the file is valid and writable"),
    may("discovery", Flag, "The access rules of discovery"),
    may("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    may("target", Text, "The addition, removal or settings of this target"),
]};
#[rustfmt::skip] pub(super) static SAVED: Schema = Schema { name: "Saved", about: "What was written to the configuration file.", fields: &[
    must("file", Text, "The file"),
    must("notes", List(&Text), "The gateways of a group that have not applied them yet"),
    must("saved", List(&Text), "The changes"),
]};
#[rustfmt::skip] pub(super) static SAVED_CONFIG: Schema = Schema { name: "SavedConfig", about: "A configuration that serves the restored images.", fields: &[
    must("secrets", List(&Text), "The contents of the files `lab.toml.secrets/1` and following, in Base64"),
    must("text", Text, "The text of `lab.toml`"),
]};
#[rustfmt::skip] pub(super) static SAVED_DISK: Schema = Schema { name: "SavedDisk", about: "A LUN without its content.", fields: &[
    must("fenceable", Flag, "Whether a node could be fenced from it: it is writable, or has registrations"),
    must("logical_block", Number(u32::MAX as u64), "Its logical block size"),
    must("lun", Text, "Its first address, as `TARGET/NUMBER`"),
    must("name", Text, "The name of its restored image, without `.vhdx`"),
    must("physical_block", Number(u32::MAX as u64), "Its physical block size"),
    must("size", Number(u64::MAX), "Its size in bytes"),
    must("state", Object(&SAVED_STATE), "Its identity and other state"),
    must("state_directory", Text, "Where the server keeps that state"),
]};
#[rustfmt::skip] pub(super) static SAVED_STATE: Schema = Schema { name: "SavedState", about: "The state of a LUN, without its reservations.", fields: &[
    must("claims", Text, "Its metadata area without trailing zeros, in Base64"),
    must("naa", Text, "The stored NAA designator"),
    may("parameters", Text, "The record of its saved mode pages and identifying information"),
    must("serial", Text, "The stored serial number"),
]};
#[rustfmt::skip] pub(super) static SESSION: Schema = Schema { name: "Session", about: "A session.", fields: &[
    must("bytes_read", Number(u64::MAX), "Bytes sent to the initiator"),
    must("bytes_written", Number(u64::MAX), "Bytes received from the initiator"),
    must("commands", Number(u64::MAX), "Completed commands"),
    must("conflicts", Number(u64::MAX), "Commands completed with RESERVATION CONFLICT"),
    must("connections", Number(u64::MAX), "Connections that are logged in"),
    must("failed", Number(u64::MAX), "Commands completed with a status other than GOOD"),
    must("initiator", Text, "Name of the initiator"),
    must("isid", Text, "ISID of the initiator port, in hexadecimal digits"),
    must("luns", List(&Number(65535)), "LUNs that it sees"),
    must("peer", Text, "Address of the initiator"),
    may("portal_group", Number(65535), "The portal group; null for discovery"),
    must("session", Number(65535), "Its handle (TSIH)"),
    must("since", Text, "When it began, in UTC"),
    may("target", Text, "The target; null for discovery"),
    must("tasks", Number(u64::MAX), "Commands in flight"),
]};
#[rustfmt::skip] pub(super) static SESSIONS: Schema = Schema { name: "Sessions", about: "All sessions.", fields: &[
    must("sessions", List(&Object(&SESSION)), "In the order of the handles"),
]};
#[rustfmt::skip] pub(super) static SESSIONS_ENDED: Schema = Schema { name: "SessionsEnded", about: "How sessions ended.", fields: &[
    must("dropped", Number(u64::MAX), "Dropped, because their initiators did not log out"),
    must("obeyed", Number(u64::MAX), "Logged out by their initiators"),
    must("remaining", Number(u64::MAX), "Still waiting for I/O"),
]};
#[rustfmt::skip] pub(super) static SESSIONS_HIT: Schema = Schema { name: "SessionsHit", about: "The result of a session fault.", fields: &[
    must("sessions", Number(u64::MAX), "Number of sessions affected"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT: Schema = Schema { name: "Snapshot", about: "A snapshot that was made.", fields: &[
    must("children", List(&Text), "Always empty: an image that has children is not served writable"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("parent", Text, "Its parent, which has the state of the snapshot and must not change"),
    must("path", Text, "The image that is served: now a differencing disk"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT_CHANGED: Schema = Schema { name: "SnapshotChanged", about: "The result of a create, revert, delete or cancel.", fields: &[
    must("luns", List(&Number(65535)), "The numbers of the LUNs that took part"),
    must("name", Text, "The snapshot"),
    must("target", Text, "The target"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT_FILE: Schema = Schema { name: "SnapshotFile", about: "The snapshot of one LUN.", fields: &[
    must("disk_usage", Number(u64::MAX), "Bytes that it takes on the host"),
    must("number", Number(65535), "The LUN's number"),
    must("path", Text, "The file"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT_LUN: Schema = Schema { name: "SnapshotLun", about: "A LUN to snapshot.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    may("name", Text, "Name of the snapshot; absent: the first free number"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOTS_ASKED: Schema = Schema { name: "SnapshotsAsked", about: "Which snapshots to list.", fields: &[
    may("target", Text, "Only those of this target"),
]};
#[rustfmt::skip] pub(super) static STATUS: Schema = Schema { name: "Status", about: "The state of the server.", fields: &[
    must("draining", Flag, "Whether logins are refused"),
    may("memory", Object(&MEMORY), "The memory budget"),
    must("pid", Number(u32::MAX as u64), "Process id"),
    must("portals", List(&Text), "Listen addresses"),
    must("targets", List(&Object(&TARGET)), "In the order of their names"),
    may("temporary", List(&Text), "Changes that are not in the configuration file, and end with the server"),
    must("version", Text, "Program version"),
    may("warnings", List(&Text), "Initiator ports whose session was replaced from another address in the last hour"),
]};
#[rustfmt::skip] pub(super) static TARGET: Schema = Schema { name: "Target", about: "A target.", fields: &[
    may("alias", Text, "Human-readable alias"),
    may("allow_from", List(&Text), "The networks from which initiators may log in; null: any"),
    may("failed_luns", List(&Object(&FAILED_LUN)), "Its optional LUNs that could not be opened"),
    must("luns", List(&Object(&LUN)), "In the order of their numbers"),
    must("name", Text, "iSCSI name"),
    may("portal_groups", List(&Number(65535)), "Portal groups that expose the target; null: all"),
    may("redirect", Object(&REDIRECT), "The redirection; null: none"),
    must("sessions", Number(u64::MAX), "Number of sessions"),
]};
#[rustfmt::skip] pub(super) static TARGET_CHANGED: Schema = Schema { name: "TargetChanged", about: "A target that was added or removed.", fields: &[
    must("name", Text, "iSCSI name"),
    must("sessions", Object(&SESSIONS_ENDED), "How its sessions ended"),
]};
#[rustfmt::skip] pub(super) static TARGET_LIST: Schema = Schema { name: "TargetList", about: "The targets.", fields: &[
    must("targets", List(&Object(&LISTED_TARGET)), "In the order of their names"),
]};
#[rustfmt::skip] pub(super) static TARGET_LOGIN: Schema = Schema { name: "TargetLogin", about: "The login keys of a target.", fields: &[
    must("login", Object(&LOGIN_KEYS), "In a request the keys to change, where a preset first resets all. In a response every key"),
    may("target", Text, "The target; optional in a request if there is only one"),
]};
#[rustfmt::skip] pub(super) static TARGET_REDIRECTED: Schema = Schema { name: "TargetRedirected", about: "The current redirection of a target.", fields: &[
    must("name", Text, "iSCSI name"),
    may("redirect", Object(&REDIRECT), "The redirection; null: none"),
]};
#[rustfmt::skip] pub(super) static TARGET_SNAPSHOT: Schema = Schema { name: "TargetSnapshot", about: "A snapshot of a target.", fields: &[
    must("created", Number(u64::MAX), "When it was taken, in seconds since 1970"),
    must("current", Flag, "Whether it is the parent of the served images"),
    must("files", List(&Object(&SNAPSHOT_FILE)), "One file per LUN"),
    must("name", Text, "Its name"),
    may("parent", Text, "The snapshot that it is based on"),
    may("progress", Fraction, "How far a running merge is, from 0 to 1"),
    must("state", Text, "`complete`; `deleting`; `partial` if it was not taken of exactly the target's writable LUNs at one instant; or `foreign` if it was taken of another disk that had an image's name"),
    must("target", Text, "The target"),
]};
#[rustfmt::skip] pub(super) static TARGET_SNAPSHOTS: Schema = Schema { name: "TargetSnapshots", about: "The snapshots of targets.", fields: &[
    must("snapshots", List(&Object(&TARGET_SNAPSHOT)), "By target, oldest first"),
]};
#[rustfmt::skip] pub(super) static TRACE: Schema = Schema { name: "Trace", about: "The PDUs of a session, oldest first.", fields: &[
    must("ended", Flag, "Whether the session has ended"),
    must("last", Number(u64::MAX), "Value of `after` for the next request"),
    must("pdus", List(&Object(&TRACED_PDU)), "PDUs"),
]};
#[rustfmt::skip] pub(super) static TRACE_ASKED: Schema = Schema { name: "TraceAsked", about: "Selects the PDUs of a trace.", fields: &[
    may("after", Number(u64::MAX), "Only PDUs with a higher number"),
    may("data", Flag, "Include the bytes of each PDU"),
    must("session", Number(65535), "The session's handle (TSIH)"),
    may("wait", Number(60), "Seconds to wait until there is one"),
]};
#[rustfmt::skip] pub(super) static TRACED_PDU: Schema = Schema { name: "TracedPdu", about: "A traced PDU.", fields: &[
    may("bytes", Text, "Its bytes without digests in hexadecimal, if `data` was set"),
    must("connection", Number(65535), "Its connection (CID)"),
    must("from_initiator", Flag, "Whether the initiator sent it"),
    must("initiator", Text, "The initiator's address"),
    must("length", Number(u64::MAX), "Its length without digests"),
    must("microseconds", Number(u64::MAX), "The time in microseconds since 1970"),
    must("number", Number(u64::MAX), "Consecutive number; a gap means that entries were discarded"),
    may("reservation", Text, "Reservation status of the command's sender; null: the LUN has no registrations"),
    must("target", Text, "The target's address"),
    must("text", Text, "Summary of the PDU"),
    must("time", Text, "When, in UTC"),
]};
#[rustfmt::skip] pub(super) static UPDATE_LUN: Schema = Schema { name: "UpdateLun", about: "New options for a LUN that was added at run time and not saved. Only `read_only`, `removable`, `write_through` and the identifiers can change. An absent option stays, and null restores its default.", fields: &[
    may("bandwidth", Number(u64::MAX), "Limit in bytes per second; absent or 0: none"),
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("break_children", Flag, "Serve the image writable although others are based on it, which makes them unusable"),
    may("cache", Text, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    may("driver", Text, "`qemu` serves the image through qemu-nbd; absent: only if the image needs that"),
    may("fixed", Flag, "Preallocate all blocks"),
    may("format", Text, "`vhdx`, `vhd`, `raw`, `qcow2`, `vmdk` or `vdi`; absent: the format it was last served with, else detected from name and content"),
    may("from", Text, "Absolute path of the golden image from which a missing image is cloned"),
    may("from_format", Text, "Format of the golden image; absent: detected from name and content"),
    may("iops", Number(u64::MAX), "Limit in requests per second; absent or 0: none"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    may("naa", Text, "NAA designator to report instead of the stored one: 32 or 16 hexadecimal digits"),
    may("optional", Flag, "The server starts even if the image cannot be opened, and shows the LUN as failed"),
    may("physical_block", Number(u32::MAX as u64), "Physical block size, 512 or 4096; absent: that of the image, or 4096 if it records none"),
    may("product", Text, "Product identification, at most 16 characters"),
    may("read_only", Flag, "Reject writes"),
    may("removable", Flag, "The medium is removable"),
    may("revision", Text, "Product revision level, at most 4 characters"),
    may("second_naa", Text, "A further NAA designator; requires `naa`"),
    may("serial", Text, "Serial number to use instead of the stored one"),
    may("serial_width", Number(u32::MAX as u64), "Right-align the serial number in this many bytes"),
    may("size", Number(u64::MAX), "Create the image with this size when it is missing"),
    may("t10_id", Text, "The whole T10 vendor ID designator; absent: vendor, product and serial number"),
    may("vendor", Text, "Vendor identification, at most 8 characters"),
    may("write_through", Flag, "Report no write cache, and make each write durable before it is acknowledged"),
]};
#[rustfmt::skip] pub(super) static WHICH_SESSIONS: Schema = Schema { name: "WhichSessions", about: "Exactly one of `session` and `target`.", fields: &[
    may("session", Number(65535), "The session's handle (TSIH)"),
    may("target", Text, "Every session of this target"),
]};
