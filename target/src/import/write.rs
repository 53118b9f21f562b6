//! Stores a [`Setup`] as a configuration file, with its secrets in a directory beside it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use lunkeep_common::config::ConfigError;
use lunkeep_common::limits::CHAP_SECRET_LEN_MIN;
use toml_edit::{Array, ArrayOfTables, DocumentMut, InlineTable, Item, Table, Value, value};

use super::login::Offer;
use super::setup::{Account, Chap, Found, ImageKey, Initiator, Setup, Target, look_at};
use crate::limits::CONFIG_LEN_MAX;
use crate::settings::config;
use crate::settings::lun::LunSettings;
use crate::settings::paths::{absolute, folder_of};

/// Why the output is not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreError {
    #[error("it must be a file name in UTF-8")]
    Name,
    #[error("it exists already; remove it or choose another name")]
    Exists,
    #[error("it would have more than {CONFIG_LEN_MAX} bytes; choose targets with --target")]
    TooLong,
    #[error("cannot create {0}: {1}")]
    Secret(PathBuf, io::Error),
    #[error("the result would be invalid:\n{0}")]
    Invalid(#[from] ConfigError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Writes the configuration file `output`, after checking that `serve` can parse it. Overwrites no file, and
/// leaves none behind on failure.
pub(super) fn store(setup: &Setup, output: &Path) -> Result<(), StoreError> {
    let name = output.file_name().and_then(|name| name.to_str()).ok_or(StoreError::Name)?;
    if output.symlink_metadata().is_ok() {
        return Err(StoreError::Exists);
    }
    let (text, secrets) = render(setup, folder_of(output), name);
    if text.len() as u64 > CONFIG_LEN_MAX {
        return Err(StoreError::TooLong);
    }
    let folder = folder_of(output);
    let directory = (!secrets.is_empty()).then(|| folder.join(format!("{name}.secrets")));
    if let Some(directory) = &directory {
        let created = DirBuilder::new().mode(0o700).create(directory);
        created.map_err(|error| StoreError::Secret(directory.clone(), error))?;
    }
    let stored = (|| {
        for (account, file) in &secrets {
            let failed = |error| StoreError::Secret(file.clone(), error);
            create(&folder.join(file), 0o600, &account.secret).map_err(failed)?;
        }
        config::parse(&output.display().to_string(), &text, folder, &|_| None)?;
        Ok(create(output, 0o644, &text)?)
    })();
    if let (Err(_), Some(directory)) = (&stored, &directory) {
        drop(fs::remove_dir_all(directory));
    }
    stored
}

fn create(path: &Path, mode: u32, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    written
        .and_then(|()| File::open(folder_of(path))?.sync_all())
        .inspect_err(|_| drop(fs::remove_file(path)))
}

/// Returns the text of the configuration file, and the relative path of each CHAP secret file.
pub(super) fn render(setup: &Setup, folder: &Path, name: &str) -> (String, BTreeMap<Account, PathBuf>) {
    let mut writer = Writer { name, secrets: BTreeMap::new(), images: BTreeMap::new() };
    let mut root = DocumentMut::new();
    // Set a state directory, because there is no image file to store the state beside for a block device or
    // an empty target. If any LUN is a block device, make the path absolute, so that it stays valid if the
    // configuration file is moved: the device itself does not record where its state is.
    let mut luns = setup.targets.iter().flat_map(|target| target.luns.values());
    let has_device = luns.any(|lun| matches!(look_at(&lun.path), Ok(Found::Device)));
    let state = PathBuf::from(format!("{name}.state"));
    let state = if has_device { absolute(&folder.join(state)) } else { state };
    root["state"] = value(&*state.to_string_lossy());
    for (key, text) in &setup.ceph {
        root[key] = value(text);
    }
    root["portal"] = tables(setup.portals.iter().map(|(listen, group)| {
        Table::from_iter([("listen", value(listen.to_string())), ("group", value(i64::from(*group)))])
    }));
    let mut discovery = Table::new();
    writer.chap(&setup.discovery, &mut discovery);
    if !discovery.is_empty() {
        root["discovery"] = discovery.into();
    }
    root["target"] = tables(setup.targets.iter().map(|target| writer.target(target)));
    if writer.secrets.keys().any(|account| account.secret.len() < CHAP_SECRET_LEN_MIN) {
        root["allow_short_secrets"] = value(true);
    }
    (root.to_string(), writer.secrets)
}

fn tables(all: impl Iterator<Item = Table>) -> Item {
    all.collect::<ArrayOfTables>().into()
}

fn numbers<'a>(all: impl IntoIterator<Item = &'a u16>) -> Item {
    value(all.into_iter().map(|number| i64::from(*number)).collect::<Array>())
}

