//! The validated settings of `serve`, from flags or the configuration file.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use lunkeep_common::login::chap::ChapAlgorithm;
use lunkeep_common::name::IscsiName;

use super::access::{AccessRules, credentials};
use super::ceph::{self, CephSpec};
use super::control_socket;
use super::error::SettingError;
use super::io::Engine;
use super::login::LoginKeys;
use super::lun::LunSettings;
use super::name;
use super::paths::{absolute, is_rbd, real_name};
use super::replicated::Replicated;
use super::spec::{
    Authentication, Control, Credential, LunAddress, Origin, default_portals, exclude_each_other,
};
use super::token::Token;
#[cfg(feature = "cli")]
use crate::gateway;
use crate::iscsi::single_path::NamePattern;
use crate::limits::MEMORY_BUDGET_DEFAULT;
use crate::server::config::{IoConfig, PortalConfig, PortalGroups, Redirect, Settings};
use crate::store::StateLocation;
use crate::store::lun_folder::beside;
use crate::topology::access::Selector;
use crate::topology::sources::Sources;

/// The settings of `serve`.
#[derive(Clone, Debug)]
pub struct ServeSpec {
    /// Where to listen; at least one. See [`Self::listeners`] for the default ones.
    pub portals: Vec<PortalConfig>,
    /// Whether `portals` holds the defaults. If so, a lack of IPv6 on the host is not an error.
    pub default_portals: bool,
    /// Where LUN identities and reservations are stored.
    pub state: StateLocation,
    /// The state directory for images that are added at run time, if their state cannot be stored next to the
    /// image.
    pub fallback_state: Option<PathBuf>,
    /// Only `tgtadm` may change the targets, their LUNs and their access rules.
    pub is_tgtd: bool,
    /// Directories, besides the image's own, that may contain parents of differencing disks.
    pub parent_dirs: Vec<PathBuf>,
    /// The targets. Their names are unique.
    pub targets: Vec<TargetSpec>,
    /// Authentication for discovery sessions.
    pub discovery: Authentication,
    /// Bounds and timeouts of all sessions.
    pub settings: Settings,
    /// Where the control socket is.
    pub control: Control,
    /// The control interface over TCP, if enabled.
    pub web: Option<WebSpec>,
    /// The files with the tokens of `web`.
    pub token_files: Vec<PathBuf>,
    /// The file system that another host takes over.
    pub replicated: Option<Replicated>,
    /// Whether the control interface may inject faults.
    pub faults: bool,
    /// Warnings for the operator.
    pub notes: Vec<String>,
    /// The networks from which discovery sessions may come.
    pub discovery_sources: Sources,
    /// The initiators that are redirected to the gateway that owns their LUNs.
    pub single_path: Vec<NamePattern>,
    /// The algorithms that logins may use.
    pub chap_algorithms: BTreeSet<ChapAlgorithm>,
    /// Whether a CHAP secret may have fewer than 12 bytes.
    pub allow_short_secrets: bool,
    pub engine: Engine,
    pub memory_budget: u64,
    pub ceph: CephSpec,
}

impl Default for ServeSpec {
    fn default() -> Self {
        Self {
            portals: default_portals(),
            default_portals: true,
            state: StateLocation::BesideImage,
            fallback_state: None,
            is_tgtd: false,
            parent_dirs: Vec::new(),
            targets: Vec::new(),
            discovery: Authentication::None,
            settings: Settings::default(),
            control: Control::default(),
            web: None,
            token_files: Vec::new(),
            replicated: None,
            faults: false,
            notes: Vec::new(),
            discovery_sources: Sources::default(),
            single_path: Vec::new(),
            chap_algorithms: ChapAlgorithm::ALL.into(),
            allow_short_secrets: false,
            engine: Engine::Auto,
            memory_budget: MEMORY_BUDGET_DEFAULT,
            ceph: CephSpec::default(),
        }
    }
}

/// How to give a target an access rule on the command line.
pub const RULE_FLAGS: &str =
    "add --allow-initiator NAME, --allow-from NETWORK, --chap-user or --allow-anyone";

/// How to give a target an access rule in a configuration file.
pub const RULE_KEYS: &str = "add `initiator = [{ name = \"NAME\" }]`, `allow_from = [\"NETWORK\"]`, `chap`, or \
                             `others = \"allow\"` for anyone, below its `name`";

/// The refusal of a target without an access rule on the network address `portal`.
pub fn needs_rule(name: Option<&IscsiName>, portal: SocketAddr, advice: &'static str) -> SettingError {
    SettingError::NoRule { target: name.cloned(), portal, advice }
}

