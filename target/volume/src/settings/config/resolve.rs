//! Validates the parsed tables (names, addresses, cross-references, secrets) and builds a [`ServeSpec`].

mod access;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use lunkeep_common::config::Problem;
use lunkeep_common::name::{IscsiName, PortalGroupTag};
use lunkeep_common::scsi::Lun as WireLun;

use super::tables::List;
use super::tables::{At, File, Limits, Lun, Portal, Reservations, Target, Web};
use crate::ceph::ClientConfig;
use crate::gateway;
use crate::limits::{CONNECTIONS_PER_SESSION_MAX, SESSION_MEMORY_MIN};
use crate::server::config::{ColdResetPolicy, PortalConfig, PortalGroups, Redirect, Settings};
use crate::settings::ceph::{CephSpec, group_name};
use crate::settings::error::SettingError;
use crate::settings::io;
use crate::settings::lun::LunOption;
use crate::settings::lun::{Kind, LunSettings};
use crate::settings::model::{LunSource, ServeSpec, TargetSpec, WebSpec};
use crate::settings::paths::{is_nbd, is_rbd, nbd_url};
use crate::settings::secret;
use crate::settings::spec::{
    Authentication, Control, Credential, LunAddress, alias, default_portals, exclude_each_other,
    parse_announce, parse_listen, parse_web, redirect_to,
};
use crate::settings::token::Token;
use crate::store::StateLocation;
use crate::topology::sources::Sources;
use lunkeep_common::config::size;
use lunkeep_common::login::chap::ChapAlgorithm;

/// Validates the tables. Paths are relative to `folder`.
///
/// # Errors
/// Returns all problems found.
pub(super) fn resolve(
    file: File,
    folder: &Path,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<ServeSpec, Vec<Problem>> {
    let (problems, notes, groups, mutual) = Default::default();
    let mut resolver =
        Resolver { folder, variable, allow_short: file.allow_short_secrets, problems, notes, groups, mutual };
    let spec = resolver.file(file);
    if resolver.problems.is_empty() { Ok(spec) } else { Err(resolver.problems) }
}

struct Resolver<'a> {
    folder: &'a Path,
    variable: &'a dyn Fn(&str) -> Option<String>,
    allow_short: bool,
    problems: Vec<Problem>,
    notes: Vec<String>,
    /// The portal groups that have at least one portal.
    groups: BTreeSet<PortalGroupTag>,
    /// Each authentication setting that uses mutual CHAP, with its position in the file.
    mutual: Vec<(Range<usize>, Authentication)>,
}