struct Writer<'a> {
    name: &'a str,
    secrets: BTreeMap<Account, PathBuf>,
    /// The address of the first LUN with each image and set of options. Later LUNs refer to that LUN with `same_as`.
    images: BTreeMap<(ImageKey, Vec<String>), String>,
}

impl Writer<'_> {
    fn target(&mut self, target: &Target) -> Table {
        let mut table = Table::from_iter([("name", value(&target.name))]);
        table.extend(target.alias.iter().map(|alias| ("alias", value(alias))));
        if !target.groups.is_empty() {
            table["portal_groups"] = numbers(&target.groups);
        }
        table["others"] = value(target.others.name());
        self.chap(&target.chap, &mut table);
        let offers = target.login.iter().map(|(key, offer)| match offer {
            Offer::Digest(text) => (*key, value(*text)),
            Offer::Flag(set) => (*key, value(*set)),
            Offer::Number(number) => (*key, value(i64::from(*number))),
        });
        if !target.login.is_empty() {
            table["login"] = offers.collect::<Table>().into();
        }
        table["lun"] = tables(target.luns.iter().map(|(number, lun)| self.lun(&target.name, *number, lun)));
        table["initiator"] = tables(target.initiators.iter().map(|initiator| self.initiator(initiator)));
        table
    }

    fn lun(&mut self, target: &str, number: u16, lun: &LunSettings) -> Table {
        let mut table = Table::from_iter([("number", value(i64::from(number)))]);
        let address = format!("{target}/{number}");
        let options = lun.options().map(|(option, text)| format!("{}={text}", option.key)).collect();
        let first = self.images.entry((ImageKey::of(&lun.path), options)).or_insert_with(|| address.clone());
        if *first != address {
            table["same_as"] = value(&*first);
            return table;
        }
        table["path"] = value(&*lun.path.to_string_lossy());
        table.extend(config::write::options(lun));
        table
    }

    fn initiator(&mut self, initiator: &Initiator) -> Table {
        let mut table: Table = initiator.name.iter().map(|name| ("name", value(name))).collect();
        if !initiator.from.is_empty() {
            table["from"] = value(initiator.from.iter().collect::<Array>());
        }
        if let Some(luns) = &initiator.luns {
            let pairs = luns.iter().map(|(seen, own)| (seen.to_string(), i64::from(*own)));
            let is_plain = luns.iter().all(|(seen, own)| seen == own);
            table["luns"] =
                if is_plain { numbers(luns.keys()) } else { value(pairs.collect::<InlineTable>()) };
        }
        if !initiator.read_only.is_empty() {
            table["read_only"] = numbers(&initiator.read_only);
        }
        self.chap(&initiator.chap, &mut table);
        table
    }

    fn chap(&mut self, chap: &Chap, table: &mut Table) {
        if !chap.users.is_empty() {
            table["chap"] = value(chap.users.iter().map(|user| self.account(user)).collect::<Array>());
            table.extend(chap.mutual.iter().map(|own| ("mutual_chap", value(self.account(own)))));
        }
    }

    fn account(&mut self, account: &Account) -> Value {
        let plain = |c: char| if c.is_ascii_alphanumeric() || c == '.' { c } else { '-' };
        let user: String = account.user.chars().take(64).map(plain).collect();
        let new = format!("{}.secrets/{}-{user}", self.name, self.secrets.len() + 1);
        let file = self.secrets.entry(account.clone()).or_insert(new.into());
        InlineTable::from_iter([("user", &*account.user), ("secret_file", &*file.to_string_lossy())]).into()
    }
}
