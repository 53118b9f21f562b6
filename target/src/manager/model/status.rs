//! The responses of `/health` and `/v1/status`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Claim, Redirect};

/// Whether the server is up and its LUNs are healthy.
///
/// It omits LUN names, because the route requires no token.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Health {
    /// `draining` while logins are refused. Otherwise `degraded` if a LUN is stalled, failed or out of space, or
    /// if `group` is `failed`. Otherwise `ok`.
    pub status: String,
    /// Program version.
    pub version: String,

    /// The worst state of any LUN: `ok`, `low_space`, `stalled` or `failed`.
    pub(crate) storage: String,
    /// The commit that the program was built from, if it is known.
    pub(crate) commit: Option<String>,
    /// Whether this gateway has applied its group's configuration: `ok` or `failed`; absent without a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
}

/// The state of the server.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Status {
    /// Program version.
    pub(crate) version: String,
    /// Process id.
    pub(crate) pid: u32,
    /// When the server started, in UTC. The numbers of events start over with it, unless it stores them.
    #[serde(default)]
    pub(crate) started: String,
    /// Whether logins are refused.
    pub(crate) draining: bool,
    /// Listen addresses.
    pub(crate) portals: Vec<String>,
    /// The targets, sorted by name.
    pub(crate) targets: Vec<Target>,
    /// The memory budget.
    pub(crate) memory: Option<Memory>,
    /// Whether the server has a configuration file, in which changes can be saved.
    #[serde(default)]
    pub(crate) has_config_file: bool,
    /// Changes that are not saved in the configuration file, and are lost when the server stops.
    #[serde(default)]
    pub(crate) temporary: Vec<String>,
    /// Warnings about initiator ports whose session was replaced by a login from another address in the last
    /// hour, about logins that were refused in the last five minutes, and about configured paths that a disk has
    /// left.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
    /// Everything that needs attention, the severe first.
    #[serde(default)]
    pub(crate) problems: Vec<Problem>,
    /// The file systems that hold writable images, as of a second ago.
    #[serde(default)]
    pub(crate) file_systems: Vec<FileSystemSpace>,
}

/// The space of a file system.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FileSystemSpace {
    /// Where it is mounted.
    pub(crate) path: PathBuf,
    /// Its size in bytes.
    pub(crate) size: u64,
    /// The bytes that are free.
    pub(crate) free: u64,
    /// The bytes that its thin disks would still take if hosts filled them.
    pub(crate) may_grow: u64,
}

/// Something that needs attention.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Problem {
    /// `TARGET/NUMBER`; null if it concerns the server.
    pub(crate) lun: Option<String>,
    /// Whether I/O fails or hangs.
    pub(crate) severe: bool,
    /// The problem in words, which may change.
    pub(crate) text: String,
    /// What to do about it, if `text` does not say so.
    pub(crate) advice: Option<String>,
}

/// A target.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Target {
    /// iSCSI name.
    pub(crate) name: String,
    /// Human-readable alias.
    pub(crate) alias: Option<String>,
    /// Portal groups that expose the target; null: all.
    pub(crate) portal_groups: Option<Vec<u16>>,
    /// The networks from which initiators may log in; null: any.
    pub(crate) allow_from: Option<Vec<String>>,
    /// The redirection; null: none.
    pub(crate) redirect: Option<Redirect>,
    /// Number of sessions.
    pub(crate) sessions: usize,
    /// The LUNs, sorted by number.
    pub(crate) luns: Vec<ServedLun>,
    /// Its optional LUNs that could not be opened.
    #[serde(default)]
    pub(crate) failed_luns: Vec<FailedLun>,
    /// Why a snapshot of the target would be refused; null if nothing is known against it.
    pub(crate) snapshot_refusal: Option<String>,
}

/// An optional LUN that could not be opened. Initiators do not see it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FailedLun {
    /// LUN number.
    pub(crate) number: u16,
    /// The image.
    pub(crate) path: PathBuf,
    /// Why the LUN could not be opened.
    pub(crate) reason: String,
}

/// A LUN.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Lun"))]
pub(crate) struct ServedLun {
    #[serde(flatten)]
    pub(crate) lun: Lun,
    /// `cd` for a CD-ROM drive; absent for a disk.
    #[serde(rename = "type", default, skip_serializing_if = "Option::is_none")]
    pub(crate) device_type: Option<String>,
    /// Its health.
    pub(crate) health: Option<LunHealth>,
    /// The LUN's I/O engine, cache mode and limits.
    pub(crate) io: Option<LunIoStatus>,
    /// The LUN's owner and path state; null unless the LUN is in a gateway group.
    pub(crate) gateway: Option<LunGateway>,
    /// Whether all I/O is refused until an initiator replaces the lost reservations.
    #[serde(default)]
    pub(crate) reservations_lost: bool,
    /// The initiators whose unflushed writes may be lost. Their I/O fails until they attach the disk again.
    #[serde(default)]
    pub(crate) lost_writes: Vec<String>,
    /// The node that uses the LUN, or `all registrants`; null if it is free or released.
    pub(crate) used_by: Option<String>,
    /// The reservation in words, such as `held by b for group data`; null if there is none.
    pub(crate) summary: Option<String>,
    /// The use of this disk, up to 64 periods, also before a restart. The last is the present one.
    #[serde(default)]
    pub(crate) timeline: Vec<Period>,
    /// The changes that the LUN does not allow.
    #[serde(default)]
    pub(crate) refusals: Refusals,
}

