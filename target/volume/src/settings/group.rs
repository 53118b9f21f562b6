//! The settings that the gateways of a group share: targets, discovery and `single_path`.
//!
//! The shared settings are stored in the syntax of the configuration file. A secret is stored apart, and the
//! text names it in `secret_env`.

use std::collections::BTreeMap;
use std::path::Path;

use data_encoding::{BASE64, HEXLOWER};
use sha2::{Digest as _, Sha256};
use toml_edit::{Array, DocumentMut, InlineTable, Item, Table, Value, value};
use zeroize::Zeroizing;

use super::access::AccessRules;
use super::config::{self, stored, write};
use super::error::SettingError;
use super::model::{LunSource, ServeSpec, TargetSpec};
use super::name;
use super::paths::is_rbd;
use super::spec::{Authentication, Credential, Secret};
use crate::server::config::PortalGroups;

/// Prefix of the first line when `ctl` prints a group's configuration. The version number follows it.
pub const VERSION_LINE: &str = "# version ";
const SECRET_PREFIX: &str = "group-secret-";

/// The shared settings in their stored form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    pub text: String,
    secrets: BTreeMap<String, Secret>,
}

impl Stored {
    /// Converts the shared settings of `spec` to their stored form. Fails if another gateway could not serve
    /// `spec`.
    pub fn of(spec: &ServeSpec) -> Result<Self, SettingError> {
        let (mut stored, mut document) = (Self::default(), DocumentMut::new());
        if let Some(group) = &spec.ceph.group {
            document.insert("group", value(group.to_string()));
        }
        insert_list(&mut document, "single_path", spec.single_path.iter().map(ToString::to_string));
        let mut discovery = Table::new();
        stored.insert_access(&mut discovery, None, &spec.discovery_access());
        if !discovery.is_empty() {
            document.insert("discovery", Item::Table(discovery));
        }
        let targets = spec.targets.iter().map(|target| stored.target(target));
        document.insert("target", Item::ArrayOfTables(targets.collect::<Result<_, _>>()?));
        stored.text = document.to_string();
        Ok(stored)
    }

    fn target(&mut self, target: &TargetSpec) -> Result<Table, SettingError> {
        let name = target.name.as_ref().map_or("", |name| name.as_str());
        if target.portal_groups != PortalGroups::All {
            return Err(SettingError::Combination(
                "a gateway has a single portal group; remove `portal_groups`",
            ));
        }
        let mut table = Table::from_iter([("name", target.name.as_ref().map_or("", name::shown))]);
        table.extend(target.alias.as_deref().map(|alias| ("alias", alias)));
        if let Some(redirect) = &target.redirect {
            let keys =
                [("to", Value::from(redirect.to.to_string())), ("permanent", redirect.permanent.into())];
            table.insert("redirect", value(InlineTable::from_iter(keys)));
        }
        table.extend(write::login(&target.login).map(|keys| ("login", keys)));
        self.insert_access(&mut table, Some(name), &target.access);
        let luns = target.luns.iter().map(|(number, source)| {
            lun(*number, source)
                .ok_or_else(|| SettingError::NotShareable { target: name.into(), number: *number })
        });
        table.insert("lun", Item::ArrayOfTables(luns.collect::<Result<_, _>>()?));
        Ok(table)
    }

    fn insert_access(&mut self, table: &mut Table, target: Option<&str>, rules: &AccessRules) {
        let owner = target.unwrap_or_default();
        let keys_of = if target.is_some() { stored::access } else { write::access };
        let keys = keys_of(rules, &mut |place, Credential { name, secret }| {
            let digest = HEXLOWER.encode(&Sha256::digest(format!("{owner}\0{place}\0{name}")));
            let reference = format!("{SECRET_PREFIX}{digest:.24}");
            self.secrets.insert(reference.clone(), secret.clone());
            ("secret_env", reference.into())
        });
        for (key, own) in write::table(keys) {
            let item = match value(own).into_array_of_tables() {
                Ok(tables) => Item::ArrayOfTables(tables),
                Err(item) => item.into_table().map_or_else(|item| item, Item::Table),
            };
            table.insert(&key, item);
        }
    }

    /// The secrets as JSON, if there are any. The stored format has a pair for each: the secret, and the bytes of
    /// its file, which only 0.1.3 reads.
    pub fn encoded_secrets(&self) -> Option<Zeroizing<String>> {
        let encode = |(name, secret): (&String, &Secret)| {
            (name.clone(), vec![BASE64.encode(secret.bytes()); 2].into())
        };
        let all: serde_json::Map<_, _> = self.secrets.iter().map(encode).collect();
        (!all.is_empty()).then(|| Zeroizing::new(serde_json::Value::Object(all).to_string()))
    }

