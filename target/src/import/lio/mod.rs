//! Reads targetcli's `saveconfig.json`.
//!
//! LIO keeps LUNs, access and portals per portal group of a target. Lunkeep keeps LUNs and access per target,
//! and portal groups per server, so a setup can be imported only if it behaves the same under both models.

mod file;
mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use self::file::{Acl, File, Group, Rest, StorageObject, text};
use super::error::ImportError;
use super::setup::{Account, Chap, Initiator, Others, Setup, Target, lun_number};
use super::{Report, Selection, login, require_utf8};
use crate::settings::lun::LunSettings;

/// LIO's default parameters for a portal group. Only values that differ from these are imported.
const DEFAULTS: [(&str, &str); 13] = [
    ("HeaderDigest", "CRC32C,None"),
    ("DataDigest", "CRC32C,None"),
    ("InitialR2T", "Yes"),
    ("ImmediateData", "Yes"),
    ("MaxXmitDataSegmentLength", "262144"),
    ("MaxBurstLength", "262144"),
    ("FirstBurstLength", "65536"),
    ("MaxOutstandingR2T", "1"),
    ("MaxConnections", "1"),
    ("ErrorRecoveryLevel", "0"),
    ("DefaultTime2Wait", "2"),
    ("DefaultTime2Retain", "20"),
    ("TargetAlias", "LIO Target"),
];

const CREDENTIALS: [&str; 4] = ["userid", "password", "mutual_userid", "mutual_password"];

pub(super) fn read(path: &Path, json: &str, selection: &Selection, report: &mut Report) -> Option<Setup> {
    report.keep(path.display(), require_utf8(json))?;
    let parsed =
        serde_json::from_str::<File>(json).map_err(|error| format!("not a valid saveconfig.json: {error}"));
    let file = report.keep(path.display(), parsed)?;
    refuse_unknown(&file.rest, &[], &path.display().to_string(), report);
    let mut objects = BTreeMap::new();
    for object in &file.storage_objects {
        let name = format!("/backstores/{}/{}", object.plugin, object.name);
        if objects.insert(name.clone(), object).is_some() {
            report.problem(name, "it is defined twice");
        }
    }
    let mut reader = Reader { objects, luns: BTreeMap::new(), ports: Vec::new(), selection, report };
    let mut setup = Setup::default();
    for fabric in file.fabric_modules.iter().filter(|fabric| fabric.name == "iscsi") {
        let chap = reader.credentials(&fabric.rest, "discovery_", &["cpus_allowed_list"], "discovery");
        if fabric.discovery_enable_auth.0 {
            if chap.users.is_empty() {
                reader
                    .report
                    .problem("discovery", "it requires authentication, but has no user and password");
            }
            setup.discovery = chap;
        }
    }
    for target in file.targets.iter().filter(|target| selection.has(&target.wwn)) {
        setup.targets.extend(reader.target(target));
    }
    reader.portals(&mut setup);
    if selection.targets.is_empty() {
        for name in reader.objects.keys().filter(|name| !reader.luns.contains_key(*name)) {
            reader.report.note(name, "no imported target serves it");
        }
    }
    Some(setup)
}

/// Reports each JSON member that is not `known` as a problem, since ignoring it could drop an access
/// restriction.
fn refuse_unknown(rest: &Rest, known: &[&str], place: &str, report: &mut Report) {
    for key in rest.keys().filter(|key| !known.contains(&key.as_str())) {
        report.problem(place, format_args!("`{key}` is not supported"));
    }
}

/// A portal group of one target.
struct Port {
    target: String,
    tag: u16,
    addresses: BTreeSet<SocketAddr>,
}

struct Reader<'a> {
    objects: BTreeMap<String, &'a StorageObject>,
    /// The LUN settings converted from each storage object in use, by the object's name.
    luns: BTreeMap<String, Option<LunSettings>>,
    ports: Vec<Port>,
    selection: &'a Selection,
    report: &'a mut Report,
}

