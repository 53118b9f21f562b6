//! The arguments of `claim`, and their conversion to a claim's configuration.

use std::ffi::OsString;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, ValueEnum};
use lunkeep_common::text::TargetAddress;
use tokio::sync::watch;

use super::super::argument::{self, RedactingParser, seconds};
use super::super::connection::ConnectionArguments;
use super::super::failure::Failure;
use super::super::job::SUPERVISION_HELP;
use super::super::{size, url};
use crate::api::login::{self, Claimant, Login};
use crate::api::open_set::OpenSet;
use crate::cluster::claim::driver::{ClaimOptions, Claimed, ClaimedConfig, DiskLayout};
use crate::cluster::claim::{Mode, NodeId};
use crate::limits::LUNS_OF_GROUP_MAX;
use crate::node_daemon::settings::tag_of;

/// The default cluster tag.
pub(in super::super) const CLUSTER: &str = "1ee7";

const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}{after-help}\n\n{all-args}";

const EXAMPLES: &str = "\
Examples:
  lunkeep-initiator claim $URL --standby -- ./service    on each node: one runs it, the others wait
  lunkeep-initiator claim data=$URL1 log=$URL2 --standby -- ./service
  lunkeep-initiator claim $URL --device /dev/lunkeep/db -- mkfs.ext4 /dev/lunkeep/db
  lunkeep-initiator claim $URL --status";

const NOTES: &str = "\
COMMAND must access the LUN over NBD or through --device; any other session gets RESERVATION CONFLICT. NBD_SOCKET is the Unix socket, and NBD_URI \
its URI for qemu, nbdcopy and nbd-client. LUNKEEP_DEVICE is the path of --device, LUNKEEP_EPOCH is the claim's epoch and LUNKEEP_KEY its reservation key.
With several LUNs, these describe the first. Each LUN has NBD_SOCKET_NAME, NBD_URI_NAME and LUNKEEP_DEVICE_NAME, and LUNKEEP_LUNS lists the names.

Exit codes:
  COMMAND's  COMMAND exited, and the LUN was flushed and parked
   0         the LUN was handed to a node with --early, and COMMAND was stopped after --grace
   1         with --standby: COMMAND exited with 0, but left processes in the background
   5, 6      COMMAND exited with 0, but one of its writes failed and was not repeated
   7         the LUN is in use; COMMAND was not run
  10         the claim or its unflushed writes were lost, or --early did not get the LUN, and COMMAND was stopped
  others     see `lunkeep-initiator --help`; COMMAND was not run, or was stopped
If COMMAND uses the same codes, the events of --json tell them apart.";