    /// Rebuilds the stored form from its text and the output of [`Self::encoded_secrets`].
    pub fn decode(text: &str, secrets: Option<&str>) -> Result<Self, SettingError> {
        // Drop the parsers' errors, which could quote a secret.
        let all: BTreeMap<String, [String; 2]> =
            serde_json::from_str(secrets.unwrap_or("{}")).map_err(|_| SettingError::DamagedSecrets)?;
        let mut secrets = BTreeMap::new();
        for (name, [encoded, _]) in all {
            let bytes = BASE64.decode(encoded.as_bytes()).map_err(|_| SettingError::DamagedSecrets)?;
            secrets.insert(name, Secret::checked(Zeroizing::new(bytes), true)?);
        }
        Ok(Self { text: explicit(text), secrets })
    }

    /// Replaces the configuration text but keeps the current secrets. Used when a gateway cannot read the new
    /// version's secrets. A new CHAP user gets a random secret, and so cannot log in.
    pub fn with_text(mut self, text: &str) -> Result<Self, SettingError> {
        for name in text.split('"').filter(|word| word.starts_with(SECRET_PREFIX)) {
            let mut random = Zeroizing::new(vec![0; 32]);
            getrandom::fill(&mut random).map_err(SettingError::value)?;
            self.secrets.entry(name.into()).or_insert(Secret::new(random)?);
        }
        Ok(Self { text: explicit(text), ..self })
    }

    /// Parses the stored text. In the result, only the settings that gateways share are meaningful.
    pub fn parse(&self) -> Result<ServeSpec, SettingError> {
        let name = "the group's configuration";
        let text = edited(&self.text, stored::remove_stand_ins);
        let parsed = config::parse(name, &text, Path::new("/"), &|name| self.placeholder(name));
        Ok(self.fill_secrets(parsed?))
    }

    /// Reads a configuration file, whose `secret_env` keys may name stored secrets as well as environment
    /// variables.
    pub fn load(&self, path: &Path, allow_short_secrets: bool) -> Result<ServeSpec, SettingError> {
        let variable = &|name: &str| self.placeholder(name).or_else(|| std::env::var(name).ok());
        let text = edited(&config::read(path)?, stored::remove_stand_ins);
        let (name, folder) = (path.display().to_string(), path.parent().unwrap_or(Path::new("")));
        let loaded = config::Parser { variable, allow_short_secrets }.parse(&name, &text, folder);
        Ok(self.fill_secrets(loaded?))
    }

    /// The placeholder that the parser gets for the stored secret `name`. The placeholder is the name itself,
    /// because the real secret may not be text.
    fn placeholder(&self, name: &str) -> Option<String> {
        self.secrets.contains_key(name).then(|| name.to_owned())
    }

    fn fill_secrets(&self, mut spec: ServeSpec) -> ServeSpec {
        let fill = |logins: &Authentication| {
            let mut logins = logins.clone();
            let Authentication::Chap { users, mutual } = &mut logins else { return logins };
            for Credential { secret, .. } in users.iter_mut().chain(mutual) {
                if let Some(stored) =
                    str::from_utf8(secret.bytes()).ok().and_then(|name| self.secrets.get(name))
                {
                    *secret = stored.clone();
                }
            }
            logins
        };
        spec.targets.iter_mut().for_each(|target| target.access = target.access.map(fill));
        spec.discovery = fill(&spec.discovery);
        spec
    }
}

/// A group's stored `text`, with `others = "allow"` in the targets that an earlier release left open.
pub fn explicit(text: &str) -> String {
    edited(text, |document| drop(stored::state_open_targets(document)))
}

/// The first target in `text` that an earlier release left open. A file of this release would close it.
pub fn first_without_rule(text: &str) -> Option<String> {
    stored::state_open_targets(&mut text.parse().ok()?).into_iter().next()
}

/// Invalid TOML is returned as it is, for the parser to report.
fn edited(text: &str, edit: fn(&mut DocumentMut)) -> String {
    let Ok(mut document) = text.parse() else { return text.into() };
    edit(&mut document);
    document.to_string()
}

fn insert_list(table: &mut Table, key: &str, items: impl IntoIterator<Item = String>) {
    let list: Array = items.into_iter().collect();
    if !list.is_empty() {
        table.insert(key, value(list));
    }
}