impl Reader<'_> {
    fn target(&mut self, target: &file::Target) -> Option<Target> {
        let name = &target.wwn;
        if target.fabric != "iscsi" {
            let text =
                format!("the fabric {} is not supported; choose the others with --target", target.fabric);
            self.report.problem(name, text);
            return None;
        }
        refuse_unknown(&target.rest, &[], name, self.report);
        let (mut first, mut tags) = (None::<Target>, BTreeSet::new());
        for (next, group) in (1..=u16::MAX).zip(&target.tpgs) {
            let tag = group.tag.unwrap_or(next);
            let place = format!("{name}/tpg{tag}");
            let addresses = self.addresses(group, &place);
            if group.enable.is_some_and(|enable| !enable.0) || addresses.is_empty() {
                self.report.note(place, "it is disabled or has no portal, and is left out");
                continue;
            }
            if !tags.insert(tag) {
                self.report.problem(&place, "it is defined twice");
            }
            self.ports.push(Port { target: name.clone(), tag, addresses });
            let own = self.group(name, group, &place);
            let Some(own) = self.report.keep(&place, own) else { continue };
            if *first.get_or_insert_with(|| own.clone()) != own {
                self.report.problem(
                    place,
                    "its LUNs, access or parameters differ from those of the target's first portal group",
                );
            }
        }
        first.map(|first| Target { groups: tags, ..first })
    }

    fn addresses(&mut self, group: &Group, place: &str) -> BTreeSet<SocketAddr> {
        if !self.selection.listen.is_empty() && !group.portals.is_empty() {
            return self.selection.listen.iter().copied().collect();
        }
        let mut all = BTreeSet::new();
        for portal in &group.portals {
            refuse_unknown(&portal.rest, &[], place, self.report);
            let host = &portal.ip_address;
            if portal.iser.0 || portal.offload.0 {
                self.report.problem(
                    place,
                    format_args!("the portal {host} uses iSER or offload, and only TCP is supported"),
                );
            }
            let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
            let ip = ip.map_err(|_| format!("the portal {host:?} is not an IP address"));
            let Some(ip) = self.report.keep(place, ip) else { continue };
            all.insert((ip, portal.port).into());
            // LIO's IPv6 wildcard socket also accepts IPv4 connections.
            all.extend(
                (ip == Ipv6Addr::UNSPECIFIED).then(|| SocketAddr::from((Ipv4Addr::UNSPECIFIED, portal.port))),
            );
        }
        all
    }

    /// Adds the portals to `setup`, and reports conflicting portal group tags. Tags cannot be renumbered,
    /// because initiators compare them at each login.
    fn portals(&mut self, setup: &mut Setup) {
        for port in &self.ports {
            for address in &port.addresses {
                let tag = *setup.portals.entry(*address).or_insert(port.tag);
                if tag != port.tag {
                    let text = format!(
                        "{address} is also in a portal group with the tag {tag}, and can have only one"
                    );
                    self.report.problem(format_args!("{}/tpg{}", port.target, port.tag), text);
                }
            }
        }
        for port in &self.ports {
            let further = setup
                .portals
                .iter()
                .find(|(address, tag)| **tag == port.tag && !port.addresses.contains(address));
            if let Some((address, _)) = further {
                self.report.problem(
                    format_args!("{}/tpg{}", port.target, port.tag),
                    format_args!(
                        "it would become reachable at {address}, which another target has under the same tag. Import \
                         the two into separate files with --target, or serve both at the same portals with --listen"
                    ),
                );
            }
        }
    }

    fn group(&mut self, name: &str, group: &Group, place: &str) -> Result<Target, ImportError> {
        let mut target = Target { name: name.into(), ..Target::default() };
        for lun in &group.luns {
            let converted = self.lun(lun, place);
            if let Some((number, Some(settings))) = self.report.keep(place, converted)
                && target.luns.insert(number, settings).is_some()
            {
                self.report.problem(place, format_args!("LUN {number} is defined twice"));
            }
        }
        let mut methods = "CHAP,None".to_owned();
        for (key, value) in group.parameters.iter().map(|(key, value)| (key.as_str(), text(value))) {
            let set = match key {
                _ if DEFAULTS.iter().any(|default| *default == (key, &value)) => continue,
                "AuthMethod" => {
                    methods = value;
                    continue;
                }
                "TargetAlias" => {
                    target.alias = Some(value).filter(|alias| !alias.is_empty());
                    continue;
                }
                // Ignore this setting. At login, LIO sends the configured MaxXmitDataSegmentLength as its
                // MaxRecvDataSegmentLength.
                "MaxRecvDataSegmentLength" => continue,
                "MaxXmitDataSegmentLength" => {
                    login::set(&mut target.login, "MaxRecvDataSegmentLength", &value)
                }
                _ => login::set(&mut target.login, key, &value),
            };
            self.report.keep(place, set);
        }
        let attribute = |name, default| group.attributes.number(name, default).map(|value| value != 0);
        let policy = Policy {
            required: attribute("authentication", 1)? || !methods.contains("None"),
            offered: methods.contains("CHAP"),
        };
        let chap = self.credentials(&group.rest, "chap_", &[], place);
        if attribute("generate_node_acls", 0)?
            && let Some(chap) = self.authentication(chap, policy, place)
        {
            target.chap = chap;
            target.others =
                if attribute("demo_mode_write_protect", 1)? { Others::ReadOnly } else { Others::Allow };
        }
        for acl in &group.node_acls {
            let place = format!("{place}/acls/{}", acl.node_wwn);
            let initiator = self.initiator(acl, (group, &target), policy, &place);
            target.initiators.extend(self.report.keep(place, initiator).flatten());
        }
        target.initiators.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(target)
    }

    /// Converts a LIO LUN to its number and settings. The settings are `None` if its storage object cannot be
    /// imported.
    fn lun(&mut self, lun: &file::Lun, place: &str) -> Result<(u16, Option<LunSettings>), ImportError> {
        refuse_unknown(&lun.rest, &["alias"], place, self.report);
        let (number, name) = (lun_number(lun.index)?, &lun.storage_object);
        let object = *self
            .objects
            .get(name)
            .ok_or_else(|| ImportError::UndefinedObject { lun: number, object: name.clone() })?;
        let own = lun.alua_tg_pt_gp_name.as_deref().unwrap_or("default_tg_pt_gp");
        // 0 and 1 are active/optimized and active/non-optimized.
        if object.alua_tpgs.iter().any(|group| group.name == own && group.alua_access_state > 1) {
            return Err(ImportError::InactiveGroup { lun: number, group: own.into() });
        }
        let settings = self.luns.entry(name.clone()).or_insert_with(|| storage::lun(object, self.report));
        Ok((number, settings.clone()))
    }

    /// Converts a LIO ACL to an access list entry. Returns `None` for an initiator that cannot log in.
    fn initiator(
        &mut self,
        acl: &Acl,
        (group, target): (&Group, &Target),
        policy: Policy,
        place: &str,
    ) -> Result<Option<Initiator>, ImportError> {
        let (mut luns, mut read_only) = (BTreeMap::new(), BTreeSet::new());
        for mapped in &acl.mapped_luns {
            refuse_unknown(&mapped.rest, &["alias", "tag"], place, self.report);
            let seen = lun_number(mapped.index)?;
            if !group.luns.iter().any(|lun| lun.index == mapped.tpg_lun) {
                return Err(ImportError::UndefinedLun(mapped.tpg_lun));
            }
            if luns.insert(seen, lun_number(mapped.tpg_lun)?).is_some() {
                return Err(ImportError::MappedTwice(seen));
            }
            read_only.extend(mapped.write_protect.0.then_some(seen));
        }
        let policy = match acl.attributes.number("authentication", -1)? {
            -1 => policy,
            own => Policy { required: own != 0, ..policy },
        };
        let chap = self.credentials(&acl.rest, "chap_", &["tag", "tcq_depth"], place);
        match self.authentication(chap, policy, place) {
            None if target.others == Others::Deny => Ok(None),
            None => Err(ImportError::Unsupported(
                "without its entry it would be admitted like any other initiator; give it credentials",
            )),
            Some(chap) if chap.users.is_empty() && !target.chap.users.is_empty() => {
                Err(ImportError::Unsupported(
                    "it needs no CHAP while initiators without an ACL do; give it credentials",
                ))
            }
            Some(chap) => {
                let name = Some(acl.node_wwn.clone());
                Ok(Some(Initiator { name, from: Vec::new(), luns: Some(luns), read_only, chap }))
            }
        }
    }

    /// The credentials that a login needs, or `None` if no login can succeed.
    fn authentication(&mut self, chap: Chap, policy: Policy, place: &str) -> Option<Chap> {
        let is_usable = policy.offered && !chap.users.is_empty();
        match (policy.required, is_usable) {
            (true, true) => Some(chap),
            (true, false) => {
                self.report
                    .note(place, "it requires CHAP but has no credentials, so it admits nobody, as before");
                None
            }
            (false, true) => {
                self.report.note(place, "it has CHAP credentials that LIO did not require (authentication=0); Lunkeep requires them");
                Some(chap)
            }
            (false, false) => Some(Chap::default()),
        }
    }

    /// Reads the CHAP credentials from `rest`. Reports an import error for any other JSON member that is not
    /// in `known`.
    fn credentials(&mut self, rest: &Rest, prefix: &str, known: &[&str], place: &str) -> Chap {
        let keys = CREDENTIALS.map(|key| format!("{prefix}{key}"));
        let known: Vec<_> = keys.iter().map(String::as_str).chain(known.iter().copied()).collect();
        refuse_unknown(rest, &known, place, self.report);
        // Treat a value that starts with "NULL" as unset, as the kernel does.
        let [user, secret, own_user, own_secret] = keys
            .map(|key| rest.get(&key).map(text).filter(|text| !text.is_empty() && !text.starts_with("NULL")));
        let [user, mutual] = [user.zip(secret), own_user.zip(own_secret)].map(|pair| {
            pair.and_then(|(user, secret)| self.report.keep(place, Account::new(&user, &secret)))
        });
        Chap { mutual: mutual.filter(|_| user.is_some()), users: user.into_iter().collect() }
    }
}

/// Whether CHAP is required for a login, and whether the target offers it.
#[derive(Clone, Copy)]
struct Policy {
    required: bool,
    offered: bool,
}
