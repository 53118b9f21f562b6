//! Generates the configuration file of a backup, `lab.toml`. It holds the server's active settings, and
//! refers to images and secrets next to the file.
//!
//! The file omits the original host's paths and the Ceph gateway settings. It also omits `[web]`, because the
//! server knows only the hashes of its tokens.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use data_encoding::BASE64;
use lunkeep_common::config::ConfigError;
use toml_edit::{DocumentMut, InlineTable, Item, Table, TableLike, Value, value};

use super::model::{SavedConfig, SavedDisk};
use crate::server::config::{ColdResetPolicy, PortalGroups};
use crate::settings::access::AccessRules;
use crate::settings::config::write::{self, list, table};
use crate::settings::config::{self, stored};
use crate::settings::io::Engine;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::settings::name;
use crate::settings::spec::{announce_text, parse_listen};
use crate::topology::access::ReadOnly;

pub(crate) const FILE: &str = "lab.toml";
pub(super) const SECRETS: &str = "lab.toml.secrets";

/// The options of a LUN that no other LUN may share.
const IDENTIFIERS: [&str; 4] = ["serial", "naa", "second_naa", "t10_id"];

type Keys = Vec<(&'static str, Option<Value>)>;

/// Serializes `spec` as TOML, and checks that `serve` would accept the result.
pub fn save(spec: &ServeSpec) -> Result<SavedConfig, ConfigError> {
    let mut secrets = Vec::new();
    let text = document(spec, &mut |_, credential| {
        // Append a newline, because one line ending is stripped when a secret file is read.
        secrets.push(BASE64.encode(&[credential.secret.bytes(), b"\n"].concat()));
        ("secret_file", format!("{SECRETS}/{}", secrets.len()).into())
    });
    let mut count = 0;
    let trial = document(spec, &mut |_, _| {
        count += 1;
        ("secret_env", format!("placeholder-{count}").into())
    });
    config::parse(FILE, &trial, Path::new("/"), &|name| Some(name.into()))?;
    Ok(SavedConfig { text, secrets })
}

fn document(spec: &ServeSpec, secret: &mut write::NameSecret<'_>) -> String {
    let default = ServeSpec::default();
    let changed = |keys: fn(&ServeSpec) -> Keys| -> Keys {
        let text = |value: &Option<Value>| value.as_ref().map(ToString::to_string);
        let pairs = keys(spec).into_iter().zip(keys(&default));
        pairs.filter(|((_, own), (_, usual))| text(own) != text(usual)).map(|(own, _)| own).collect()
    };
    let section = |keys: Keys| Some(table(keys)).filter(|table| !table.is_empty()).map(Value::from);
    let portals = spec.portals.iter().filter(|_| !spec.default_portals).map(|portal| {
        table([
            ("listen", Some(portal.listen.to_string().into())),
            ("announce", portal.announce.as_ref().map(|announce| announce_text(announce).into())),
            ("group", Some(i64::from(portal.group.0).into())),
        ])
    });
    let mut keys = changed(general);
    keys.extend([
        ("portal", list(portals)),
        ("discovery", section(write::access(&spec.discovery_access(), secret))),
        ("limits", section(changed(limits))),
        ("reservations", section(changed(reservations))),
        ("target", list(spec.targets.iter().map(|own| target(own, secret)))),
    ]);
    DocumentMut::from(expanded(table(keys))).to_string()
}

/// Converts nested inline tables to TOML tables with their own headers. LUN masks stay inline.
fn expanded(keys: InlineTable) -> Table {
    let item = |(key, own): (_, Value)| match own {
        Value::InlineTable(inner) if key != "luns" => (key, Item::Table(expanded(inner))),
        Value::Array(items) if items.get(0).is_some_and(Value::is_inline_table) => {
            let tables = items.iter().filter_map(Value::as_inline_table).cloned().map(expanded);
            (key, Item::ArrayOfTables(tables.collect()))
        }
        other => (key, Item::Value(other)),
    };
    keys.into_iter().map(|(key, own)| item((key.to_string(), own))).collect()
}

fn general(spec: &ServeSpec) -> Keys {
    let engine = match spec.engine {
        Engine::Auto => "auto",
        Engine::IoUring => "io_uring",
        Engine::Threads => "threads",
    };
    let algorithms = spec.chap_algorithms.iter().map(|algorithm| algorithm.to_string().to_lowercase());
    vec![
        ("faults", Some(spec.faults.into())),
        ("chap_algorithms", list(algorithms)),
        ("allow_short_secrets", Some(spec.allow_short_secrets.into())),
        ("io_engine", Some(engine.into())),
    ]
}

fn limits(ServeSpec { settings, memory_budget, .. }: &ServeSpec) -> Keys {
    let number = |number: u64| i64::try_from(number).ok().map(Value::from);
    let seconds = |time: Duration| number(time.as_secs());
    vec![
        ("sessions", number(settings.sessions_max as u64)),
        ("queue_depth", number(settings.session.queue_depth.into())),
        ("session_memory", Some(settings.session_buffer_bytes.to_string().into())),
        ("memory_budget", Some(memory_budget.to_string().into())),
        ("max_connections", number(settings.offer.max_connections.into())),
        ("error_recovery_level", number(settings.offer.error_recovery_level.into())),
        ("login_timeout", seconds(settings.login_timeout)),
        ("ping_interval", seconds(settings.session.ping_interval)),
        ("ping_timeout", seconds(settings.session.ping_timeout)),
        ("drain_timeout", seconds(settings.drain_timeout)),
    ]
}

fn reservations(ServeSpec { settings, .. }: &ServeSpec) -> Keys {
    let cold_reset = match settings.cold_reset {
        ColdResetPolicy::Everyone => "everyone",
        ColdResetPolicy::Harmless => "harmless",
        ColdResetPolicy::Nobody => "nobody",
    };
    vec![("force_aptpl", Some(settings.force_aptpl.into())), ("cold_reset", Some(cold_reset.into()))]
}

fn target(target: &TargetSpec, secret: &mut write::NameSecret<'_>) -> InlineTable {
    let groups = match &target.portal_groups {
        PortalGroups::All => None,
        PortalGroups::Only(groups) => list(groups.iter().map(|group| i64::from(group.0))),
    };
    let redirect = target.redirect.as_ref().map(|redirect| {
        table([("to", Some(redirect.to.to_string().into())), ("permanent", Some(redirect.permanent.into()))])
    });
    let mut keys = vec![
        ("name", target.name.as_ref().map(|own| name::shown(own).into())),
        ("alias", target.alias.as_deref().map(Value::from)),
        ("portal_groups", groups),
        ("redirect", redirect.map(Value::from)),
        ("login", write::login(&target.login)),
        ("lun", list(target.luns.iter().map(|(number, source)| lun(*number, source)))),
    ];
    keys.extend(stored::access(&access(target), secret));
    table(keys)
}

/// The target's access rules without references to missing LUNs, which would make the file invalid.
fn access(TargetSpec { access, luns, .. }: &TargetSpec) -> AccessRules {
    let mut rules = access.clone();
    for grant in rules.entries.values_mut().map(|entry| &mut entry.grant) {
        grant.luns.iter_mut().for_each(|mask| mask.retain(|_, own| luns.contains_key(own)));
        if let ReadOnly::Luns(numbers) = &mut grant.read_only {
            let mask = grant.luns.as_ref();
            numbers.retain(|seen| mask.map_or(luns.contains_key(seen), |mask| mask.contains_key(seen)));
        }
    }
    rules
}

fn lun(number: u16, source: &LunSource) -> InlineTable {
    let number = ("number", Some(i64::from(number).into()));
    let image = match source {
        LunSource::SameAs(origin) => return table([number, ("same_as", Some(origin.to_string().into()))]),
        LunSource::Image(image) => image,
    };
    let options = write::options(image).map(|(key, value)| (key, Some(value)));
    table([number, ("path", Some((&*image.path.to_string_lossy()).into()))].into_iter().chain(options))
}

fn tables<'a>(parent: &'a mut dyn TableLike, key: &str) -> impl Iterator<Item = &'a mut Table> {
    parent.get_mut(key).and_then(Item::as_array_of_tables_mut).into_iter().flat_map(|all| all.iter_mut())
}