#[derive(Debug, Args)]
#[command(help_template = TEMPLATE, after_help = EXAMPLES, after_long_help = format!("{EXAMPLES}\n\n{SUPERVISION_HELP}\n\n{NOTES}"))]
#[command(group = ArgGroup::new("waiting").args(["wait", "standby"]))]
#[command(group = ArgGroup::new("takeover").args(["standby", "force"]))]
#[command(group = ArgGroup::new("task").args(["status", "release", "migrate"]).conflicts_with_all(["command", "socket", "device", "standby", "early", "layout"]))]
pub(in super::super) struct Arguments {
    /// iscsi://[user[%password]@]host[:port]/target/lun; several are claimed as one
    ///
    /// NAME=URL names a LUN in COMMAND's environment, in capitals; the default is its position, from 0. env:VARIABLE
    /// takes the URL from the environment.
    #[arg(value_name = "URL", required = true, value_parser = RedactingParser(disk))]
    pub(super) disks: Vec<DiskArgument>,
    /// Who else may access the LUN.
    #[arg(long, value_name = "MODE", default_value = "exclusive")]
    #[arg(help_heading = "Disk")]
    mode: ModeArgument,
    /// Disk layout: whether COMMAND gets the whole LUN, or the last MiB is set aside for claim metadata.
    #[arg(long, value_name = "LAYOUT", default_value = "auto")]
    #[arg(help_heading = "Disk", hide_short_help = true)]
    layout: LayoutArgument,
    /// Wait until the owner leaves, for at most SECONDS if given.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "4294967295")]
    #[arg(help_heading = "Failover")]
    pub(super) wait: Option<u32>,
    /// Wait, and take over if the owner dies or hangs.
    ///
    /// Only an owner that uses --standby or --early is replaced.
    #[arg(long, conflicts_with = "force")]
    #[arg(help_heading = "Failover")]
    pub(super) standby: bool,
    /// With --standby: seconds without a heartbeat before the takeover, 0.25 or more [default: 2].
    ///
    /// COMMAND is suspended after nine tenths of this time. A successor waits for the longer of its own value and
    /// the owner's, also with --force.
    #[arg(long, value_name = "SECONDS", requires = "takeover", value_parser = standby_timeout)]
    #[arg(help_heading = "Failover")]
    standby_timeout: Option<Duration>,
    /// If the target is down at startup, wait for it, for at most SECONDS if given.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true, default_missing_value = "4294967295", conflicts_with = "task")]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    wait_for_target: Option<u32>,
    /// Fence the owner or all registrants, and take the LUN.
    ///
    /// Fenced nodes lose any data that they have not written yet.
    #[arg(long)]
    #[arg(help_heading = "Failover")]
    pub(super) force: bool,
    /// Succeed the present owner, as the destination of a live migration.
    ///
    /// COMMAND starts at once, and can read. Its first write asks the owner for the LUN, and gets it if the owner has
    /// flushed all its writes, or else when the owner's COMMAND exits. If the owner writes again or dies, or another
    /// node gets the LUN, COMMAND is stopped before anything is written. The claim sends heartbeats.
    #[arg(long, requires = "waiting")]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    pub(super) early: bool,
    /// Show the LUN's owner, layout and reservation keys.
    #[arg(long, conflicts_with_all = ["wait", "force"])]
    #[arg(help_heading = "Maintenance")]
    pub(super) status: bool,
    /// Free a parked (idle) LUN for any initiator.
    ///
    /// This removes the reservation that the last owner left. If the LUN is in use, add --force.
    #[arg(long, conflicts_with = "mode")]
    #[arg(help_heading = "Maintenance")]
    pub(super) release: bool,
    /// Convert an idle LUN to the whole-disk layout, which keeps no claim metadata in the last MiB. Lunkeep
    /// 0.1.0 cannot claim the LUN afterwards.
    #[arg(long, conflicts_with_all = ["mode", "force"])]
    #[arg(help_heading = "Maintenance", hide_short_help = true)]
    pub(super) migrate: bool,
    /// Number of this node, 0 to 4095, unique in the cluster [default: derived from the initiator name].
    #[arg(long, value_name = "N", value_parser = node)]
    #[arg(help_heading = "Failover")]
    node: Option<NodeId>,
    /// Name of this node in the target's log and status [default: the host name].
    #[arg(long, value_name = "NAME")]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    node_name: Option<String>,
    /// Tag that identifies the cluster in reservation keys, 1 to ffff, or the name of a cluster with the
    /// default tag. Nodes need the same tag to share a LUN or to take it over from each other.
    #[arg(long, value_name = "HEX|NAME", default_value = CLUSTER, value_parser = tag_or_name)]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    cluster: NonZeroU16,
    /// Additional portal of the target, in any portal group; may be repeated. The claim moves to this portal
    /// if the current path fails or ALUA prefers this portal. It applies to the URLs with the first URL's portal.
    #[arg(long = "portal", value_name = "HOST[:PORT]", value_parser = url::portal)]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    portals: Vec<TargetAddress>,
    /// Seconds that requests wait for an unreachable target. COMMAND is then stopped, because another node may own the LUN
    /// [default: 60, or 10 with --standby].
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86400))]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    patience: Option<u64>,
    /// Size of the buffer of unflushed writes, which an exclusive claim resends after a target crash. With 0,
    /// such a crash ends the claim.
    #[arg(long, value_name = "SIZE", default_value = "64M", value_parser = size::parse)]
    #[arg(help_heading = "Disk", hide_short_help = true)]
    replay_buffer: u64,
    #[command(flatten)]
    pub(super) supervision: super::supervision::SupervisionArguments,
    /// Unix socket for NBD, created with mode 0600 [default: in a temporary directory]. Without COMMAND, the claim is held until SIGINT
    /// or SIGTERM. Give it once for each URL.
    #[arg(long, value_name = "PATH")]
    #[arg(help_heading = "Disk", hide_short_help = true)]
    pub(super) socket: Vec<PathBuf>,
    /// Provide a block device, with PATH as a link to it.
    ///
    /// Needs root, and kernel NBD or nbdfuse. Without COMMAND, the claim is held until SIGINT or SIGTERM. Give it
    /// once for each URL.
    #[arg(long, value_name = "PATH", conflicts_with = "early")]
    #[arg(help_heading = "Disk")]
    pub(super) device: Vec<PathBuf>,
    /// Unix socket that reports the owner, pauses and the lease as lines of JSON. COMMAND gets it in LUNKEEP_STATUS_SOCKET.
    #[arg(long, value_name = "PATH", conflicts_with = "task", value_parser = |path: &str| std::path::absolute(path))]
    #[arg(help_heading = "Failover", hide_short_help = true)]
    pub(super) status_socket: Option<PathBuf>,
    #[command(flatten)]
    pub(super) connection: ConnectionArguments,
    /// The command to run while this node owns the LUN.
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
}

