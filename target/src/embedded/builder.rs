//! Describes an embedded target, and starts it.

use std::fmt;
use std::io;
use std::path::Path;

use lunkeep_common::name::IscsiName;

use super::error::invalid;
use super::luns::{EmbeddedLun, PlannedLun};
use super::plan::Plan;
use super::ports::Ports;
use super::target::EmbeddedTarget;
use crate::settings::access::{self, AccessRules};
use crate::settings::secret;
use crate::settings::spec::{Authentication, Credential, UserSecrets};

const MEMORY_TARGET_NAME: &str = "iqn.2026-11.org.lunkeep:embedded:memory";

impl EmbeddedTarget {
    /// Serves `size` bytes of zeros as LUN 0, in blocks of 512 bytes. Only written blocks use memory.
    ///
    /// # Errors
    /// `InvalidInput` if `size` is not a positive multiple of 512, or an OS error from starting the server.
    pub fn memory(size: u64) -> io::Result<Self> {
        Self::builder().memory(size).start()
    }

    /// Serves an existing raw, VHD or VHDX image as LUN 0. Its identity and reservations are kept in
    /// `PATH.lunkeep`, as `lunkeep-target serve --disk PATH` keeps them.
    ///
    /// # Errors
    /// `NotFound` for a missing image; otherwise why it cannot be served.
    pub fn image(path: impl AsRef<Path>) -> io::Result<Self> {
        Self::builder().image(path).start()
    }

    /// Describes a target with several LUNs, several portals or CHAP.
    pub const fn builder() -> EmbeddedBuilder {
        EmbeddedBuilder { name: None, luns: Vec::new(), portals: 1, users: Vec::new(), mutual: None }
    }
}

/// Describes an [`EmbeddedTarget`]. Its LUNs are numbered from 0, in the order in which they are added.
///
/// ```
/// use lunkeep_target::{EmbeddedLun, EmbeddedTarget};
///
/// let target = EmbeddedTarget::builder()
///     .memory(64 << 20)
///     .lun(EmbeddedLun::memory(1 << 30).block_size(4096))
///     .chap("alice", "alice's secret")
///     .start()?;
/// assert!(target.lun_url(1).ends_with("/1"));
/// # Ok::<(), std::io::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct EmbeddedBuilder {
    name: Option<String>,
    luns: Vec<EmbeddedLun>,
    portals: u16,
    users: Vec<Login>,
    mutual: Option<Login>,
}

impl EmbeddedBuilder {
    /// Adds a LUN of `size` bytes in memory. This is short for [`Self::lun`] with [`EmbeddedLun::memory`].
    pub fn memory(self, size: u64) -> Self {
        self.lun(EmbeddedLun::memory(size))
    }

    /// Adds an existing image as a LUN. This is short for [`Self::lun`] with [`EmbeddedLun::image`].
    pub fn image(self, path: impl AsRef<Path>) -> Self {
        self.lun(EmbeddedLun::image(path))
    }

    /// Adds the next LUN.
    pub fn lun(mut self, lun: EmbeddedLun) -> Self {
        self.luns.push(lun);
        self
    }

    /// Sets the target's iSCSI name. By default, a target whose LUN 0 is an image has the name that is stored with
    /// that image, and any other is `iqn.2026-11.org.lunkeep:embedded:memory`.
    pub fn name(mut self, name: &str) -> Self {
        self.name = Some(name.to_owned());
        self
    }

    /// Listens on `count` ports instead of one, for tests of multipath. Each is in a portal group of its own.
    pub const fn portals(mut self, count: u16) -> Self {
        self.portals = count;
        self
    }

    /// Requires CHAP, and admits this user. Call it once for each user. A secret has 12 to 255 bytes. Discovery
    /// needs no authentication.
    pub fn chap(mut self, user: &str, secret: &str) -> Self {
        self.users.push(Login { user: user.to_owned(), secret: secret.to_owned() });
        self
    }

    /// Sets the name and secret with which the target proves itself to initiators that ask for mutual CHAP. It
    /// needs [`Self::chap`], and a secret that no user has.
    pub fn mutual_chap(mut self, user: &str, secret: &str) -> Self {
        self.mutual = Some(Login { user: user.to_owned(), secret: secret.to_owned() });
        self
    }

    /// Starts the target, and returns once initiators can log in.
    ///
    /// # Errors
    /// `InvalidInput` for an invalid description, and `NotFound` for a missing image. Otherwise it says why an
    /// image cannot be served, or is an OS error from starting the server.
    pub fn start(self) -> io::Result<EmbeddedTarget> {
        if self.luns.is_empty() || self.portals == 0 {
            return Err(invalid("a target needs at least one LUN and one portal"));
        }
        let access = self.access_rules()?;
        let mut luns = Vec::new();
        for lun in &self.luns {
            luns.push(lun.plan()?);
        }
        let name = self.target_name(&luns[0])?;
        let ports = Ports::reserve(self.portals)?;
        let plan = Plan::new(name, luns, access, ports.addresses());
        EmbeddedTarget::launch(plan, ports)
    }

    /// `None` stands for the name that is stored with the first LUN.
    fn target_name(&self, first: &PlannedLun) -> io::Result<Option<IscsiName>> {
        let name = match (&self.name, first) {
            (Some(name), _) => name.as_str(),
            (None, PlannedLun::Memory(_)) => MEMORY_TARGET_NAME,
            (None, PlannedLun::Image(_)) => return Ok(None),
        };
        name.parse().map(Some).map_err(invalid)
    }

    fn access_rules(&self) -> io::Result<AccessRules> {
        let mut users = Vec::new();
        for user in &self.users {
            users.push(user.credential()?);
        }
        let mutual = self.mutual.as_ref().map(Login::credential).transpose()?;
        let authentication = Authentication::chap(users, mutual).map_err(invalid)?;
        UserSecrets::of([&authentication]).check_mutual(&authentication).map_err(invalid)?;
        Ok(access::rules(authentication, Vec::new(), Vec::new(), None))
    }
}

/// A CHAP name and secret that have not been checked yet.
#[derive(Clone)]
struct Login {
    user: String,
    secret: String,
}

impl Login {
    fn credential(&self) -> io::Result<Credential> {
        // The settings' own message would advise a flag of the program.
        let secret = secret::text(&self.secret, false).map_err(|_| {
            let user = &self.user;
            invalid(format!(
                "the CHAP secret of {user:?} must have 12 to 255 bytes, and no control characters"
            ))
        })?;
        Credential::new(&self.user, secret).map_err(invalid)
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}