impl ServeSpec {
    /// Whether the operator has left the choice of addresses to the server. A gateway exists for other hosts,
    /// so it has no such choice.
    pub fn chooses_portals(&self) -> bool {
        self.default_portals && self.ceph.gateway.is_none()
    }

    /// The portals to bind at the start. The default ones are on loopback while no target admits other hosts.
    /// A server without targets exposes nothing, and listens everywhere for those that `ctl` adds.
    pub fn listeners(&self) -> Vec<PortalConfig> {
        let is_local = self.chooses_portals()
            && !self.targets.is_empty()
            && !self.targets.iter().any(|target| target.access.has_rule());
        let mut portals = self.portals.clone();
        for PortalConfig { listen, .. } in portals.iter_mut().filter(|_| is_local) {
            listen.set_ip(if listen.is_ipv4() {
                Ipv4Addr::LOCALHOST.into()
            } else {
                Ipv6Addr::LOCALHOST.into()
            });
        }
        portals
    }

    /// The first portal that the operator has chosen for other hosts. With one, a target without an access
    /// rule is a mistake.
    pub fn network_portal(&self) -> Option<SocketAddr> {
        let mut chosen = self.portals.iter().filter(|_| !self.chooses_portals()).map(|portal| portal.listen);
        chosen.find(|listen| !listen.ip().to_canonical().is_loopback())
    }

    /// Refuses a target without an access rule if there is a [network portal](Self::network_portal). `advice`
    /// says how to add a rule.
    pub fn check_rules(&self, advice: &'static str) -> Result<(), SettingError> {
        match (self.network_portal(), self.targets.iter().find(|target| !target.access.has_rule())) {
            (Some(portal), Some(target)) => Err(needs_rule(target.name.as_ref(), portal, advice)),
            _ => Ok(()),
        }
    }

    /// The target of that name.
    pub fn target(&self, name: &IscsiName) -> Option<&TargetSpec> {
        self.targets.iter().find(|target| target.name.as_ref() == Some(name))
    }

    /// The settings of every LUN in every target, except `same_as` LUNs.
    pub fn images(&self) -> impl Iterator<Item = &LunSettings> {
        self.targets.iter().flat_map(TargetSpec::images).map(|(_, lun)| lun)
    }