/// Turns the stored access rules into those of a configuration file. Returns the targets that an earlier release
/// served to any host without a rule; they stay open.
pub(super) fn restore_access(document: &mut DocumentMut) -> Vec<String> {
    let is_local = |portal: &mut Table| {
        let listen = portal.get("listen").and_then(Item::as_str).and_then(|text| parse_listen(text).ok());
        listen.is_some_and(|listen| listen.ip().is_loopback())
    };
    let was_local =
        document.contains_key("portal") && tables(document.as_table_mut(), "portal").all(is_local);
    let open = if was_local { Vec::new() } else { stored::state_open_targets(document) };
    stored::remove_stand_ins(document);
    open
}

fn number_of(lun: &Table) -> i64 {
    lun.get("number").and_then(Item::as_integer).unwrap_or_default()
}

/// Keeps only the LUNs that export the `disks`, and the targets that have such LUNs.
pub(super) fn keep_only(document: &mut DocumentMut, disks: &[&SavedDisk]) {
    let Some(targets) = document.get_mut("target").and_then(Item::as_array_of_tables_mut) else { return };
    let is_kept = |lun: &Table| {
        let text = |key| lun.get(key).and_then(Item::as_str).unwrap_or_default();
        let is_own = |disk: &&SavedDisk| text("path").strip_suffix(".vhdx") == Some(&disk.name);
        disks.iter().any(|disk| is_own(disk) || text("same_as").eq_ignore_ascii_case(&disk.lun))
    };
    for target in targets.iter_mut() {
        let Some(luns) = target.get_mut("lun").and_then(Item::as_array_of_tables_mut) else { continue };
        luns.retain(is_kept);
        let numbers = luns.iter().map(number_of).collect();
        tables(target, "initiator").for_each(|entry| restrict(entry, &numbers));
        if let Some(protected) = target.get_mut("read_only_luns").and_then(Item::as_array_mut) {
            protected.retain(|lun| lun.as_integer().is_some_and(|number| numbers.contains(&number)));
        }
    }
    targets.retain(|target| {
        target.get("lun").and_then(Item::as_array_of_tables).is_some_and(|it| !it.is_empty())
    });
}