impl Resolver<'_> {
    fn problem(&mut self, at: Range<usize>, message: impl Into<String>, help: impl Into<String>) {
        self.problems.push(Problem::new(Some(at), message, help));
    }

    fn refuse<T>(&mut self, at: Range<usize>, message: impl Into<String>, help: &str) -> Option<T> {
        self.problem(at, message, help);
        None
    }

    /// Returns the value, or records the error at its position.
    fn keep<T, E: Display>(&mut self, at: Range<usize>, result: Result<T, E>) -> Option<T> {
        result.map_err(|error| self.problem(at, error.to_string(), "")).ok()
    }

    fn parsed<T: FromStr<Err: Display>>(&mut self, text: &At<String>) -> Option<T> {
        self.keep(text.span(), text.get_ref().parse())
    }

    fn file(&mut self, file: File) -> ServeSpec {
        let ceph = self.ceph(&file);
        let default_are_used = file.portal.is_empty();
        let portals = if default_are_used { default_portals() } else { self.portals(&file.portal) };
        self.groups = portals.iter().map(|portal| portal.group).collect();
        let discovery = file.discovery.as_ref().map_or(Authentication::None, |discovery| {
            self.authentication(&discovery.chap, discovery.mutual_chap.as_ref())
        });
        self.notes.extend(discovery.credentials().filter_map(Credential::note));
        let mut targets: Vec<TargetSpec> = Vec::new();
        for target in &file.target {
            let spec = self.target(target);
            if spec.name.is_some() && targets.iter().any(|other| other.name == spec.name) {
                self.problem(
                    target.name.span(),
                    "another target has this name",
                    "give each target its own name",
                );
            }
            self.notes.extend(spec.notes());
            targets.push(spec);
        }
        self.references(&file.target, &targets);
        self.own_secrets(&discovery, &targets);
        if let Some(state) = file.state.as_ref().filter(|state| state.get_ref().is_empty()) {
            self.problem(
                state.span(),
                "the directory name is empty",
                "write \".\" for the directory of this file, or remove the key to keep each image's state next to it",
            );
        }
        let state = match &file.state {
            Some(state) => StateLocation::Folder(self.folder.join(state.get_ref())),
            None => StateLocation::BesideImage,
        };
        let control = match &file.control {
            None => Control::InState,
            Some(path) if path.get_ref().is_empty() => Control::Absent,
            Some(path) => Control::At(self.folder.join(path.get_ref())),
        };
        let parent_dirs = file.parent_dirs.iter().map(|folder| self.folder.join(folder.get_ref())).collect();
        let limits = file.limits.unwrap_or_default();
        let mut settings = self.settings(&limits);
        self.reservations(&file.reservations.unwrap_or_default(), &mut settings);
        let web = file.web.as_ref().and_then(|web| self.web(web));
        let tokens = file.web.iter().flat_map(|web| web.token_file.iter().chain(&web.read_token_file));
        let token_files = tokens.map(|path| self.folder.join(path.get_ref())).collect();
        let discovery_sources = self.sources(file.discovery.and_then(|table| table.allow_from).as_ref());
        let engine = file.io_engine.and_then(|engine| self.parsed(&engine));
        let budget =
            limits.memory_budget.and_then(|size| self.keep(size.span(), io::memory_budget(size.get_ref())));
        let chap_algorithms = file.chap_algorithms.map(|names| self.chap_algorithms(&names));
        let single_path = file.single_path.iter().filter_map(|name| self.parsed(name)).collect();
        let (notes, default) = (std::mem::take(&mut self.notes), ServeSpec::default());
        ServeSpec {
            portals,
            default_portals: default_are_used,
            state,
            parent_dirs,
            targets,
            discovery,
            settings,
            control,
            web,
            token_files,
            faults: file.faults,
            notes,
            discovery_sources,
            single_path,
            chap_algorithms: chap_algorithms.unwrap_or(default.chap_algorithms),
            allow_short_secrets: file.allow_short_secrets,
            engine: engine.unwrap_or(default.engine),
            memory_budget: budget.unwrap_or(default.memory_budget),
            ceph,
            ..default
        }
    }

    fn settings(&mut self, table: &Limits) -> Settings {
        let mut settings = Settings::default();
        if let Some(sessions) = self.within(table.sessions.as_ref(), 1..=65535) {
            settings.sessions_max = sessions as usize;
        }
        if let Some(depth) = self.within(table.queue_depth.as_ref(), 1..=4096) {
            settings.session.queue_depth = depth;
        }
        if let Some(memory) = &table.session_memory {
            let bytes = self.keep(memory.span(), size::parse(memory.get_ref()));
            match bytes.map(u32::try_from) {
                Some(Ok(bytes)) if bytes >= SESSION_MEMORY_MIN => settings.session_buffer_bytes = bytes,
                Some(_) => self.problem(memory.span(), "session memory must be 16M to 4095M", ""),
                None => {}
            }
        }
        if let Some(connections) =
            self.within(table.max_connections.as_ref(), 1..=CONNECTIONS_PER_SESSION_MAX.into())
        {
            settings.offer.max_connections = u16::try_from(connections).unwrap_or(1);
        }
        if let Some(level) = self.within(table.error_recovery_level.as_ref(), 0..=2) {
            settings.offer.error_recovery_level = u8::try_from(level).unwrap_or(0);
        }
        let times = [
            (&table.login_timeout, &mut settings.login_timeout),
            (&table.ping_interval, &mut settings.session.ping_interval),
            (&table.ping_timeout, &mut settings.session.ping_timeout),
            (&table.drain_timeout, &mut settings.drain_timeout),
        ];
        for (seconds, setting) in times {
            if let Some(seconds) = self.within(seconds.as_ref(), 1..=3600) {
                *setting = Duration::from_secs(seconds.into());
            }
        }
        settings
    }

    fn sources(&mut self, list: Option<&List>) -> Sources {
        let Some(list) = list else { return Sources::default() };
        if list.get_ref().is_empty() {
            self.problem(list.span(), "the list is empty", "name a network, or remove the key to allow all");
        }
        Sources(list.get_ref().iter().filter_map(|network| self.parsed(network)).collect())
    }

    fn chap_algorithms(&mut self, names: &List) -> BTreeSet<ChapAlgorithm> {
        if names.get_ref().is_empty() {
            self.problem(
                names.span(),
                "the list needs at least one algorithm",
                "remove the key to allow all",
            );
        }
        let parsed = |name: &At<String>| self.keep(name.span(), io::chap_algorithm(name.get_ref()));
        names.get_ref().iter().filter_map(parsed).collect()
    }

    fn ceph(&mut self, file: &File) -> CephSpec {
        let [gateway, conf, id, keyring] =
            [&file.gateway, &file.ceph_conf, &file.ceph_id, &file.ceph_keyring].map(Clone::clone);
        for key in [&conf, &id, &keyring].into_iter().flatten().filter(|key| key.get_ref().is_empty()) {
            self.problem(key.span(), "the value is empty", "remove the key to use Ceph's default");
        }
        if let Some(name) = &gateway {
            self.keep(name.span(), gateway::check_name(name.get_ref()));
        }
        let [conf, keyring] = [conf, keyring].map(|path| path.map(|path| self.folder.join(path.get_ref())));
        let client = ClientConfig { conf, id: id.map(At::into_inner), keyring };
        let group = file.group.as_ref().and_then(|name| self.keep(name.span(), group_name(name.get_ref())));
        CephSpec { client, gateway: gateway.map(At::into_inner), group, ..CephSpec::default() }
    }

    fn reservations(&mut self, table: &Reservations, settings: &mut Settings) {
        if let Some(force) = table.force_aptpl {
            settings.force_aptpl = force;
        }
        let Some(policy) = &table.cold_reset else { return };
        settings.cold_reset = match policy.get_ref().as_str() {
            "everyone" => ColdResetPolicy::Everyone,
            "harmless" => ColdResetPolicy::Harmless,
            "nobody" => ColdResetPolicy::Nobody,
            _ => {
                return self.problem(
                    policy.span(),
                    "unknown policy for TARGET COLD RESET",
                    "write \"everyone\", \"harmless\" or \"nobody\"",
                );
            }
        };
    }

    /// Resolves `[web]`, which requires a token.
    fn web(&mut self, table: &Web) -> Option<WebSpec> {
        let listen = self.keep(table.listen.span(), parse_web(table.listen.get_ref()));
        let token = match (&table.token_file, &table.token_env) {
            (Some(file), None) => self.token(file),
            (None, Some(name)) => {
                let value = self.variable(name);
                value.and_then(|value| self.keep(name.span(), Token::new(value.as_bytes())))
            }
            (None, None) => self.refuse(
                table.listen.span(),
                "the network control interface requires a token",
                "add `token_file` or `token_env`",
            ),
            (Some(_), Some(name)) => {
                self.refuse(name.span(), "`token_file` and `token_env` are both set", "remove one of the two")
            }
        };
        let read_token = table.read_token_file.as_ref().and_then(|file| self.token(file));
        Some(WebSpec { listen: listen?, token: token?, read_token })
    }

    fn token(&mut self, file: &At<String>) -> Option<Token> {
        let path = self.secret_path(file);
        self.keep(file.span(), Token::from_file(&path))
    }

    fn secret_path(&mut self, file: &At<String>) -> PathBuf {
        let path = self.folder.join(file.get_ref());
        self.notes.extend(secret::exposure(&path));
        path
    }

    fn variable(&mut self, name: &At<String>) -> Option<String> {
        let value = (self.variable)(name.get_ref());
        self.keep(name.span(), value.ok_or_else(|| SettingError::NoVariable(name.get_ref().clone())))
    }

    fn within(&mut self, value: Option<&At<u32>>, range: RangeInclusive<u32>) -> Option<u32> {
        let value = value?;
        if range.contains(value.get_ref()) {
            return Some(*value.get_ref());
        }
        self.refuse(value.span(), format!("expected a number from {} to {}", range.start(), range.end()), "")
    }

    fn portals(&mut self, tables: &[Portal]) -> Vec<PortalConfig> {
        let mut portals: Vec<PortalConfig> = Vec::new();
        for table in tables {
            let listen = self.keep(table.listen.span(), parse_listen(table.listen.get_ref()));
            let announce = table
                .announce
                .as_ref()
                .and_then(|text| self.keep(text.span(), parse_announce(text.get_ref())));
            let group = table.group.as_ref().map_or(1, |group| *group.get_ref());
            if let Some(at) = table.group.as_ref().filter(|group| *group.get_ref() == 0) {
                self.problem(at.span(), "portal group tags begin at 1", "write a number from 1 to 65535");
            }
            let Some(listen) = listen else { continue };
            if let Some(other) = portals.iter().find(|other| exclude_each_other(other.listen, listen)) {
                self.problem(
                    table.listen.span(),
                    format!("another portal listens on {}", other.listen),
                    "remove one of the two",
                );
            }
            portals.push(PortalConfig { listen, announce, group: PortalGroupTag(group) });
        }
        portals
    }

    fn target(&mut self, table: &Target) -> TargetSpec {
        let name = self.keep(table.name.span(), IscsiName::foreign(table.name.get_ref()));
        let alias = table.alias.as_ref().and_then(|text| self.keep(text.span(), alias(text.get_ref())));
        let mut luns = BTreeMap::new();
        for (place, lun) in table.lun.iter().enumerate() {
            let (number, at) = match &lun.get_ref().number {
                Some(number) => (*number.get_ref(), number.span()),
                None => (u16::try_from(place).unwrap_or(u16::MAX), place_of(lun)),
            };
            if number > WireLun::NUMBER_MAX {
                self.problem(
                    at.clone(),
                    format!("LUN {number} is too high"),
                    format!("LUN numbers go from 0 to {}", WireLun::NUMBER_MAX),
                );
            }
            let Some(source) = self.lun(lun) else { continue };
            if luns.insert(number, source).is_some() {
                self.problem(
                    at,
                    format!("LUN {number} appears twice"),
                    "without `number`, LUNs are numbered in file order: 0, 1, and so on",
                );
            }
        }
        let access = self.access(table, &luns);
        let login = table.login.as_ref().map_or_else(Default::default, |keys| {
            self.keep(keys.span(), keys.get_ref().check());
            keys.get_ref().clone()
        });
        let portal_groups = self.portal_groups(table.portal_groups.as_ref());
        let redirect = table.redirect.as_ref().and_then(|redirect| {
            let to = self.keep(redirect.to.span(), redirect_to(redirect.to.get_ref()))?;
            Some(Redirect { to, permanent: redirect.permanent.unwrap_or(false) })
        });
        TargetSpec { name, alias, luns, access, login, portal_groups, redirect }
    }

    /// Resolves a target's `portal_groups`. Each listed group must have a portal through which to reach the
    /// target.
    fn portal_groups(&mut self, groups: Option<&At<Vec<At<u16>>>>) -> PortalGroups {
        let Some(groups) = groups else { return PortalGroups::All };
        if groups.get_ref().is_empty() {
            self.problem(
                groups.span(),
                "the target is unreachable without a portal group",
                "name one, or remove the key to use all portals",
            );
        }
        for group in groups.get_ref() {
            let tag = PortalGroupTag(*group.get_ref());
            if !self.groups.contains(&tag) {
                self.problem(
                    group.span(),
                    format!("no [[portal]] has the group {}", tag.0),
                    "portals without `group` are in group 1",
                );
            }
        }
        PortalGroups::Only(groups.get_ref().iter().map(|group| PortalGroupTag(*group.get_ref())).collect())
    }

    fn lun(&mut self, table: &At<Lun>) -> Option<LunSource> {
        match (&table.get_ref().path, &table.get_ref().same_as) {
            (Some(path), None) => Some(LunSource::Image(self.image(table.get_ref(), path))),
            (None, Some(same_as)) => {
                for (_, value) in &table.get_ref().options {
                    let help = "set this on the LUN that has the `path`";
                    self.problem(value.span(), "only `number` can be combined with `same_as`", help);
                }
self.parsed(same_as).map(LunSource::SameAs)
            }
            (Some(_), Some(same_as)) => self.refuse(
                    same_as.span(),
                    "`path` and `same_as` are both set",
                    "remove one: a LUN either has its own image or exports the logical unit of another target",
),
            (None, None) => self.refuse(
                    table.span(),
                    "key `path` is missing in [target.lun]",
                    "add a line `path = ...`, or `same_as = \"TARGET/NUMBER\"` to export the LUN of another target",
),
        }
    }

    /// Checks that every `same_as` names an image LUN.
    fn references(&mut self, tables: &[Target], targets: &[TargetSpec]) {
        for table in tables {
            for same_as in table.lun.iter().filter_map(|lun| lun.get_ref().same_as.as_ref()) {
                let Ok(address) = same_as.get_ref().parse::<LunAddress>() else { continue };
                let other = targets.iter().find(|other| other.name.as_ref() == Some(&address.target));
                let (message, help) = match other.map(|other| other.luns.get(&address.number)) {
                    None => (format!("there is no target {}", address.target), "write TARGET/NUMBER"),
                    Some(None) => (format!("target {} has no LUN {}", address.target, address.number), ""),
                    Some(Some(LunSource::SameAs(origin))) => (
                        format!("LUN {address} is itself the same as {origin}"),
                        "name the LUN that has a `path`",
                    ),
                    Some(_) => continue,
                };
                self.problem(same_as.span(), message, help);
            }
        }
    }

    fn image(&mut self, table: &Lun, path: &At<String>) -> LunSettings {
        if path.get_ref().is_empty() {
            self.problem(path.span(), "the path is empty", "write the path of the image");
        }
        // Call `exists` only for `rbd:` names, because accessing an ordinary image could block on a hung file
        // system.
        let folder = self.folder;
        let is_file = |text: &str| !is_rbd(text.as_ref()) || folder.join(text).exists();
        let resolved = |text: &str| match Path::new(text) {
            url if is_nbd(url) => nbd_url(url, folder),
            _ if !text.is_empty() && is_file(text) => folder.join(text),
            _ => text.into(),
        };
        let mut lun = LunSettings::of(resolved(path.get_ref()));
        for (option, value) in &table.options {
            let text = value.get_ref();
            let text =
                if option.kind == Kind::Path { &resolved(text).to_string_lossy().into() } else { text };
            self.keep(value.span(), (option.set)(&mut lun, text));
        }
        // Skip `validate` if `size` or `from` failed to parse. The option is then unset, and would also be
        // reported as missing.
        let is_unset = |(option, _): &(&LunOption, _)| {
            matches!(option.key, "size" | "from") && (option.get)(&lun).is_none()
        };
        if let (Err((key, reason)), false) = (lun.validate(), table.options.iter().any(is_unset)) {
            let value = table.options.iter().find(|(option, _)| option.key == key).map(|(_, value)| value);
            self.problem(value.unwrap_or(path).span(), reason, "");
        }
        lun
    }
}

/// The span at which to report problems with the LUN as a whole.
fn place_of(lun: &At<Lun>) -> Range<usize> {
    let named = lun.get_ref().path.as_ref().or(lun.get_ref().same_as.as_ref());
    named.map_or_else(|| lun.span(), At::span)
}