/// The TOML table of a LUN, or `None` if it is not an RBD image.
fn lun(number: u16, source: &LunSource) -> Option<Table> {
    let LunSource::Image(image) = source else { return None };
    let path = image.path.to_str().filter(|_| is_rbd(&image.path))?;
    Some(
        [("number", i64::from(number).into()), ("path", path.into())]
            .into_iter()
            .chain(write::options(image))
            .collect(),
    )
}

impl ServeSpec {
    /// Replaces the settings that gateways share with their values in `group`.
    pub fn with_shared(mut self, group: &Self) -> Self {
        self.targets.clone_from(&group.targets);
        self.discovery = group.discovery.clone();
        self.discovery_sources = group.discovery_sources.clone();
        self.single_path.clone_from(&group.single_path);
        self.ceph.has_changed = group.ceph.has_changed;
        self
    }

    /// Returns the configuration `new` without its added targets and its added or changed LUNs. Applying the
    /// result opens no image, so access rule changes and removals can take effect even if an image fails to
    /// open.
    pub fn without_additions(&self, mut new: Self) -> Self {
        new.targets.retain_mut(|target| {
            let Some(old) = target.name.as_ref().and_then(|name| self.target(name)) else { return false };
            target.luns.retain(|number, source| match (old.luns.get(number), source) {
                (Some(LunSource::Image(old)), LunSource::Image(new)) => !old.needs_update(new),
                _ => false,
            });
            true
        });
        new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::plan::{Plan, changed_access_settings};

    const TEXT: &str = r#"
        group = "rbd:pool/space/group"
        single_path = ["iqn.2008-11.org.linux-kvm*"]
        discovery = { chap = [{ user = "d", secret_env = "D" }], allow_from = ["192.0.2.0/24"] }
        [[target]]
        name = "iqn.2026-11.org.example:a"
        alias = "a \"b\""
        redirect = { to = "[2001:db8::1]:3261", permanent = true }
        allow_from = ["2001:db8::/64"]
        chap = [{ user = "u", secret_file = "binary" }]
        mutual_chap = { user = "u", secret_env = "M" }
        others = "read-only"
        login = { preset = "tgt", initial_r2t = false, max_burst_length = 512 }
        initiator = [
            { name = "Odd Name", luns = { 0 = 3 }, read_only = [0], chap = [{ user = "u", secret_env = "O" }] },
            { name = "iqn.2026-11.org.example:i", luns = [0], chap = [{ user = "u", secret_env = "I" }] },
            { from = ["::1", "192.0.2.0/24"], luns = [], read_only = true },
        ]
        lun = [
            { path = "rbd:pool/a", size = "1G", block_size = 4096, iops = 5, bandwidth = "1M", serial = "7" },
            { number = 3, path = "rbd:pool/b", read_only = true, optional = true },
        ]
    "#;

    #[test]
    fn stored_target_keeps_its_access_across_releases() {
        let file = "[[target]]\nname = \"iqn.2026-11.org.example:a\"\n";
        let stored = |rule: &str| {
            let spec = config::parse("", &format!("{file}{rule}"), Path::new("/"), &|_| None).unwrap();
            (Stored::of(&spec).unwrap(), spec.targets[0].access.clone())
        };
        assert_eq!(Stored::decode(file, None).unwrap(), stored("others = 'allow'").0);
        for rule in ["", "others = 'allow'", "allow_from = ['127.0.0.1/8', '::1']"] {
            let (stored, access) = stored(rule);
            let again = Stored::decode(&stored.text, None).unwrap();
            assert_eq!((&again.parse().unwrap().targets[0].access, again), (&access, stored));
        }
    }

    #[test]
    fn group_config_round_trips_with_secrets_stored_separately() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("binary"), b"\x00\xff\x01 hidden bytes").unwrap();
        let parse =
            |text| config::parse("", text, folder.path(), &|name| Some(format!("{name} hidden secret\n")));
        let spec = parse(TEXT).unwrap();
        let stored = Stored::of(&spec).unwrap();
        assert!(!stored.text.contains("hidden"), "{}", stored.text);
        let secrets = stored.encoded_secrets().unwrap();
        let again = Stored::decode(&stored.text, Some(&secrets)).unwrap().parse().unwrap();
        let plan = Plan::between(&spec, &again, &|_, _| false).unwrap();
        assert_eq!(format!("{plan:?}"), format!("{:?}", Plan::default()));
        assert_eq!(
            (changed_access_settings(&spec, &again).count(), &spec.targets[0].luns),
            (0, &again.targets[0].luns)
        );

        let with_file = TEXT.replace("rbd:pool/b", "b.raw");
        assert!(
            Stored::of(&parse(&with_file).unwrap()).unwrap_err().to_string().contains("not an RBD image")
        );
    }
}
