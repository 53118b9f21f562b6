//! Backward-compatible settings types, and their conversions to and from the current types.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use lunkeep_common::name::IscsiName;

use crate::cli::serve::ServeArgs;
use crate::server::config::{PortalGroups, Redirect, Settings};
use crate::settings::access::AccessLists as _;
use crate::settings::access::AccessRules;
use crate::settings::model;
pub use crate::settings::spec::{
    Access, Announce, Authentication, Control, CreateSpec, Credential, DEFAULT_PORT, LunAddress, LunView,
    PortalSpec, Secret, Serial, WEB_PORT, alias, default_portals, exclude_each_other, host_of, parse_listen,
    parse_web, redirect_to,
};
use crate::settings::token::Token;
use crate::store::StateLocation;

pub type LunSpec = crate::settings::spec::LunSpec<crate::image::Format>;

/// The settings of `serve`.
#[derive(Clone, Debug)]
pub struct ServeSpec {
    /// Where to listen; at least one.
    pub portals: Vec<PortalSpec>,
    /// Whether `portals` has its default value. If so, missing IPv6 support on the host is not an error.
    pub default_portals: bool,
    /// Where LUN identities and reservations are stored.
    pub state: StateLocation,
    /// Directories, besides the image's own, that may contain parents of differencing disks.
    pub parent_dirs: Vec<PathBuf>,
    /// The targets; at least one, with different names.
    pub targets: Vec<TargetSpec>,
    /// Authentication for discovery sessions.
    pub discovery: Authentication,
    /// Bounds and timeouts of all sessions.
    pub settings: Settings,
    /// Where the control socket is.
    pub control: Control,
    /// The control interface over TCP, if enabled.
    pub web: Option<WebSpec>,
    /// Whether the control interface may inject faults.
    pub faults: bool,
    /// Warnings for the operator.
    pub notes: Vec<String>,
}

/// The control interface over TCP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebSpec {
    /// Address and port to listen on; port 0 takes any free one.
    pub listen: SocketAddr,
    /// The token that clients must present.
    pub token: Token,
}

/// A target node.
#[derive(Clone, Debug)]
pub struct TargetSpec {
    /// Its name; by default one is generated at the first start and stored.
    pub name: Option<IscsiName>,
    /// Human-readable alias (TargetAlias).
    pub alias: Option<String>,
    /// The target's logical units by number. There must be at least one, unless the target redirects logins.
    pub luns: BTreeMap<u16, LunSource>,
    /// How initiators authenticate.
    pub authentication: Authentication,
    /// Which initiators may log in, and what they see.
    pub access: Access,
    /// Portal groups that expose it.
    pub portal_groups: PortalGroups,
    /// Where logins are redirected.
    pub redirect: Option<Redirect>,
}

/// What backs a LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LunSource {
    /// A logical unit backed by its own image.
    Image(LunSpec),
    /// A logical unit of another target.
    SameAs(LunAddress),
}

impl ServeSpec {
    /// The target of that name.
    #[must_use]
    pub fn target(&self, name: &IscsiName) -> Option<&TargetSpec> {
        self.targets.iter().find(|target| target.name.as_ref() == Some(name))
    }

    /// Looks up a LUN.
    #[must_use]
    pub fn lun(&self, lun: &LunAddress) -> Option<&LunSource> {
        self.target(&lun.target)?.luns.get(&lun.number)
    }

    /// The image of a LUN, following `same_as`.
    #[must_use]
    pub fn image(&self, lun: &LunAddress) -> Option<&LunSpec> {
        let source = match self.lun(lun)? {
            LunSource::SameAs(origin) => self.lun(origin)?,
            image @ LunSource::Image(_) => image,
        };
        if let LunSource::Image(image) = source { Some(image) } else { None }
    }

    /// Sets a LUN, or with `None` removes it. Does nothing if the target does not exist.
    pub fn put_lun(&mut self, lun: &LunAddress, source: Option<LunSource>) {
        let target = self.targets.iter_mut().find(|target| target.name.as_ref() == Some(&lun.target));
        if let Some(target) = target {
            target.luns.remove(&lun.number);
            target.luns.extend(source.map(|source| (lun.number, source)));
        }
    }

    /// The control socket's path, unless it is disabled. `first_state` is the state directory of the first
    /// LUN.
    #[must_use]
    pub fn control_path(&self, first_state: Option<&Path>) -> Option<PathBuf> {
        self.clone().current().control_path(first_state)
    }