/// Removes the references to LUNs other than `numbers` from a `[[target.initiator]]`.
fn restrict(entry: &mut Table, numbers: &BTreeSet<i64>) {
    let is_in =
        |numbers: &BTreeSet<i64>, lun: &Value| lun.as_integer().is_some_and(|it| numbers.contains(&it));
    let seen = match entry.get_mut("luns").and_then(Item::as_value_mut) {
        Some(Value::InlineTable(mask)) => {
            mask.retain(|_, own| is_in(numbers, own));
            mask.iter().filter_map(|(seen, _)| seen.parse().ok()).collect()
        }
        Some(Value::Array(mask)) => {
            mask.retain(|own| is_in(numbers, own));
            mask.iter().filter_map(Value::as_integer).collect()
        }
        _ => numbers.clone(),
    };
    entry
        .get_mut("read_only")
        .and_then(Item::as_array_mut)
        .into_iter()
        .for_each(|it| it.retain(|lun| is_in(&seen, lun)));
}

/// The stored number and options of `disk`, as a request to add a LUN has them.
pub fn options_of(config: &SavedConfig, disk: &SavedDisk) -> serde_json::Map<String, serde_json::Value> {
    let Ok(mut document) = config.text.parse::<DocumentMut>() else { return serde_json::Map::new() };
    let luns = tables(document.as_table_mut(), "target").flat_map(|target| tables(target, "lun"));
    let path = format!("{}.vhdx", disk.name);
    let own = luns.filter(|lun| lun.get("path").and_then(Item::as_str) == Some(&path));
    let convert = |(key, item): (&str, &Item)| {
        let scalar = item.as_bool().map(Into::into).or(item.as_integer().map(Into::into));
        Some((key.to_owned(), scalar.or(item.as_str().map(Into::into))?))
    };
    own.flat_map(|lun| lun.iter().filter_map(convert).collect::<Vec<_>>()).collect()
}

/// Replaces all portals with a single portal at `address`.
pub(super) fn listen_on(document: &mut DocumentMut, address: SocketAddr) {
    let portal = Table::from_iter([("listen", address.to_string())]);
    document.insert("portal", Item::ArrayOfTables([portal].into_iter().collect()));
    tables(document.as_table_mut(), "target").for_each(|target| drop(target.remove("portal_groups")));
}

/// Removes the configured identifiers, and gives the targets new names that contain the random `tag`. The
/// names must change because a reconnecting node identifies a disk only by target name and LUN number.
pub(super) fn make_copy(document: &mut DocumentMut, tag: &str) {
    let text = |table: &Table, key| table.get(key).and_then(Item::as_str).map(str::to_owned);
    let old: Vec<_> = tables(document.as_table_mut(), "target").map(|own| text(own, "name")).collect();
    let new_name = |name: &str| {
        let at = old.iter().position(|own| own.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name)));
        let last = name.rsplit(':').next().unwrap_or_default().replace('.', "-");
        name::proposal(&format!("copy-{tag}-{}", at.unwrap_or_default() + 1), last.as_ref())
    };
    for target in tables(document.as_table_mut(), "target") {
        target["name"] = value(new_name(&text(target, "name").unwrap_or_default()));
        target.remove("redirect");
        for lun in tables(target, "lun") {
            lun.retain(|key, _| !IDENTIFIERS.contains(&key));
            if let Some((name, number)) = text(lun, "same_as").as_deref().and_then(|own| own.rsplit_once('/'))
            {
                lun["same_as"] = value(format!("{}/{number}", new_name(name)));
            }
        }
    }
}
