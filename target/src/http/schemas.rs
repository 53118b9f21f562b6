//! The schema of each request and response. Generated from their types by `schemas/generate.rs`; do not edit.

use super::schema::Shape::{Flag, Fraction, List, Number, Object, Text};
use super::schema::{Schema, may, must};

#[cfg(test)]
mod generate;

#[rustfmt::skip] pub(super) static ACCESS_CHANGED: Schema = Schema { name: "AccessChanged", about: "The result of a change to access rules.", fields: &[
    must("kept", Number(u64::MAX), "Number of sessions that keep their previous access because `end_sessions` was not set"),
    must("notes", List(&Text), "Warnings"),
    must("sessions", Object(&SESSIONS_ENDED), "Logout results for the affected sessions"),
    may("target", Text, "The target; null for discovery"),
]};
#[rustfmt::skip] pub(super) static ACCESS_QUERY: Schema = Schema { name: "AccessQuery", about: "Selects the access rules of a target, or those for discovery sessions.", fields: &[
    may("discovery", Flag, "Select the rules for discovery sessions instead of a target's rules"),
    may("target", Text, "The target; optional if there is only one"),
]};
#[rustfmt::skip] pub(super) static ACCESS_RULES: Schema = Schema { name: "AccessRules", about: "The access rules of a target or of discovery, without secrets.", fields: &[
    must("allow_from", List(&Text), "The networks from which all logins must come; empty: any"),
    must("chap", List(&Object(&ACCOUNT)), "CHAP users; empty: no authentication"),
    must("initiators", List(&Object(&INITIATOR)), "The access list. A name match takes precedence over an address match, and a longer network prefix over a shorter one"),
    may("mutual_chap", Object(&ACCOUNT), "The target's mutual CHAP credential"),
    must("others", Text, "Access for initiators that match no entry: `allow`, `read-only` or `deny`"),
    may("target", Text, "The target; null for discovery"),
]};
#[rustfmt::skip] pub(super) static ACCOUNT: Schema = Schema { name: "Account", about: "A CHAP account. A request has one of `secret` and `secret_file`, and a response has neither.", fields: &[
    may("secret", Text, "The secret"),
    may("secret_file", Text, "Absolute path of a file on the server that contains the secret"),
    must("user", Text, "CHAP name"),
]};
#[rustfmt::skip] pub(super) static ADD_FAULT: Schema = Schema { name: "AddFault", about: "A fault to inject.", fields: &[
    may("after", Number(u32::MAX as u64), "Number of matching commands to let through before the fault takes effect"),
    may("answer", Text, "For the `error` effect: the result to return, as `KEY/ASC/ASCQ`, `busy`, `task-set-full` or `reservation-conflict`"),
    must("effect", Text, "`delay`, `error` or `drop`"),
    may("initiator", Text, "Name of the initiator; absent: any"),
    may("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served; absent: any"),
    may("milliseconds", Number(86400000), "For the `delay` effect: how long to delay a command's I/O"),
    may("operation", Text, "`read`, `write`, `flush`, `reservation`, `other`, or an operation code such as `0x2a`; absent: any"),
    may("seconds", Number(86400), "Lifetime of the fault. By default, it lasts until it is removed"),
    may("times", Number(u32::MAX as u64), "Maximum number of commands to affect; absent: no limit"),
]};
#[rustfmt::skip] pub(super) static ADD_LUN: Schema = Schema { name: "AddLun", about: "A LUN to add. Set exactly one of `path` and `same_as`.", fields: &[
    may("bandwidth", Number(u64::MAX), "Limit in bytes per second; absent, or 0 in JSON: none"),
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("break_children", Flag, "Serve the image writable although others are based on it, which makes them unusable"),
    may("cache", Text, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    may("driver", Text, "`qemu` serves the image through qemu-nbd; absent: only if the image needs that"),
    may("fixed", Flag, "Preallocate all blocks"),
    may("force", Flag, "Allow reusing a LUN number under which a logged-in initiator has seen a different disk"),
    may("format", Text, "`vhdx`, `vhd`, `raw`, `qcow2`, `vmdk` or `vdi`; absent: the format it was last served with, else detected from name and content"),
    may("from", Text, "Golden image from which a missing image is cloned; in JSON, an absolute path"),
    may("from_format", Text, "Format of the golden image; absent: detected from name and content"),
    may("iops", Number(u64::MAX), "Limit in requests per second; absent, or 0 in JSON: none"),
    may("naa", Text, "NAA designator to report instead of the stored one: 32 or 16 hexadecimal digits"),
    may("number", Number(65535), "LUN number, 0 to 16383; absent: the lowest free number"),
    may("optional", Flag, "The server starts even if the image cannot be opened, and shows the LUN as failed"),
    may("path", Text, "Absolute path of the image"),
    may("physical_block", Number(u32::MAX as u64), "Physical block size, 512 or 4096; absent: that of the image, or 4096 if it records none"),
    may("product", Text, "Product identification, at most 16 characters"),
    may("read_only", Flag, "Reject writes"),
    may("removable", Flag, "The medium is removable"),
    may("revision", Text, "Product revision level, at most 4 characters"),
    may("same_as", Text, "Another target's LUN to export here too, as `TARGET/NUMBER`"),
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
    may("luns", List(&Object(&NEW_LUN)), "The target's LUNs"),
    must("name", Text, "iSCSI name"),
    may("others", Text, "Access for initiators not listed in `initiators`: `allow`, `read-only` or `deny`. Defaults to `deny` if that list is not empty"),
    may("portal_groups", List(&Number(65535)), "Portal groups that expose the target; empty: all"),
    may("redirect", Object(&REDIRECT), "Redirect logins to this portal"),
]};
#[rustfmt::skip] pub(super) static APPLY_GROUP: Schema = Schema { name: "ApplyGroup", about: "A new configuration for the group.", fields: &[
    may("check", Flag, "Only show what would change"),
    must("file", Text, "Absolute path of a configuration file on the server. Its targets, `[discovery]` and `single_path` are used"),
    may("force", Flag, "Allow reusing LUN numbers for different disks, and removing LUNs whose gateways cannot be checked"),
]};
#[rustfmt::skip] pub(super) static BACKUP_RELEASED: Schema = Schema { name: "BackupReleased", about: "The result of deleting the snapshots that a backup directory no longer needs.", fields: &[
    must("notes", List(&Text), "Messages that explain why a snapshot could not be deleted"),
]};
#[rustfmt::skip] pub(super) static BACKUP_REQUEST: Schema = Schema { name: "BackupRequest", about: "Selects the LUNs to back up, and the snapshots to keep from earlier backups.", fields: &[
    may("exclude", List(&Text), "Targets and LUNs to leave out"),
    may("keep", List(&Text), "Snapshots to keep, each as `NAA/NAME`. Other snapshots of the selected LUNs that were taken for this backup directory are deleted"),
    may("only", List(&Text), "Targets and LUNs to include. An empty list includes all"),
    must("series", Text, "Eight hexadecimal digits that identify the backup directory"),
]};
#[rustfmt::skip] pub(super) static CHANGE_ACCESS: Schema = Schema { name: "ChangeAccess", about: "A change to access rules, which is applied as a whole or not at all. Removals come before additions.", fields: &[
    may("allow_from", List(&Text), "The networks from which all logins must come; empty: any; absent: unchanged"),
    may("discovery", Flag, "Change the rules for discovery sessions instead of a target's rules. Discovery supports only `allow_from` and CHAP"),
    may("end_sessions", Flag, "End existing sessions if the new rules would refuse them, or would change their LUNs or write protection"),
    may("force", Flag, "Allow the change even if it removes the last CHAP user, drops a restriction from an existing entry, or shows a logged-in initiator a different disk under a LUN number that it has seen"),
    may("mutual_chap", Object(&ACCOUNT), "The target's own credential, for mutual CHAP"),
    may("others", Text, "Access for initiators that match no entry: `allow`, `read-only` or `deny`; absent: unchanged"),
    may("remove_chap", List(&Text), "CHAP users to remove"),
    may("remove_initiators", List(&Object(&INITIATOR_SELECTOR)), "Entries to remove"),
    may("remove_mutual_chap", Flag, "Remove the target's mutual CHAP credential"),
    may("set_chap", List(&Object(&ACCOUNT)), "CHAP users to add. For an existing user, replaces the secret"),
    may("set_initiators", List(&Object(&INITIATOR)), "Entries to add. Each replaces the one with the same `name` and `from`"),
    may("target", Text, "The target; optional if there is only one"),
    may("within", Number(65535), "With `end_sessions`: seconds to wait for initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static CLAIM: Schema = Schema { name: "Claim", about: "A cluster node's claim on a LUN, as stored in the LUN's claim record.", fields: &[
    must("epoch", Number(u32::MAX as u64), "The claim's epoch. Later claims have higher epochs"),
    must("in_force", Flag, "Whether the claim's reservation key is currently registered"),
    must("node", Number(65535), "ID of the node that made the claim"),
]};
#[rustfmt::skip] pub(super) static CLOSE_CONNECTION: Schema = Schema { name: "CloseConnection", about: "Closes connections at once. The initiator may log in again.", fields: &[
    may("connection", Number(65535), "CID of the connection to close. Omit it to close the whole session"),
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
    must("connections", List(&Object(&CONNECTION)), "The connections, ordered by session"),
]};
#[rustfmt::skip] pub(super) static CONNECTIONS_CLOSED: Schema = Schema { name: "ConnectionsClosed", about: "Connections that were closed.", fields: &[
    must("connections", Number(u64::MAX), "Number of connections closed"),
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
#[rustfmt::skip] pub(super) static CREATE_SNAPSHOT: Schema = Schema { name: "CreateSnapshot", about: "Takes a snapshot of all writable LUNs of a target.", fields: &[
    may("name", Text, "Snapshot name. Defaults to the lowest unused number"),
    may("target", Text, "The target; optional if only one is served"),
]};
#[rustfmt::skip] pub(super) static DELETE_SNAPSHOT: Schema = Schema { name: "DeleteSnapshot", about: "A snapshot to delete.", fields: &[
    must("name", Text, "Snapshot name"),
    may("target", Text, "The target; optional if only one is served"),
]};
#[rustfmt::skip] pub(super) static DETACH_LUN: Schema = Schema { name: "DetachLun", about: "Makes a cloned LUN independent of its golden image.", fields: &[
    may("cancel", Flag, "Stop a detach that is running"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static DRAIN: Schema = Schema { name: "Drain", about: "Refuses logins and ends sessions.", fields: &[
    may("off", Flag, "Accept logins again"),
    may("within", Number(65535), "Seconds to wait for initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static DRAIN_GATEWAY: Schema = Schema { name: "DrainGateway", about: "Moves all LUNs off a gateway.", fields: &[
    must("gateway", Text, "Gateway name"),
    may("off", Flag, "End the drain, so that the gateway may own LUNs again"),
]};
#[rustfmt::skip] pub(super) static DRAINED: Schema = Schema { name: "Drained", about: "The result of a drain.", fields: &[
    must("draining", Flag, "Whether logins are refused"),
    must("sessions", Object(&SESSIONS_ENDED), "Logout results for the affected sessions"),
]};
#[rustfmt::skip] pub(super) static ERROR: Schema = Schema { name: "Error", about: "An error response.", fields: &[
    must("error", Text, "Error message"),
]};
#[rustfmt::skip] pub(super) static EVENT: Schema = Schema { name: "Event", about: "An event.", fields: &[
    may("holder", Text, "The LUN's reservation holder after the event, if `ownership` is true; null if there is no holder"),
    must("initiator", Text, "The initiator port, or empty"),
    must("kind", Text, "`session`, `reservation`, `configuration`, `fault` or `health`"),
    must("number", Number(u64::MAX), "Consecutive number; a gap means that entries were discarded"),
    must("ownership", Flag, "Whether `holder` is meaningful for this event"),
    must("subject", Text, "The target or LUN, or empty"),
    must("text", Text, "Description of the event"),
    must("time", Text, "Time of the event, in UTC"),
]};
#[rustfmt::skip] pub(super) static EVENTS: Schema = Schema { name: "Events", about: "Recent events, oldest first.", fields: &[
    must("events", List(&Object(&EVENT)), "Events"),
    must("last", Number(u64::MAX), "Value of `after` for the next request"),
]};
#[rustfmt::skip] pub(super) static EVENTS_QUERY: Schema = Schema { name: "EventsQuery", about: "Selects events.", fields: &[
    may("after", Number(u64::MAX), "Return only events whose `number` is greater than this"),
    may("limit", Number(2048), "Return at most this many of the latest events. Defaults to all retained events"),
    may("wait", Number(60), "Seconds to wait for a new event if there is none to return"),
]};
#[rustfmt::skip] pub(super) static FAILED_LUN: Schema = Schema { name: "FailedLun", about: "An optional LUN that could not be opened. Initiators do not see it.", fields: &[
    must("number", Number(65535), "LUN number"),
    must("path", Text, "The image"),
    must("reason", Text, "Why the LUN could not be opened"),
]};
#[rustfmt::skip] pub(super) static FAULT: Schema = Schema { name: "Fault", about: "An injected fault.", fields: &[
    must("after", Number(u32::MAX as u64), "Number of matching commands to let through before the fault takes effect"),
    must("effect", Text, "Description of the fault's effect"),
    must("fault", Number(u64::MAX), "ID of the fault"),
    may("initiator", Text, "Name of the initiator; absent: any"),
    may("lun", Text, "The LUN; null: any"),
    must("met", Number(u32::MAX as u64), "Commands affected so far"),
    may("operation", Text, "The kind of command; null: any"),
    must("over", Flag, "Whether the fault has expired"),
    may("seconds", Number(u64::MAX), "Lifetime of the fault; null if it lasts until it is removed"),
    may("times", Number(u32::MAX as u64), "Maximum number of commands to affect; null: no limit"),
]};
#[rustfmt::skip] pub(super) static FAULTS: Schema = Schema { name: "Faults", about: "Injected faults.", fields: &[
    must("allowed", Flag, "Whether faults may be injected"),
    must("faults", List(&Object(&FAULT)), "The faults, sorted by ID"),
]};
#[rustfmt::skip] pub(super) static FAULTS_REMOVED: Schema = Schema { name: "FaultsRemoved", about: "Removed faults.", fields: &[
    must("removed", Number(u64::MAX), "Number of faults removed"),
]};
#[rustfmt::skip] pub(super) static FORCE_ATTENTION: Schema = Schema { name: "ForceAttention", about: "A unit attention condition to raise.", fields: &[
    must("code", Text, "`ASC/ASCQ` in hexadecimal digits"),
    may("initiator", Text, "Name of the initiator; absent: any"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static FORCE_LUN: Schema = Schema { name: "ForceLun", about: "Names a LUN.", fields: &[
    may("force", Flag, "For reset and eject: proceed despite a reservation or prevented medium removal. For reopen: proceed even if the LUN has not failed, or if its image was replaced or overwritten"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static FREEZE_SESSIONS: Schema = Schema { name: "FreezeSessions", about: "The sessions to freeze. Set exactly one of `session` and `target`.", fields: &[
    must("seconds", Number(86400), "Duration in seconds"),
    may("session", Number(65535), "The session's handle (TSIH)"),
    may("target", Text, "Every session of this target"),
]};
#[rustfmt::skip] pub(super) static FROZEN: Schema = Schema { name: "Frozen", about: "A point-in-time capture of the selected LUNs, ready to be copied into a backup.", fields: &[
    must("config", Object(&SAVED_CONFIG), "The server's configuration"),
    must("created", Number(u64::MAX), "The time of the capture, in seconds since 1970"),
    must("luns", List(&Object(&FROZEN_LUN)), "One entry for each disk, even if several targets export it"),
    must("notes", List(&Text), "Remarks for the user"),
]};
#[rustfmt::skip] pub(super) static FROZEN_LUN: Schema = Schema { name: "FrozenLun", about: "An image file that holds a LUN's data at the time of the backup.", fields: &[
    must("disk", Object(&SAVED_DISK), "The LUN's metadata"),
    must("format", Text, "The image format"),
    must("inode", Number(u64::MAX), "The image file's inode number"),
    may("layer", Object(&LAYER), "Set if the file is a snapshot"),
    must("parents", List(&Text), "The paths of the parent images"),
    must("path", Text, "The path of the image file"),
    must("temporary", Flag, "Whether the file is a temporary reflink copy that the client should delete"),
]};
#[rustfmt::skip] pub(super) static GATEWAY: Schema = Schema { name: "Gateway", about: "A gateway.", fields: &[
    must("drained", Flag, "Whether the gateway is drained, so that LUNs are not assigned to it"),
    must("luns", List(&Text), "The LUNs that the gateway owns"),
    must("name", Text, "The name given with `--gateway`"),
    must("portal_group", Number(65535), "Its portal group tag and ALUA target port group"),
    must("portals", List(&Text), "The gateway's portal addresses"),
    must("up", Flag, "Whether the gateway is up for every LUN that it shares with this server"),
]};
#[rustfmt::skip] pub(super) static GATEWAYS: Schema = Schema { name: "Gateways", about: "This server and the gateways that share a LUN with it.", fields: &[
    must("gateways", List(&Object(&GATEWAY)), "The gateways, sorted by name"),
]};
#[rustfmt::skip] pub(super) static GOLDEN_IMAGE: Schema = Schema { name: "GoldenImage", about: "An image from which served LUNs were cloned.", fields: &[
    must("clones", List(&Text), "The LUNs cloned from this image, as `TARGET/NUMBER`"),
    must("path", Text, "The file"),
]};
#[rustfmt::skip] pub(super) static GROUP_CONFIGURATION: Schema = Schema { name: "GroupConfiguration", about: "The configuration that a group of gateways shares.", fields: &[
    must("gateways", List(&Object(&GROUP_MEMBER)), "The gateways that have reported their progress in applying the configuration, sorted by name"),
    must("text", Text, "The configuration as TOML, without secrets"),
    must("version", Number(u64::MAX), "Configuration version, which increases with each change; 0 if no configuration is stored yet"),
]};
#[rustfmt::skip] pub(super) static GROUP_MEMBER: Schema = Schema { name: "GroupMember", about: "A gateway's last reported progress in applying the group's configuration.", fields: &[
    may("error", Text, "The error, if the gateway's last attempt to apply the configuration failed"),
    must("name", Text, "Gateway name"),
    must("version", Number(u64::MAX), "The latest configuration version that the gateway has fully applied"),
]};
#[rustfmt::skip] pub(super) static GROW_LUN: Schema = Schema { name: "GrowLun", about: "A LUN and its new size.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("size", Number(u64::MAX), "New size in bytes"),
]};
#[rustfmt::skip] pub(super) static HEALTH: Schema = Schema { name: "Health", about: "Whether the server is up and its LUNs are healthy.", fields: &[
    may("commit", Text, "The commit that the program was built from, if it is known"),
    may("group", Text, "Whether this gateway has applied its group's configuration: `ok` or `failed`; absent without a group"),
    must("status", Text, "`draining` while logins are refused. Otherwise `degraded` if a LUN is stalled or failed, or if `group` is `failed`. Otherwise `ok`"),
    must("storage", Text, "The worst state of any LUN: `ok`, `low_space`, `stalled` or `failed`"),
    must("version", Text, "Program version"),
]};
#[rustfmt::skip] pub(super) static HEALTH_QUERY: Schema = Schema { name: "HealthQuery", about: "Options of the health check.", fields: &[
    may("strict", Flag, "Return HTTP 503 if a LUN is stalled or failed, or if this gateway could not apply its group's configuration"),
]};
#[rustfmt::skip] pub(super) static HISTORY: Schema = Schema { name: "History", about: "A LUN's reservation changes, oldest first.", fields: &[
    must("entries", List(&Object(&HISTORY_ENTRY)), "Entries of the persistent audit trail"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static HISTORY_ENTRY: Schema = Schema { name: "HistoryEntry", about: "A change of reservations.", fields: &[
    must("aborted_commands", Number(u64::MAX), "Number of commands that the change aborted"),
    must("action", Text, "The service action"),
    must("generation", Number(u32::MAX as u64), "PRGENERATION after the change"),
    may("holder", Text, "Reservation holder after the change"),
    must("initiator", Text, "Name of the initiator"),
    must("isid", Text, "ISID of the initiator port"),
    must("key", Text, "RESERVATION KEY"),
    must("outcome", Text, "`done`, or the reason why the change failed"),
    must("registrations", Number(u64::MAX), "Number of registrations after the change"),
    must("removed", Number(u64::MAX), "Number of registrations that the change removed"),
    may("reservation_type", Number(15), "Reservation type after the change"),
    must("service_action_key", Text, "SERVICE ACTION RESERVATION KEY"),
    must("time", Text, "Time of the change, in UTC"),
]};
#[rustfmt::skip] pub(super) static HISTORY_QUERY: Schema = Schema { name: "HistoryQuery", about: "Selects reservation history entries.", fields: &[
    may("limit", Number(10000), "Number of most recent entries; absent: 100"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static INITIATOR: Schema = Schema { name: "Initiator", about: "An access list entry. Set `name`, `from` or both. If both are set, a login must match both.", fields: &[
    may("chap", List(&Object(&ACCOUNT)), "CHAP users for this initiator. If set, the target's `chap` and `mutual_chap` do not apply"),
    may("from", List(&Text), "Addresses or networks (CIDR); empty: any"),
    may("luns", List(&Object(&MAPPED_LUN)), "The LUNs visible to the initiator; absent: all"),
    may("mutual_chap", Object(&ACCOUNT), "The target's mutual CHAP credential for this entry's users"),
    may("name", Text, "Name of the initiator; absent: any"),
    may("read_only", Flag, "Write-protect all LUNs for this initiator"),
    may("read_only_luns", List(&Number(65535)), "The LUNs to write-protect, numbered as the initiator sees them"),
]};
#[rustfmt::skip] pub(super) static INITIATOR_SELECTOR: Schema = Schema { name: "InitiatorSelector", about: "Names an entry of the access list.", fields: &[
    may("from", List(&Text), "The entry's complete `from` list"),
    may("name", Text, "The entry's initiator name, if it has one"),
]};
#[rustfmt::skip] pub(super) static INSERT_MEDIUM: Schema = Schema { name: "InsertMedium", about: "A medium to insert into a removable LUN.", fields: &[
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("format", Text, "Image format, as for a new LUN"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    may("path", Text, "Absolute path of the image. Omit it to reinsert the ejected image"),
    may("read_only", Flag, "Reject writes"),
]};
#[rustfmt::skip] pub(super) static LAYER: Schema = Schema { name: "Layer", about: "A snapshot in the chain of a served image.", fields: &[
    must("identity", Text, "The UUID in the snapshot's image metadata"),
    must("snapshot", Text, "The snapshot's name, which is random"),
]};
#[rustfmt::skip] pub(super) static LIMIT_LUN: Schema = Schema { name: "LimitLun", about: "The I/O limits of a LUN.", fields: &[
    may("bandwidth", Number(u64::MAX), "Bytes per second. Send 0 to remove the limit, or omit the field to keep it. In a response, null means no limit"),
    may("iops", Number(u64::MAX), "I/O operations per second. Send 0 to remove the limit, or omit the field to keep it. In a response, null means no limit"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LISTED_LUN: Schema = Schema { name: "ListedLun", about: "A LUN and its files.", fields: &[
    may("disk_usage", Number(u64::MAX), "Host disk space used by the image, in bytes; null for a block device, an RBD image, or unresponsive storage"),
    may("golden", Text, "The image from which the LUN was cloned"),
    must("number", Number(65535), "LUN number"),
    must("path", Text, "The image"),
    may("physical_block", Number(u32::MAX as u64), "The LUN's `physical_block` option, if set"),
    may("progress", Fraction, "Progress of a running `ctl lun detach`, from 0 to 1"),
    must("read_only", Flag, "Whether the LUN rejects writes"),
    may("size", Number(u64::MAX), "Size in bytes; null if the LUN could not be opened"),
    may("snapshot_usage", Number(u64::MAX), "Host disk space used by the LUN's snapshots, in bytes; null in the same cases as `disk_usage`"),
    may("stale_name", Text, "For read-only LUNs: the path of an image, backing file or extent file that was moved, deleted or replaced while open, or of the image if one of them was overwritten"),
    must("state", Text, "`ok`, `low_space`, `stalled` or `failed`"),
    must("target", Text, "The target"),
]};
#[rustfmt::skip] pub(super) static LISTED_TARGET: Schema = Schema { name: "ListedTarget", about: "A target, with the totals of its LUNs.", fields: &[
    may("alias", Text, "Human-readable alias"),
    must("disk_usage", Number(u64::MAX), "Host disk space used by the LUNs' images and snapshots, in bytes. Files with unknown usage are not counted"),
    must("luns", Number(u64::MAX), "Number of LUNs"),
    must("name", Text, "iSCSI name"),
    must("sessions", Number(u64::MAX), "Number of sessions"),
    must("size", Number(u64::MAX), "Total size of the LUNs in bytes"),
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
#[rustfmt::skip] pub(super) static LOGIN_QUERY: Schema = Schema { name: "LoginQuery", about: "Selects a target.", fields: &[
    may("target", Text, "The target; optional if there is only one"),
]};
#[rustfmt::skip] pub(super) static LOGOUT: Schema = Schema { name: "Logout", about: "The sessions to log out. Set exactly one of `session` and `target`.", fields: &[
    may("session", Number(65535), "The session's handle (TSIH)"),
    may("target", Text, "Every session of this target"),
    may("within", Number(65535), "Seconds to wait for initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static LUN: Schema = Schema { name: "Lun", about: "A LUN.", fields: &[
    must("block_size", Number(u32::MAX as u64), "Logical block size"),
    must("chain", Number(u64::MAX), "Files in the image chain, including parents"),
    may("claim", Object(&CLAIM), "The claim on the LUN, if it has a claim record"),
    must("counted", Object(&COUNTED), "I/O counters since the LUN was added"),
    may("erasing", Fraction, "Progress of a running FORMAT UNIT or SANITIZE, from 0 to 1; null if neither is running"),
    must("format", Text, "Image format"),
    may("gateway", Object(&LUN_GATEWAY), "The LUN's owner and path state; null unless the LUN is in a gateway group"),
    may("health", Object(&LUN_HEALTH), "Its health"),
    may("holder", Text, "Who holds the persistent reservation: an initiator port, or `all registrants`"),
    may("io", Object(&LUN_IO), "The LUN's I/O engine, cache mode and limits"),
    must("medium", Flag, "Whether a medium is loaded"),
    must("naa", Text, "NAA designator, in hexadecimal digits"),
    must("number", Number(65535), "LUN number"),
    must("path", Text, "The image"),
    must("read_only", Flag, "Whether writes are refused"),
    must("registrations", Number(u64::MAX), "Number of persistent reservation registrations"),
    must("removable", Flag, "Whether the medium is removable"),
    may("reservations_lost", Flag, "Whether all I/O is refused until an initiator replaces the lost reservations"),
    must("reserved", Flag, "Whether an initiator holds a reservation"),
    must("serial", Text, "Serial number"),
    must("size", Number(u64::MAX), "Size in bytes"),
    must("tasks", Number(u64::MAX), "Commands in flight"),
    must("thin", Flag, "Whether blocks can be deallocated"),
]};
#[rustfmt::skip] pub(super) static LUN_CHANGED: Schema = Schema { name: "LunChanged", about: "A LUN after a change.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("path", Text, "The image that is served now"),
    must("size", Number(u64::MAX), "The LUN's size in bytes"),
]};
#[rustfmt::skip] pub(super) static LUN_GATEWAY: Schema = Schema { name: "LunGateway", about: "The ownership and path state of a LUN that gateways share.", fields: &[
    must("access", Text, "The state of the path through this server: `active`, `standby` or `unavailable`"),
    may("owner", Text, "The gateway that owns the LUN; null while the LUN is moving or Ceph is unreachable"),
    may("reservations_pending", Flag, "Whether any gateway has yet to confirm that it enforces the latest reservation change"),
    must("takeovers", Number(u64::MAX), "Number of times that this server has fenced another gateway to take over the LUN"),
]};
#[rustfmt::skip] pub(super) static LUN_HEALTH: Schema = Schema { name: "LunHealth", about: "The health of a LUN.", fields: &[
    must("reads_refused", Flag, "Whether reads are refused because the image or a parent was overwritten"),
    may("reason", Text, "The reason for `state`. If the state is `ok`, this is a warning or null"),
    may("since", Text, "When the LUN entered this state, in UTC; null if the state is `ok`"),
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
    may("bandwidth", Number(u64::MAX), "Bytes per second. Send 0 to remove the limit, or omit the field to keep it. In a response, null means no limit"),
    may("iops", Number(u64::MAX), "I/O operations per second. Send 0 to remove the limit, or omit the field to keep it. In a response, null means no limit"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LUN_LIST: Schema = Schema { name: "LunList", about: "LUNs and their golden images.", fields: &[
    must("golden_images", List(&Object(&GOLDEN_IMAGE)), "The images from which the listed LUNs were cloned"),
    must("luns", List(&Object(&LISTED_LUN)), "The LUNs, sorted by target and number"),
]};
#[rustfmt::skip] pub(super) static LUN_NAME: Schema = Schema { name: "LunName", about: "Names a LUN.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LUN_REMOVED: Schema = Schema { name: "LunRemoved", about: "A removed LUN.", fields: &[
    must("closed", Flag, "Whether the image was closed. False if another target still exports the logical unit"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static LUNS_QUERY: Schema = Schema { name: "LunsQuery", about: "Which LUNs to list.", fields: &[
    may("target", Text, "List only this target's LUNs"),
]};
#[rustfmt::skip] pub(super) static MAPPED_LUN: Schema = Schema { name: "MappedLun", about: "A LUN as an initiator sees it.", fields: &[
    must("lun", Number(65535), "The LUN's number in the target"),
    must("number", Number(65535), "The number that the initiator sees"),
]};
#[rustfmt::skip] pub(super) static MEMORY: Schema = Schema { name: "Memory", about: "Memory for data in flight.", fields: &[
    must("budget", Number(u64::MAX), "The memory budget in bytes"),
    must("used", Number(u64::MAX), "Bytes in use"),
]};
#[rustfmt::skip] pub(super) static MOVE_LUN: Schema = Schema { name: "MoveLun", about: "Moves a LUN to another gateway.", fields: &[
    must("gateway", Text, "Name of the destination gateway"),
    must("lun", Text, "TARGET/NUMBER, or NUMBER if only one target is served"),
]};
#[rustfmt::skip] pub(super) static NEW_LUN: Schema = Schema { name: "NewLun", about: "A LUN to serve. Set exactly one of `path` and `same_as`.", fields: &[
    may("bandwidth", Number(u64::MAX), "Limit in bytes per second; absent, or 0 in JSON: none"),
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("break_children", Flag, "Serve the image writable although others are based on it, which makes them unusable"),
    may("cache", Text, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    may("driver", Text, "`qemu` serves the image through qemu-nbd; absent: only if the image needs that"),
    may("fixed", Flag, "Preallocate all blocks"),
    may("format", Text, "`vhdx`, `vhd`, `raw`, `qcow2`, `vmdk` or `vdi`; absent: the format it was last served with, else detected from name and content"),
    may("from", Text, "Golden image from which a missing image is cloned; in JSON, an absolute path"),
    may("from_format", Text, "Format of the golden image; absent: detected from name and content"),
    may("iops", Number(u64::MAX), "Limit in requests per second; absent, or 0 in JSON: none"),
    may("naa", Text, "NAA designator to report instead of the stored one: 32 or 16 hexadecimal digits"),
    may("number", Number(65535), "LUN number, 0 to 16383; absent: the lowest free number"),
    may("optional", Flag, "The server starts even if the image cannot be opened, and shows the LUN as failed"),
    may("path", Text, "Absolute path of the image"),
    may("physical_block", Number(u32::MAX as u64), "Physical block size, 512 or 4096; absent: that of the image, or 4096 if it records none"),
    may("product", Text, "Product identification, at most 16 characters"),
    may("read_only", Flag, "Reject writes"),
    may("removable", Flag, "The medium is removable"),
    may("revision", Text, "Product revision level, at most 4 characters"),
    may("same_as", Text, "Another target's LUN to export here too, as `TARGET/NUMBER`"),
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
#[rustfmt::skip] pub(super) static REDIRECT: Schema = Schema { name: "Redirect", about: "The portal to which a target redirects logins.", fields: &[
    may("permanent", Flag, "Permanent (0102h) instead of temporary (0101h)"),
    must("to", Text, "`HOST:PORT`"),
]};
#[rustfmt::skip] pub(super) static REDIRECT_TARGET: Schema = Schema { name: "RedirectTarget", about: "Sets or removes a target's login redirection.", fields: &[
    must("name", Text, "iSCSI name"),
    may("redirect", Object(&REDIRECT), "The new redirection. Omit it to stop redirecting"),
]};
#[rustfmt::skip] pub(super) static REGISTRATION: Schema = Schema { name: "Registration", about: "A registration.", fields: &[
    must("holds", Flag, "Whether this I_T nexus holds the reservation"),
    must("initiator", Text, "Name of the initiator"),
    must("isid", Text, "ISID of the initiator port"),
    must("key", Text, "Reservation key, in hexadecimal"),
    must("logged_in", Flag, "Whether this I_T nexus is currently logged in"),
    must("target_port", Text, "The target port"),
]};
#[rustfmt::skip] pub(super) static RELOAD: Schema = Schema { name: "Reload", about: "Reloads the configuration.", fields: &[
    may("check", Flag, "Show changes without applying them"),
    may("force", Flag, "Allow reusing a LUN number under which a logged-in initiator has seen a different disk"),
]};
#[rustfmt::skip] pub(super) static RELOADED: Schema = Schema { name: "Reloaded", about: "The changes made by a reload.", fields: &[
    must("added", List(&Text), "Targets and LUNs that were added or replaced"),
    must("changed", List(&Text), "Targets and LUNs whose settings changed in place. Also lists `[discovery]`, `[web]` and `single_path` if they changed"),
    must("done", Flag, "Whether the changes were applied; false with `check`"),
    must("notes", List(&Text), "Warnings for the operator"),
    must("removed", List(&Text), "Targets and LUNs that were removed or replaced"),
]};
#[rustfmt::skip] pub(super) static REMOVE_FAULTS: Schema = Schema { name: "RemoveFaults", about: "Faults to remove.", fields: &[
    may("fault", Number(u64::MAX), "ID of the fault to remove. Omit it to remove all faults"),
]};
#[rustfmt::skip] pub(super) static REMOVE_TARGET: Schema = Schema { name: "RemoveTarget", about: "A target to remove.", fields: &[
    must("name", Text, "iSCSI name"),
    may("within", Number(65535), "Seconds to wait for initiators to log out; absent: 2"),
]};
#[rustfmt::skip] pub(super) static REOPEN_LUN: Schema = Schema { name: "ReopenLun", about: "Names a LUN.", fields: &[
    may("force", Flag, "For reset and eject: proceed despite a reservation or prevented medium removal. For reopen: proceed even if the LUN has not failed, or if its image was replaced or overwritten"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
]};
#[rustfmt::skip] pub(super) static RESERVATIONS: Schema = Schema { name: "Reservations", about: "Persistent reservations.", fields: &[
    must("luns", List(&Object(&RESERVED_LUN)), "LUNs"),
]};
#[rustfmt::skip] pub(super) static RESERVATIONS_QUERY: Schema = Schema { name: "ReservationsQuery", about: "Selects LUNs.", fields: &[
    may("lun", Text, "The LUN to report. Defaults to all LUNs that have registrations"),
]};
#[rustfmt::skip] pub(super) static RESERVED_LUN: Schema = Schema { name: "ReservedLun", about: "Persistent reservations of a LUN.", fields: &[
    may("claim", Object(&CLAIM), "The claim on the LUN, if it has a claim record"),
    must("generation", Number(u32::MAX as u64), "PRGENERATION"),
    may("holder", Text, "The reservation holder: an initiator port, or `all registrants`"),
    must("lost", Flag, "Whether the stored reservations are damaged. If so, medium access is refused until REPLACE LOST RESERVATION"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("path", Text, "The image"),
    must("registrations", List(&Object(&REGISTRATION)), "The registered I_T nexuses"),
    may("type", Number(15), "Type of the reservation; null: none"),
    may("type_name", Text, "Name of the reservation type"),
]};
#[rustfmt::skip] pub(super) static REVERT_SNAPSHOT: Schema = Schema { name: "RevertSnapshot", about: "Reverts a target's LUNs to a snapshot.", fields: &[
    may("force", Flag, "Revert even if a LUN is reserved"),
    may("name", Text, "Snapshot name. Defaults to the current snapshot, which is the parent of the served images"),
    may("partial", Flag, "Allow a snapshot whose state is `partial`, and revert only the LUNs that it covers"),
    may("target", Text, "The target; optional if only one is served"),
]};
#[rustfmt::skip] pub(super) static SAVE: Schema = Schema { name: "Save", about: "Selects the unsaved run-time changes to write to the configuration file. The default is all changes.", fields: &[
    may("check", Flag, "Only check that the file is valid and writable"),
    may("discovery", Flag, "Save only the access rules for discovery sessions"),
    may("lun", Text, "Save only the changes to this LUN: `TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    may("target", Text, "Save only the addition, removal or changed settings of this target"),
]};
#[rustfmt::skip] pub(super) static SAVED: Schema = Schema { name: "Saved", about: "The result of saving changes to the configuration file.", fields: &[
    must("file", Text, "Path of the configuration file"),
    must("notes", List(&Text), "Warnings about gateways of the group that have not applied the changes yet"),
    must("saved", List(&Text), "The changes that were saved"),
]};
#[rustfmt::skip] pub(super) static SAVED_CONFIG: Schema = Schema { name: "SavedConfig", about: "The server configuration to use with the restored images.", fields: &[
    must("secrets", List(&Text), "The Base64-encoded contents of the files `lab.toml.secrets/1`, `lab.toml.secrets/2` and so on"),
    must("text", Text, "The text of `lab.toml`"),
]};
#[rustfmt::skip] pub(super) static SAVED_DISK: Schema = Schema { name: "SavedDisk", about: "The metadata that a backup stores for a LUN.", fields: &[
    must("fenceable", Flag, "Whether the LUN is writable or has registered reservation keys, so that a node could be fenced from it"),
    must("logical_block", Number(u32::MAX as u64), "The logical block size in bytes"),
    must("lun", Text, "The LUN, as `TARGET/NUMBER`. If several targets export it, the first is given"),
    must("name", Text, "The file name of the restored image, without `.vhdx`"),
    must("physical_block", Number(u32::MAX as u64), "The physical block size in bytes"),
    must("size", Number(u64::MAX), "The LUN's size in bytes"),
    must("state", Object(&SAVED_STATE), "The LUN's identity and other persistent state"),
    must("state_directory", Text, "The LUN's state directory on the server"),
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
    must("luns", List(&Number(65535)), "The LUNs visible to the session"),
    must("peer", Text, "Address of the initiator"),
    may("portal_group", Number(65535), "The portal group; null for discovery"),
    must("session", Number(65535), "Its handle (TSIH)"),
    must("since", Text, "Login time, in UTC"),
    may("target", Text, "The target; null for discovery"),
    must("tasks", Number(u64::MAX), "Commands in flight"),
]};
#[rustfmt::skip] pub(super) static SESSIONS: Schema = Schema { name: "Sessions", about: "All sessions.", fields: &[
    must("sessions", List(&Object(&SESSION)), "The sessions, sorted by TSIH"),
]};
#[rustfmt::skip] pub(super) static SESSIONS_ENDED: Schema = Schema { name: "SessionsEnded", about: "The number of sessions that were asked to log out, by outcome.", fields: &[
    must("dropped", Number(u64::MAX), "Sessions that the target dropped because their initiators did not log out"),
    must("obeyed", Number(u64::MAX), "Sessions that their initiators logged out"),
    must("remaining", Number(u64::MAX), "Sessions that are still waiting for their I/O to complete"),
]};
#[rustfmt::skip] pub(super) static SESSIONS_HIT: Schema = Schema { name: "SessionsHit", about: "The result of injecting a fault into sessions.", fields: &[
    must("sessions", Number(u64::MAX), "Number of sessions affected"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT: Schema = Schema { name: "Snapshot", about: "A snapshot that was made.", fields: &[
    must("children", List(&Text), "Always empty: an image that has children is not served writable"),
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    must("parent", Text, "The new parent image, which holds the snapshot's data and must not be modified"),
    must("path", Text, "The image that is served: now a differencing disk"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT_CHANGED: Schema = Schema { name: "SnapshotChanged", about: "The result of a snapshot operation: create, revert, delete or cancel.", fields: &[
    must("luns", List(&Number(65535)), "The numbers of the affected LUNs"),
    must("name", Text, "The snapshot"),
    must("target", Text, "The target"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT_FILE: Schema = Schema { name: "SnapshotFile", about: "The snapshot of one LUN.", fields: &[
    must("disk_usage", Number(u64::MAX), "Host disk space used by the file, in bytes"),
    must("number", Number(65535), "The LUN's number"),
    must("path", Text, "The file"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOT_LUN: Schema = Schema { name: "SnapshotLun", about: "A LUN to snapshot.", fields: &[
    must("lun", Text, "`TARGET/NUMBER`, or `NUMBER` if only one target is served"),
    may("name", Text, "Snapshot name. Defaults to the lowest unused number"),
]};
#[rustfmt::skip] pub(super) static SNAPSHOTS_QUERY: Schema = Schema { name: "SnapshotsQuery", about: "Which snapshots to list.", fields: &[
    may("target", Text, "List only this target's snapshots"),
]};
#[rustfmt::skip] pub(super) static STATUS: Schema = Schema { name: "Status", about: "The state of the server.", fields: &[
    must("draining", Flag, "Whether logins are refused"),
    may("memory", Object(&MEMORY), "The memory budget"),
    must("pid", Number(u32::MAX as u64), "Process id"),
    must("portals", List(&Text), "Listen addresses"),
    must("targets", List(&Object(&TARGET)), "The targets, sorted by name"),
    may("temporary", List(&Text), "Changes that are not saved in the configuration file, and are lost when the server stops"),
    must("version", Text, "Program version"),
    may("warnings", List(&Text), "Warnings about initiator ports whose session was replaced by a login from another address in the last hour"),
]};
#[rustfmt::skip] pub(super) static TARGET: Schema = Schema { name: "Target", about: "A target.", fields: &[
    may("alias", Text, "Human-readable alias"),
    may("allow_from", List(&Text), "The networks from which initiators may log in; null: any"),
    may("failed_luns", List(&Object(&FAILED_LUN)), "Its optional LUNs that could not be opened"),
    must("luns", List(&Object(&LUN)), "The LUNs, sorted by number"),
    must("name", Text, "iSCSI name"),
    may("portal_groups", List(&Number(65535)), "Portal groups that expose the target; null: all"),
    may("redirect", Object(&REDIRECT), "The redirection; null: none"),
    must("sessions", Number(u64::MAX), "Number of sessions"),
]};
#[rustfmt::skip] pub(super) static TARGET_CHANGED: Schema = Schema { name: "TargetChanged", about: "A target that was added or removed.", fields: &[
    must("name", Text, "iSCSI name"),
    must("sessions", Object(&SESSIONS_ENDED), "Logout results for the target's sessions"),
]};
#[rustfmt::skip] pub(super) static TARGET_LIST: Schema = Schema { name: "TargetList", about: "The targets.", fields: &[
    must("targets", List(&Object(&LISTED_TARGET)), "The targets, sorted by name"),
]};
#[rustfmt::skip] pub(super) static TARGET_LOGIN: Schema = Schema { name: "TargetLogin", about: "The login keys of a target.", fields: &[
    must("login", Object(&LOGIN_KEYS), "A request lists the keys to change; setting `preset` resets all keys first. A response lists every key"),
    may("target", Text, "The target; optional in a request if there is only one"),
]};
#[rustfmt::skip] pub(super) static TARGET_REDIRECTED: Schema = Schema { name: "TargetRedirected", about: "The current redirection of a target.", fields: &[
    must("name", Text, "iSCSI name"),
    may("redirect", Object(&REDIRECT), "The redirection; null: none"),
]};
#[rustfmt::skip] pub(super) static TARGET_SNAPSHOT: Schema = Schema { name: "TargetSnapshot", about: "A snapshot of a target.", fields: &[
    must("created", Number(u64::MAX), "Creation time, in seconds since 1970"),
    must("current", Flag, "Whether this snapshot is the parent of the served images"),
    must("files", List(&Object(&SNAPSHOT_FILE)), "One file per LUN"),
    must("name", Text, "Snapshot name"),
    may("parent", Text, "Name of the parent snapshot"),
    may("progress", Fraction, "Progress of the merge while the snapshot is being deleted, from 0 to 1"),
    must("state", Text, "`complete`, `deleting`, `partial` or `foreign`. A partial snapshot does not capture exactly the target's writable LUNs at one instant. A foreign snapshot belongs to a different disk that had the same file name"),
    must("target", Text, "The target"),
]};
#[rustfmt::skip] pub(super) static TARGET_SNAPSHOTS: Schema = Schema { name: "TargetSnapshots", about: "The snapshots of targets.", fields: &[
    must("snapshots", List(&Object(&TARGET_SNAPSHOT)), "The snapshots, grouped by target, oldest first"),
]};
#[rustfmt::skip] pub(super) static TRACE: Schema = Schema { name: "Trace", about: "The PDUs of a session, oldest first.", fields: &[
    must("ended", Flag, "Whether the session has ended"),
    must("last", Number(u64::MAX), "Value of `after` for the next request"),
    must("pdus", List(&Object(&TRACED_PDU)), "PDUs"),
]};
#[rustfmt::skip] pub(super) static TRACE_QUERY: Schema = Schema { name: "TraceQuery", about: "Selects the PDUs of a trace.", fields: &[
    may("after", Number(u64::MAX), "Return only PDUs whose `number` is greater than this"),
    may("data", Flag, "Include the bytes of each PDU"),
    must("session", Number(65535), "The session's handle (TSIH)"),
    may("wait", Number(60), "Seconds to wait for a new PDU if there is none to return"),
]};
#[rustfmt::skip] pub(super) static TRACED_PDU: Schema = Schema { name: "TracedPdu", about: "A traced PDU.", fields: &[
    may("bytes", Text, "The PDU in hexadecimal, without digests. Only returned if the request set `data`"),
    must("connection", Number(65535), "Connection ID (CID)"),
    must("from_initiator", Flag, "Whether the initiator sent the PDU"),
    must("initiator", Text, "The initiator's address"),
    must("length", Number(u64::MAX), "Length of the PDU in bytes, without digests"),
    must("microseconds", Number(u64::MAX), "The time in microseconds since 1970"),
    must("number", Number(u64::MAX), "Consecutive number; a gap means that entries were discarded"),
    may("reservation", Text, "Reservation status of the command's sender; null: the LUN has no registrations"),
    must("target", Text, "The target's address"),
    must("text", Text, "Summary of the PDU"),
    must("time", Text, "Capture time, in UTC"),
]};
#[rustfmt::skip] pub(super) static UPDATE_LUN: Schema = Schema { name: "UpdateLun", about: "New options for a LUN that was added through this API and is not saved in the configuration file. Only `read_only`, `removable`, `write_through` and the identifiers can change. An omitted option keeps its value, and null restores its default.", fields: &[
    may("bandwidth", Number(u64::MAX), "Limit in bytes per second; absent, or 0 in JSON: none"),
    may("block_size", Number(u32::MAX as u64), "Logical block size, 512 or 4096"),
    may("break_children", Flag, "Serve the image writable although others are based on it, which makes them unusable"),
    may("cache", Text, "`writeback`, or `none` to bypass the host's page cache; absent: `writeback`"),
    may("driver", Text, "`qemu` serves the image through qemu-nbd; absent: only if the image needs that"),
    may("fixed", Flag, "Preallocate all blocks"),
    may("format", Text, "`vhdx`, `vhd`, `raw`, `qcow2`, `vmdk` or `vdi`; absent: the format it was last served with, else detected from name and content"),
    may("from", Text, "Golden image from which a missing image is cloned; in JSON, an absolute path"),
    may("from_format", Text, "Format of the golden image; absent: detected from name and content"),
    may("iops", Number(u64::MAX), "Limit in requests per second; absent, or 0 in JSON: none"),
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
#[rustfmt::skip] pub(super) static WHICH_SESSIONS: Schema = Schema { name: "WhichSessions", about: "The sessions to disconnect. Set exactly one of `session` and `target`.", fields: &[
    may("session", Number(65535), "The session's handle (TSIH)"),
    may("target", Text, "Every session of this target"),
]};