    /// The CHAP credentials of all targets and of discovery.
    pub fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.targets.iter().flat_map(|target| credentials(&target.access)).chain(self.discovery.credentials())
    }

    /// The paths, with their descriptions, that a start from the file `config` needs.
    pub fn files(&self, config: &Path) -> Vec<(&'static str, PathBuf)> {
        let mut files = vec![("configuration", config.to_owned())];
        if let StateLocation::Folder(folder) = &self.state {
            files.push(("state directory", folder.clone()));
        }
        for lun in self.images() {
            files.push(("image", lun.path.clone()));
            // Otherwise it is wherever the image is.
            let state = Some(beside(&real_name(&lun.path))).filter(|state| state.is_symlink());
            files.extend(state.map(|state| ("LUN state", state)));
            files.extend(lun.from.clone().map(|golden| ("golden image", golden)));
        }
        files.extend(self.parent_dirs.iter().map(|folder| ("parent directory", folder.clone())));
        for credential in self.credentials() {
            if let Origin::File(path) = &credential.secret.origin {
                files.push(("secret", path.clone()));
            }
        }
        files.extend(self.token_files.iter().map(|path| ("token", path.clone())));
        files
    }

    /// The access rules for discovery sessions. Only their networks and authentication apply.
    pub fn discovery_access(&self) -> AccessRules {
        let sources = self.discovery_sources.clone();
        AccessRules { sources, authentication: self.discovery.clone(), ..AccessRules::default() }
    }

    /// The access rules of `target`, or of discovery sessions if `target` is `None`.
    pub fn access(&self, target: Option<&IscsiName>) -> Option<AccessRules> {
        target.map_or_else(|| Some(self.discovery_access()), |name| Some(self.target(name)?.access.clone()))
    }

    pub fn set_access(&mut self, target: Option<&IscsiName>, access: AccessRules) {
        match target {
            None => (self.discovery, self.discovery_sources) = (access.authentication, access.sources),
            Some(name) => self.target_mut(name).into_iter().for_each(|own| own.access = access.clone()),
        }
    }

    pub fn target_mut(&mut self, name: &IscsiName) -> Option<&mut TargetSpec> {
        self.targets.iter_mut().find(|target| target.name.as_ref() == Some(name))
    }

    /// The server's I/O engine and memory budget. Fails if io_uring is required and unavailable.
    pub fn io_config(&self) -> Result<IoConfig, SettingError> {
        let mut config = IoConfig::default();
        config.engine = self.engine.resolve()?;
        config.memory_budget = self.memory_budget;
        Ok(config)
    }

    /// Looks up a LUN.
    pub fn lun(&self, lun: &LunAddress) -> Option<&LunSource> {
        self.target(&lun.target)?.luns.get(&lun.number)
    }

    /// The image of a LUN, following `same_as`.
    pub fn image(&self, lun: &LunAddress) -> Option<&LunSettings> {
        self.lun(self.origin(lun)?)?.image()
    }

    /// The LUN whose entry has the image of `lun`.
    pub fn origin<'a>(&'a self, lun: &'a LunAddress) -> Option<&'a LunAddress> {
        match self.lun(lun)? {
            LunSource::Image(_) => Some(lun),
            LunSource::SameAs(origin) => Some(origin),
        }
    }

    /// The image of `lun`, to change its options. `None` unless it is the image at `path`.
    pub fn image_mut(&mut self, lun: &LunAddress, path: &Path) -> Option<&mut LunSettings> {
        let origin = self.origin(lun)?.clone();
        match self.target_mut(&origin.target)?.luns.get_mut(&origin.number)? {
            LunSource::Image(image) if absolute(&image.path) == absolute(path) => Some(image),
            _ => None,
        }
    }

    /// Removes the LUNs `numbers` of a target. The first LUN that is `same_as` one of them takes over its image.
    pub fn remove_luns(&mut self, name: &IscsiName, numbers: &[u16]) {
        let Some(target) = self.target_mut(name) else { return };
        let mut gone: BTreeMap<u16, LunSource> =
            numbers.iter().filter_map(|number| target.luns.remove_entry(number)).collect();
        for target in &mut self.targets {
            let Some(own_name) = &target.name else { continue };
            for (&number, lun) in &mut target.luns {
                let LunSource::SameAs(origin) = lun else { continue };
                if origin.target == *name
                    && let Some(source) = gone.get_mut(&origin.number)
                {
                    *lun = source.clone();
                    if source.image().is_some() {
                        *source = LunSource::SameAs(LunAddress { target: own_name.clone(), number });
                    }
                }
            }
        }
    }

    /// Removes a target, as [`Self::remove_luns`] removes its LUNs.
    pub fn remove_target(&mut self, name: &IscsiName) {
        let Some(target) = self.target(name) else { return };
        self.remove_luns(name, &Vec::from_iter(target.luns.keys().copied()));
        self.targets.retain(|target| target.name.as_ref() != Some(name));
    }

    /// Removes the grants of `lun`, so that none applies to the next disk with its number.
    pub fn remove_grants(&mut self, lun: &LunAddress) {
        if let Some(target) = self.target_mut(&lun.target) {
            target.access.remove_lun(lun.number, &Vec::from_iter(target.luns.keys().copied()));
        }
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
    pub fn control_path(&self, first_state: Option<&Path>) -> Option<PathBuf> {
        let folder = match (&self.control, &self.state) {
            (Control::Absent, _) => return None,
            (Control::At(path), _) => return Some(absolute(path)),
            (Control::InState, StateLocation::Folder(folder)) => folder,
            (Control::InState, StateLocation::BesideImage) => first_state?,
        };
        Some(absolute(&folder.join(control_socket::NAME)))
    }

    /// Refuses a LUN that needs fault injection, unless that is allowed.
    pub fn check_faults(&self, lun: &LunSettings) -> Result<(), SettingError> {
        if self.faults || lun.volatile_cache.is_none() {
            return Ok(());
        }
        Err(SettingError::NeedsFaults(lun.path.clone()))
    }

    /// Checks that all listen addresses can be bound together.
    pub fn check_addresses(&self) -> Result<(), SettingError> {
        let mut portals = self.portals.iter().map(|portal| portal.listen);
        while let Some(portal) = portals.next() {
            if let Some(other) = portals.clone().find(|other| exclude_each_other(portal, *other)) {
                return Err(SettingError::SamePort(portal, other));
            }
            // The control interface's [::] is dual-stack.
            let excludes = |web: &SocketAddr| {
                exclude_each_other(portal, *web)
                    || web.ip() == Ipv6Addr::UNSPECIFIED && web.port() == portal.port()
            };
            if let Some(web) = self.web.as_ref().map(|web| web.listen).filter(excludes) {
                return Err(SettingError::WebPort { portal, web });
            }
        }
        Ok(())
    }
}

