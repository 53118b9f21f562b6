//! Backward-compatible types for the tables of the configuration file, and their conversion.

use serde::Deserialize;

use crate::settings::config::tables::{self as current, as_text};
pub use crate::settings::config::tables::{At, Chap, LunMap, Portal, Redirect, Reservations, WORDS};
use crate::settings::lun::LunOption;

/// The configuration file's tables that the backward-compatible API exposes, each with its keys.
pub const KEYS: [(&str, &[&str]); 12] = {
    let all = current::KEYS;
    [all[0], all[1], all[2], all[3], all[4], all[5], all[6], all[7], all[8], all[11], all[12], all[13]]
};

/// The whole file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct File {
    /// State directory.
    pub state: Option<At<String>>,
    /// The control socket; empty: none.
    pub control: Option<At<String>>,
    /// Directories that may contain parents of differencing disks.
    #[serde(default)]
    pub parent_dirs: Vec<At<String>>,
    /// Whether fault injection is allowed.
    #[serde(default)]
    pub faults: bool,
    /// The control interface over TCP.
    pub web: Option<Web>,
    /// Where to listen.
    #[serde(default)]
    pub portal: Vec<Portal>,
    /// Authentication for discovery sessions.
    pub discovery: Option<Discovery>,
    /// Bounds and timeouts.
    pub limits: Option<Limits>,
    /// Persistent reservations.
    pub reservations: Option<Reservations>,
    /// The targets to serve.
    #[serde(default)]
    pub target: Vec<Target>,
}

/// `[web]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Web {
    /// Address and port.
    pub listen: At<String>,
    /// File containing the authentication token.
    pub token_file: Option<At<String>>,
    /// Environment variable containing the authentication token.
    pub token_env: Option<At<String>>,
}

/// `[discovery]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Discovery {
    /// Users for discovery sessions.
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    /// The target's mutual CHAP credential for discovery sessions.
    pub mutual_chap: Option<At<Chap>>,
}

/// `[limits]`; times are in seconds.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Maximum number of concurrent sessions.
    pub sessions: Option<At<u32>>,
    /// Commands outstanding in one session.
    pub queue_depth: Option<At<u32>>,
    /// Limit on the read buffers of one session, in bytes.
    pub session_memory: Option<At<String>>,
    /// MaxConnections that is offered.
    pub max_connections: Option<At<u32>>,
    /// ErrorRecoveryLevel that is offered.
    pub error_recovery_level: Option<At<u32>>,
    /// Time allowed for a login.
    pub login_timeout: Option<At<u32>>,
    /// Idle time after which the target sends a NOP-In.
    pub ping_interval: Option<At<u32>>,
    /// Time allowed for the reply to a NOP-In.
    pub ping_timeout: Option<At<u32>>,
    /// Time that an abort waits for I/O in flight before it fails.
    pub drain_timeout: Option<At<u32>>,
}

/// `[[target]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// iSCSI name.
    pub name: At<String>,
    /// Human-readable alias.
    pub alias: Option<At<String>>,
    /// Logical units.
    #[serde(default)]
    pub lun: Vec<At<Lun>>,
    /// The CHAP users that may log in.
    #[serde(default)]
    pub chap: Vec<At<Chap>>,
    /// The target's mutual CHAP credential.
    pub mutual_chap: Option<At<Chap>>,
    /// The initiators that may log in. If the list is empty, any initiator may.
    #[serde(default)]
    pub initiator: Vec<Initiator>,
    /// Portal groups that expose the target; by default all.
    pub portal_groups: Option<At<Vec<At<u16>>>>,
    /// Where logins are redirected.
    pub redirect: Option<Redirect>,
}

/// `[[target.initiator]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Initiator {
    /// iSCSI name.
    pub name: At<String>,
    /// The LUNs visible to this initiator; by default all.
    pub luns: Option<At<LunMap>>,
}

/// `[[target.lun]]`
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lun {
    /// LUN number; by default its position among the target's LUNs.
    pub number: Option<At<u16>>,
    /// The image.
    pub path: Option<At<String>>,
    /// `TARGET/NUMBER` of another target's LUN to export, instead of an image.
    pub same_as: Option<At<String>>,
    /// `raw`, `vhd` or `vhdx`.
    pub format: Option<At<String>>,
    /// Size of an image that is to be created when missing.
    pub size: Option<At<String>>,
    /// Preallocate the image when creating it.
    pub fixed: Option<At<bool>>,
    /// Logical block size.
    pub block_size: Option<At<u32>>,
    /// Refuse writes.
    pub read_only: Option<At<bool>>,
    /// The medium can be ejected and loaded.
    pub removable: Option<At<bool>>,
    /// Serial number to use instead of the stored one.
    pub serial: Option<At<String>>,
}

impl File {
    pub(super) fn current(self) -> current::File {
        let Self {
            state,
            control,
            parent_dirs,
            faults,
            web,
            portal,
            discovery,
            limits,
            reservations,
            target,
        } = self;
        current::File {
            state,
            control,
            parent_dirs,
            faults,
            web: web.map(|Web { listen, token_file, token_env }| current::Web {
                listen,
                token_file,
                token_env,
                read_token_file: None,
            }),
            portal,
            discovery: discovery.map(|Discovery { chap, mutual_chap }| current::Discovery {
                chap,
                mutual_chap,
                allow_from: None,
            }),
            limits: limits.map(Limits::current),
            reservations,
            target: target.into_iter().map(Target::current).collect(),
            ..Default::default()
        }
    }
}

impl Limits {
    fn current(self) -> current::Limits {
        current::Limits {
            sessions: self.sessions,
            queue_depth: self.queue_depth,
            session_memory: self.session_memory,
            max_connections: self.max_connections,
            error_recovery_level: self.error_recovery_level,
            login_timeout: self.login_timeout,
            ping_interval: self.ping_interval,
            ping_timeout: self.ping_timeout,
            drain_timeout: self.drain_timeout,
            ..Default::default()
        }
    }
}

impl Target {
    fn current(self) -> current::Target {
        let Self { name, alias, lun, chap, mutual_chap, initiator, portal_groups, redirect } = self;
        let lun = lun.into_iter().map(|lun| At::new(lun.span(), lun.into_inner().current())).collect();
        let entry = |Initiator { name, luns }| {
            At::new(name.span(), current::Initiator { name: Some(name), luns, ..Default::default() })
        };
        current::Target {
            name,
            alias,
            lun,
            chap,
            mutual_chap,
            initiator: initiator.into_iter().map(entry).collect(),
            others: None,
            login: None,
            allow_from: None,
            portal_groups,
            redirect,
        }
    }
}

impl Lun {
    fn current(self) -> current::Lun {
        let options = [
            ("format", self.format),
            ("size", self.size),
            ("fixed", self.fixed.as_ref().map(as_text)),
            ("block_size", self.block_size.as_ref().map(as_text)),
            ("read_only", self.read_only.as_ref().map(as_text)),
            ("removable", self.removable.as_ref().map(as_text)),
            ("serial", self.serial),
        ];
        let options =
            options.into_iter().filter_map(|(key, value)| LunOption::with_key(key).zip(value)).collect();
        current::Lun { number: self.number, path: self.path, same_as: self.same_as, options }
    }
}