/// A period in which the use of a LUN did not change.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Period {
    /// Its start, in UTC.
    pub(crate) since: String,
    /// The node that uses the LUN, or `all registrants`; null if it is free or released.
    pub(crate) node: Option<String>,
    /// The node that holds the reservation for `node`, and forwards its I/O.
    pub(crate) relay: Option<String>,
    /// Whether the holder of the reservation has no session.
    pub(crate) gone: bool,
    /// Whether the owner of a claim is logged in, but has stopped sending commands.
    #[serde(default)]
    pub(crate) silent: bool,
}

/// For each change, why it would be refused whatever its parameters; null if nothing is known against it.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Refusals {
    /// Growing the LUN.
    pub(crate) grow: Option<String>,
    /// Converting it.
    pub(crate) convert: Option<String>,
    /// Renaming its image.
    pub(crate) rename: Option<String>,
    /// Deleting it.
    pub(crate) delete: Option<String>,
}

/// The health of a LUN.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunHealth {
    /// `ok`, `low_space`, `stalled` or `failed`.
    pub(crate) state: String,
    /// The reason for `state`. If the state is `ok`, this is a warning or null.
    pub(crate) reason: Option<String>,
    /// When the LUN entered this state, in UTC; null if the state is `ok`.
    pub(crate) since: Option<String>,
    /// Whether reads are refused because the image or a parent was overwritten.
    pub(crate) reads_refused: bool,
    /// Whether writes are refused because the image or a parent was deleted, replaced or overwritten.
    pub(crate) writes_refused: bool,
    /// Whether writes fail for lack of space. The state is then `low_space`.
    #[serde(default)]
    pub(crate) out_of_space: bool,
}

/// The ownership and path state of a LUN that gateways share.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LunGateway {
    /// The gateway that owns the LUN; null while the LUN is moving or Ceph is unreachable.
    pub(crate) owner: Option<String>,
    /// The state of the path through this server: `active`, `standby` or `unavailable`.
    pub(crate) access: String,
    /// Number of times that this server has fenced another gateway to take over the LUN.
    pub(crate) takeovers: u64,
    /// Whether any gateway has yet to confirm that it enforces the latest reservation change.
    #[serde(default)]
    pub(crate) reservations_pending: bool,
}

/// How a LUN performs I/O.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "LunIo"))]
pub(crate) struct LunIoStatus {
    /// `io_uring` or `threads`.
    pub(crate) engine: String,
    /// `writeback` or `none`.
    pub(crate) cache: String,
    /// Limit in requests per second; null: none.
    pub(crate) iops: Option<u64>,
    /// Limit in bytes per second; null: none.
    pub(crate) bandwidth: Option<u64>,
}

/// Memory for data in flight.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Memory {
    /// The memory budget in bytes.
    pub(crate) budget: u64,
    /// Bytes in use.
    pub(crate) used: u64,
}

/// A LUN.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Lun {
    /// LUN number.
    pub number: u16,
    /// The image.
    pub path: PathBuf,
    /// Image format.
    pub format: String,
    /// Size in bytes.
    pub size: u64,
    /// Logical block size.
    pub block_size: u32,
    /// Files in the image chain, including parents.
    pub chain: usize,
    /// Whether blocks can be deallocated.
    pub thin: bool,
    /// Whether writes are refused.
    pub read_only: bool,
    /// Whether the medium is removable.
    pub removable: bool,
    /// Whether every write is durable before it is acknowledged, because of the LUN's option or `--replicated`.
    #[serde(default)]
    pub write_through: bool,
    /// Whether a medium is loaded.
    pub medium: bool,
    /// Whether an initiator holds a reservation.
    pub reserved: bool,
    /// Who holds the persistent reservation: an initiator port, or `all registrants`.
    pub holder: Option<String>,
    /// The claim on the LUN, if it has a claim record.
    pub claim: Option<Claim>,
    /// Number of persistent reservation registrations.
    pub registrations: usize,
    /// Progress of a running FORMAT UNIT or SANITIZE, from 0 to 1; null if neither is running.
    pub erasing: Option<f64>,
    /// Commands in flight.
    pub tasks: usize,
    /// Serial number.
    pub serial: String,
    /// NAA designator, in hexadecimal digits.
    pub naa: String,
    /// I/O counters since the LUN was added.
    pub counted: Counted,
}

/// I/O counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Counted {
    /// Reads.
    pub reads: u64,
    /// Bytes read.
    pub read_bytes: u64,
    /// Total duration of reads.
    pub read_seconds: f64,
    /// Writes.
    pub writes: u64,
    /// Bytes written.
    pub write_bytes: u64,
    /// Total duration of writes.
    pub write_seconds: f64,
    /// Deallocations.
    pub unmaps: u64,
    /// Flushes.
    pub flushes: u64,
    /// Operations that failed.
    pub errors: u64,
}

impl std::ops::Deref for ServedLun {
    type Target = Lun;
    fn deref(&self) -> &Lun {
        &self.lun
    }
}