/// The control interface over TCP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebSpec {
    /// Address and port to listen on; port 0 takes any free one.
    pub listen: SocketAddr,
    /// The token that clients must present.
    pub token: Token,
    /// A second token, for read-only access.
    pub read_token: Option<Token>,
}

/// A target node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TargetSpec {
    /// Its name; by default one is generated at the first start and stored.
    pub name: Option<IscsiName>,
    /// Human-readable alias (TargetAlias).
    pub alias: Option<String>,
    /// Its logical units by number.
    pub luns: BTreeMap<u16, LunSource>,
    /// Which initiators may log in, and what they see.
    pub access: AccessRules,
    pub login: LoginKeys,
    /// Portal groups that expose it.
    pub portal_groups: PortalGroups,
    /// Where logins are redirected.
    pub redirect: Option<Redirect>,
}

impl TargetSpec {
    /// Warnings about its name, its secrets and the names in its access list.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        let secrets = credentials(&self.access).filter_map(Credential::note);
        let selectors = self.access.entries.keys().filter_map(Selector::note);
        self.name.as_ref().and_then(name::note).into_iter().chain(secrets).chain(selectors)
    }

    /// A copy of its settings.
    #[must_use]
    pub fn without_luns(&self) -> Self {
        Self {
            name: self.name.clone(),
            alias: self.alias.clone(),
            luns: BTreeMap::new(),
            access: self.access.clone(),
            login: self.login.clone(),
            portal_groups: self.portal_groups.clone(),
            redirect: self.redirect.clone(),
        }
    }

    /// The LUNs that have an image.
    pub fn images(&self) -> impl Iterator<Item = (u16, &LunSettings)> {
        self.luns.iter().filter_map(|(number, source)| match source {
            LunSource::Image(lun) => Some((*number, lun)),
            LunSource::SameAs(_) => None,
        })
    }
}

/// What backs a LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly every LUN is an image")]
pub enum LunSource {
    /// A logical unit backed by its own image.
    Image(LunSettings),
    /// The logical unit of another LUN.
    SameAs(LunAddress),
}

impl LunSource {
    pub const fn image(&self) -> Option<&LunSettings> {
        match self {
            Self::Image(image) => Some(image),
            Self::SameAs(_) => None,
        }
    }
}

impl ServeSpec {
    /// Checks the options of the RBD LUNs.
    pub fn check_rbd(&self) -> Result<(), SettingError> {
        for source in self.targets.iter().flat_map(|target| target.luns.values()) {
            match source {
                LunSource::Image(lun) if is_rbd(&lun.path) => {
                    ceph::needs_aptpl(&self.settings)?;
                    ceph::image_of(&lun.image()).map_err(SettingError::value)?;
                }
                LunSource::SameAs(origin) if self.image(origin).is_some_and(|lun| is_rbd(&lun.path)) => {
                    return Err(ceph::no_same_as(origin));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Validates the RBD and gateway settings. On a gateway, also sets the portal group and shortens the
    /// default ping timers.
    #[cfg(feature = "cli")]
    pub fn apply_ceph(&mut self) -> Result<(), SettingError> {
        self.check_rbd()?;
        if self.ceph.group.is_some() && self.ceph.gateway.is_none() {
            return Err(SettingError::Combination(
                "a member of a group needs a name; add --gateway or `gateway`",
            ));
        }
        let Some(name) = &self.ceph.gateway else { return Ok(()) };
        gateway::check_name(name).map_err(SettingError::value)?;
        if self.targets.iter().any(|target| target.name.is_none()) {
            return Err(SettingError::Combination(
                "--gateway needs --iqn, with the same name on every gateway",
            ));
        }
        if self.targets.iter().any(|target| !matches!(target.portal_groups, PortalGroups::All)) {
            return Err(SettingError::Combination(
                "a gateway has a single portal group; remove `portal_groups`",
            ));
        }
        self.portals.iter_mut().for_each(|portal| portal.group = gateway::portal_group(name));
        let (session, default) = (&mut self.settings.session, Settings::default().session);
        if (session.ping_interval, session.ping_timeout) == (default.ping_interval, default.ping_timeout) {
            (session.ping_interval, session.ping_timeout) = (ceph::GATEWAY_PING, ceph::GATEWAY_PING);
        }
        Ok(())
    }
}