/// `[NAME=]URL`.
#[derive(Clone, Debug)]
pub(super) struct DiskArgument {
    /// As the suffix of an environment variable.
    name: Option<String>,
    pub(super) url: url::Url,
}

fn disk(text: &str) -> Result<DiskArgument, argument::UrlArgumentError> {
    let is_name =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let named = text.split_once('=').filter(|(name, _)| is_name(name));
    Ok(DiskArgument {
        name: named.map(|(name, _)| name.to_ascii_uppercase().replace(['-', '.'], "_")),
        url: argument::url(named.map_or(text, |(_, url)| url))?,
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ModeArgument {
    /// Only this node reads and writes (type 3).
    Exclusive,
    /// Only this node writes; any initiator may read (type 1).
    OpenReads,
    /// Any number of nodes write (type 7). They must coordinate their writes themselves.
    Shared,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LayoutArgument {
    /// Keep the LUN's existing layout. On a Lunkeep target, use whole-disk if the LUN has no layout yet.
    Auto,
    /// Expose every byte, and write no metadata to the disk.
    WholeDisk,
    /// Store claim metadata in the LUN's last MiB, as Lunkeep 0.1.0 does.
    LastMib,
}

pub(in super::super) fn node(text: &str) -> Result<NodeId, &'static str> {
    text.parse().ok().and_then(NodeId::new).ok_or("not a number from 0 to 4095")
}

pub(in super::super) fn cluster(text: &str) -> Result<NonZeroU16, &'static str> {
    u16::from_str_radix(text, 16)
        .ok()
        .and_then(NonZeroU16::new)
        .ok_or("not a hexadecimal number from 1 to ffff")
}

/// Hexadecimal digits, also after `0x`, are never a name, so that a mistyped tag is refused.
fn tag_or_name(text: &str) -> Result<NonZeroU16, &'static str> {
    let digits = text.trim_start_matches('+').trim_start_matches("0x");
    if digits.bytes().all(|byte| byte.is_ascii_hexdigit()) { cluster(text) } else { Ok(tag_of(text)) }
}

pub(super) fn standby_timeout(text: &str) -> Result<Duration, &'static str> {
    let timeout = seconds(text).filter(|timeout| *timeout >= Claimed::STANDBY_TIMEOUT_MIN);
    timeout.ok_or("not a number of seconds of at least 0.25")
}

impl Arguments {
    /// Whether this invocation exports the LUN over NBD, rather than doing one task and exiting.
    pub(in super::super) const fn serves(&self) -> bool {
        !(self.status || self.release || self.migrate)
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.mode != ModeArgument::Shared
    }