    /// Checks that all listen addresses can be bound together.
    ///
    /// # Errors
    /// Names two addresses that conflict.
    pub fn check_addresses(&self) -> Result<(), String> {
        self.clone().current().check_addresses()
    }

    pub(super) fn current(self) -> model::ServeSpec {
        let Self {
            portals,
            default_portals,
            state,
            parent_dirs,
            targets,
            discovery,
            settings,
            control,
            web,
            faults,
            notes,
        } = self;
        let targets = targets.into_iter().map(TargetSpec::current).collect();
        let web = web.map(|WebSpec { listen, token }| model::WebSpec { listen, token, read_token: None });
        model::ServeSpec {
            portals,
            default_portals,
            state,
            parent_dirs,
            targets,
            discovery,
            settings,
            control,
            web,
            faults,
            notes,
            ..Default::default()
        }
    }

    /// Converts to the backward-compatible type. Fails on settings that this type cannot represent and that
    /// are unsafe to drop.
    pub(super) fn frozen(spec: model::ServeSpec) -> Result<Self, &'static str> {
        if spec.chap_algorithms != model::ServeSpec::default().chap_algorithms {
            return Err("`chap_algorithms` is supported only by `lunkeep-target serve`");
        }
        if spec.images().any(|lun| lun.from.is_some()) {
            // Reject the `from` option. If it were ignored, the `size` option would create an empty disk
            // instead of a clone.
            return Err("`from` is supported only by `lunkeep-target serve`");
        }
        if !spec.discovery_sources.is_any()
            || spec.targets.iter().any(|target| !target.access.sources.is_any())
        {
            return Err("`allow_from` is supported only by `lunkeep-target serve`");
        }
        let is_list =
            |own: &AccessRules| *own == AccessRules::of_list(own.authentication.clone(), own.list());
        if spec.targets.iter().any(|target| !is_list(&target.access) || !target.login.values().is_empty()) {
            return Err(
                "`others`, `login` and an initiator's keys besides `name` and `luns` are supported only by `lunkeep-target serve`",
            );
        }
        let model::ServeSpec {
            portals,
            default_portals,
            state,
            parent_dirs,
            targets,
            discovery,
            settings,
            control,
            web,
            faults,
            notes,
            ..
        } = spec;
        let targets = targets.into_iter().map(TargetSpec::frozen).collect();
        let web = web.map(|web| WebSpec { listen: web.listen, token: web.token });
        Ok(Self {
            portals,
            default_portals,
            state,
            parent_dirs,
            targets,
            discovery,
            settings,
            control,
            web,
            faults,
            notes,
        })
    }
}

impl TargetSpec {
    fn current(self) -> model::TargetSpec {
        let Self { name, alias, luns, authentication, access, portal_groups, redirect } = self;
        let lun = |source| match source {
            LunSource::Image(image) => model::LunSource::Image(image.into()),
            LunSource::SameAs(origin) => model::LunSource::SameAs(origin),
        };
        let luns = luns.into_iter().map(|(number, source)| (number, lun(source))).collect();
        model::TargetSpec {
            name,
            alias,
            luns,
            access: AccessRules::of_list(authentication, access),
            portal_groups,
            redirect,
            ..Default::default()
        }
    }

    fn frozen(target: model::TargetSpec) -> Self {
        let model::TargetSpec { name, alias, luns, access, portal_groups, redirect, .. } = target;
        let lun = |source| match source {
            model::LunSource::Image(lun) => LunSource::Image(lun.image().builtin()),
            model::LunSource::SameAs(origin) => LunSource::SameAs(origin),
        };
        let luns = luns.into_iter().map(|(number, source)| (number, lun(source))).collect();
        Self {
            name,
            alias,
            luns,
            access: access.list(),
            authentication: access.authentication,
            portal_groups,
            redirect,
        }
    }
}

impl ServeArgs {
    /// Builds the settings from the flags and the configuration file.
    ///
    /// # Errors
    /// Fails, with a message of one or more lines, if they are invalid or have restrictions that a
    /// [`ServeSpec`] cannot hold.
    pub fn spec(&self) -> Result<ServeSpec, String> {
        Ok(ServeSpec::frozen(self.settings(false)?)?)
    }
}