    pub(super) fn standby_timeout(&self) -> Duration {
        self.standby_timeout.unwrap_or(Claimed::STANDBY_TIMEOUT)
    }

    pub(super) fn patience(&self) -> Duration {
        self.patience.map_or(login::claim_path_timeout(self.standby), Duration::from_secs)
    }

    /// The name of the disk at `index`, as the suffix of its environment variables.
    pub(super) fn name(&self, index: usize) -> String {
        self.disks[index].name.clone().unwrap_or_else(|| index.to_string())
    }

    /// The name with which messages tell the disks apart, if there are several.
    pub(super) fn label(&self, index: usize) -> Option<String> {
        (self.disks.len() > 1).then(|| self.name(index))
    }

    /// Checks the list of disks, and the flags that are given for each.
    pub(super) fn check_disks(&self) -> Result<(), Failure> {
        let count = self.disks.len();
        if count > LUNS_OF_GROUP_MAX {
            return Err(Failure::usage(format!("a claim has at most {LUNS_OF_GROUP_MAX} LUNs")));
        }
        let names: Vec<_> = (0..count).map(|index| self.name(index)).collect();
        if let Some(index) = (0..count).find(|&index| names[..index].contains(&names[index])) {
            let name = &names[index];
            return Err(Failure::usage(format!(
                "two LUNs have the name {name}; give each its own with NAME=URL"
            )));
        }
        for (flag, paths) in [("--socket", &self.socket), ("--device", &self.device)] {
            let repeats = (0..paths.len()).any(|index| paths[..index].contains(&paths[index]));
            if repeats || ![0, count].contains(&paths.len()) {
                return Err(Failure::usage(format!("give {flag} once for each URL, with different paths")));
            }
        }
        Ok(())
    }

    /// Logs in to `disks` without claiming anything.
    pub(super) async fn open(&self, disks: &[DiskArgument]) -> Result<OpenSet, Failure> {
        if self.standby && self.mode == ModeArgument::Shared {
            return Err(Failure::usage(
                "--standby needs a single owner; it cannot be used with --mode shared",
            ));
        }
        let layout = match self.layout {
            // `--release` has to claim the LUN first. Claim it with the whole-disk layout, so that no claim
            // metadata is written to the disk.
            _ if self.release => DiskLayout::WholeDisk,
            LayoutArgument::Auto => DiskLayout::Auto,
            LayoutArgument::WholeDisk => DiskLayout::WholeDisk,
            LayoutArgument::LastMib => DiskLayout::LastMib,
        };
        let wait_for_target = Duration::from_secs(self.wait_for_target.unwrap_or(0).into());
        let mut options = ClaimOptions::default();
        options.layout = layout;
        options.heartbeat = self.standby || self.early && self.is_exclusive();
        options.wait_for_target = wait_for_target;
        options.replay_buffer = self.replay_buffer;
        options.lease_timeout = super::supervision::lease_timeout(self);
        let configs = self.configs(disks).await?;
        Ok(OpenSet::open(configs, &options, watch::Sender::default()).await?)
    }

    async fn configs(&self, disks: &[DiskArgument]) -> Result<Vec<ClaimedConfig>, Failure> {
        let mode = match self.mode {
            ModeArgument::Exclusive => Mode::Exclusive { fence_reads: true },
            ModeArgument::OpenReads => Mode::Exclusive { fence_reads: false },
            ModeArgument::Shared => Mode::Shared { incarnation: getrandom::u32()? },
        };
        let claimant = Claimant { cluster: self.cluster, node: self.node, mode };
        let login = Login { node_name: self.node_name.clone(), ..self.connection.login() };
        let mut configs = Vec::new();
        for (DiskArgument { url, .. }, index) in disks.iter().zip(0..) {
            let mut config = login.claimed_lun(url, index, self.patience(), claimant).await?;
            if url.portal == self.disks[0].url.portal {
                config.lun.portals.extend_from_slice(&self.portals);
            }
            configs.push(config);
        }
        Ok(configs)
    }
}
