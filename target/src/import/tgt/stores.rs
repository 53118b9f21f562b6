//! Converts the backing stores of a target to LUNs, numbered as by `tgt-admin`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::syntax::{Block, Setting};
use super::{IGNORED, positive, single};
use crate::image::Format;
use crate::import::Report;
use crate::import::setup::{Found, look_at, lun_number};
use crate::settings::identity::TgtIdentity;
use crate::settings::io::Cache;
use crate::settings::lun::{LunSettings, block_size};

/// The options that `tgt-admin` passes on as parameters of the LUN.
const PARAMETERS: [&str; 15] = [
    "scsi_id",
    "scsi_sn",
    "vendor_id",
    "product_id",
    "product_rev",
    "sense_format",
    "removable",
    "online",
    "path",
    "mode_page",
    "lbppbe",
    "la_lba",
    "optimal_xfer_gran",
    "optimal_xfer_len",
    "readonly",
];

const OTHER_OPTIONS: [&str; 8] =
    ["lun", "params", "write-cache", "device-type", "bs-type", "bsopts", "bsoflags", "allow-in-use"];

/// Whether `key` is a backing store option. These options are also valid in a target block, where they apply
/// to all its stores.
pub(super) fn is_option(key: &str) -> bool {
    PARAMETERS.contains(&key) || OTHER_OPTIONS.contains(&key)
}

/// The options of the Ceph client, which apply to the whole server.
pub(super) type CephKeys = BTreeMap<&'static str, String>;

pub(super) struct Stores<'a> {
    pub(super) tid: u32,
    pub(super) target: &'a Block,
    pub(super) ceph: &'a mut Option<CephKeys>,
    pub(super) report: &'a mut Report,
}

impl Stores<'_> {
    pub(super) fn luns(&mut self) -> BTreeMap<u16, LunSettings> {
        let target = self.target;
        let plain: Vec<_> = target
            .all("backing-store")
            .map(|line| (&line.value, Block { place: line.place.clone(), ..Block::default() }))
            .collect();
        // The stores are sorted by path, which determines their LUN numbers.
        let mut stores: BTreeMap<_, _> = plain.iter().map(|(path, block)| (*path, block)).collect();
        let mut direct: Vec<_> = target.all("direct-store").map(|line| &line.place).collect();
        for ((kind, path), block) in &target.blocks {
            match kind.as_str() {
                "backing-store" if plain.is_empty() => drop(stores.insert(path, block)),
                "backing-store" => {
                    self.report.problem(&block.place, "tgt-admin cannot mix `backing-store` lines and blocks")
                }
                "direct-store" => direct.push(&block.place),
                _ => self.report.problem(&block.place, format_args!("<{kind}> {IGNORED}")),
            }
        }
        for place in direct {
            self.report.problem(
                place,
                "`direct-store` takes its identity from the device. Replace it with a <backing-store> block that has the \
                 `lun`, `vendor_id`, `product_id`, `product_rev` and `scsi_sn` that hosts see",
            );
        }
        let own: Vec<_> = stores.values().map(|store| self.number(store)).collect();
        let (for_all, mut taken) =
            (self.number(target), own.iter().flatten().copied().collect::<BTreeSet<_>>());
        // `find_next_lun` in tgt-admin treats numeric `allow-in-use` values as LUN numbers in use, so do the
        // same.
        let in_use = stores.values().flat_map(|store| store.all("allow-in-use"));
        taken.extend(in_use.filter_map(|line| positive(&line.value)).map(u64::from));
        if !plain.is_sorted_by_key(|(path, _)| *path) {
            self.report.note(
                &target.place,
                "its LUNs are numbered by sorted path, not in the order of the lines. If the file is from `tgt-admin \
                 --dump`, which omits numbers and `readonly`, add those and import again",
            );
        }
        let mut free = (1..).filter(|number| !taken.contains(number));
        let mut luns = BTreeMap::new();
        for ((path, store), own) in stores.into_iter().zip(own) {
            let number = for_all.or(own).or_else(|| free.next()).unwrap_or(u64::MAX);
            let Some(number) = self.report.keep(&store.place, lun_number(number)) else { continue };
            let lun = self.lun(path, store, number);
            if self.report.keep(&store.place, lun).is_some_and(|lun| luns.insert(number, lun).is_some()) {
                self.report.problem(&store.place, format_args!("another store is LUN {number} too"));
            }
        }
        luns
    }

    fn number(&mut self, block: &Block) -> Option<u64> {
        let line = single(block, "lun", self.report)?;
        let number = positive(&line.value).map(u64::from);
        self.report.keep(
            &line.place,
            number.ok_or(
                "`lun` must be a number from 1, without leading zeros; LUN 0 is tgt's controller".into(),
            ),
        )
    }

    /// Looks up the option `key` in the backing store's block, falling back to the target's block.
    fn option(&mut self, store: &Block, key: &str) -> Option<Setting> {
        let own = single(store, key, self.report);
        own.or(single(self.target, key, self.report)).cloned()
    }

    fn value(&mut self, store: &Block, key: &str) -> Option<String> {
        self.option(store, key).map(|line| line.value)
    }

    fn lun(&mut self, path: &str, store: &Block, number: u16) -> Result<LunSettings, String> {
        for line in store.options.iter().filter(|line| !is_option(&line.key) && line.key != "block-size") {
            self.report.problem(&line.place, format_args!("`{}` {IGNORED}", line.key));
        }
        for ((kind, _), block) in &store.blocks {
            self.report.problem(&block.place, format_args!("<{kind}> {IGNORED}"));
        }
        if let Some(kind) = self.value(store, "device-type").filter(|kind| kind != "disk") {
            return Err(format!("the device type {kind} is not supported, only disk"));
        }
        let mut lun = LunSettings { format: Some(Format::Raw.into()), ..LunSettings::of(path) };
        lun.block_size =
            block_size(single(store, "block-size", self.report).map_or("512", |line| &line.value))?;
        match self.value(store, "write-cache").as_deref() {
            None | Some("on") => {}
            Some("off") => lun.write_through = true,
            Some(_) => return Err("`write-cache` must be on or off".into()),
        }
        for flag in self.value(store, "bsoflags").iter().flat_map(|flags| flags.split(':')) {
            match flag {
                "direct" => lun.cache = Cache::None,
                "sync" => lun.write_through = true,
                _ => return Err(format!("the open flag {flag:?} is not supported")),
            }
        }
        self.parameters(store, number, &mut lun)?;
        match self.value(store, "bs-type").as_deref() {
            None | Some("rdwr" | "aio" | "io_uring") => {
                if let Found::Nothing = look_at(Path::new(path))? {
                    return Err(format!(
                        "{path} does not exist, so tgt-admin skips it and renumbers the following LUNs. Remove it, or \
                         run the import on the target's host"
                    ));
                }
            }
            Some("rbd") => self.rbd(path, store, &mut lun)?,
            Some(kind) => return Err(format!("the backing store type {kind} is not supported")),
        }
        Ok(lun)
    }

    fn rbd(&mut self, path: &str, store: &Block, lun: &mut LunSettings) -> Result<(), String> {
        if !self.target.all("bs-type").any(|line| line.value == "rbd") {
            return Err(
                "tgt-admin skips it unless the target has `bs-type rbd` too; add that or remove it".into()
            );
        }
        if path.contains('@') {
            return Err("an RBD snapshot cannot be served; clone it first".into());
        }
        lun.path = format!("rbd:{}{path}", if path.contains('/') { "" } else { "rbd/" }).into();
        // Write-through does not apply, since an RBD LUN has no cache.
        lun.write_through = false;
        let mut keys = CephKeys::new();
        let options = self.value(store, "bsopts").unwrap_or_default();
        for option in options
            .split(';')
            .map(|option| option.trim().trim_matches(['"', '\\']))
            .filter(|it| !it.is_empty())
        {
            match option.split_once('=') {
                Some(("conf", value)) => keys.insert("ceph_conf", value.into()),
                Some(("id", value)) => keys.insert("ceph_id", value.into()),
                _ => return Err("of `bsopts`, only conf and id are supported".into()),
            };
        }
        if *self.ceph.get_or_insert_with(|| keys.clone()) != keys {
            return Err("all RBD stores of a server must have the same `bsopts`".into());
        }
        Ok(())
    }

    /// Applies the parameters in `tgt-admin`'s order, so that conflicting parameters resolve as they do
    /// there.
    fn parameters(&mut self, store: &Block, number: u16, lun: &mut LunSettings) -> Result<(), String> {
        let (mut own, mut inherited) = (Vec::new(), Vec::new());
        for key in PARAMETERS {
            let Some(line) = self.option(store, key) else { continue };
            let list = if store.all(key).next().is_some() { &mut own } else { &mut inherited };
            list.push(Setting { value: format!("{key}={}", line.value), ..line });
        }
        let lines = own.iter().chain(store.all("params")).chain(&inherited).chain(self.target.all("params"));
        let mut identity = TgtIdentity::new(self.tid, number);
        for line in lines {
            let mut text = line.value.clone();
            if line.key == "params" {
                text = text.replace("${tid}", &self.tid.to_string()).replace("${lun}", &number.to_string());
            }
            if text.contains(['$', '`', '\\', '"', '\'']) {
                self.report.problem(
                    &line.place,
                    "the shell of tgt-admin changes this value; write what tgtadm shows",
                );
                continue;
            }
            for pair in text.split(',').filter(|pair| !pair.is_empty()) {
                let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
                let is_set = value.parse::<u32>().map(|value| value != 0);
                match (key, is_set) {
                    _ if identity.set(key, value) => {}
                    ("readonly", Ok(set)) => lun.read_only = set,
                    ("removable", Ok(set)) => lun.removable = set,
                    ("online", Ok(true)) => {}
                    ("readonly" | "removable" | "online", Err(_)) => {
                        self.report.problem(
                            &line.place,
                            format_args!("tgt reads {value:?} as 0; write 0 or 1 for `{key}`"),
                        );
                    }
                    (
                        "thin_provisioning" | "rotation_rate" | "sense_format" | "lbppbe" | "la_lba"
                        | "optimal_xfer_gran" | "optimal_xfer_len",
                        _,
                    ) => self.report.note(
                        &line.place,
                        format_args!("`{key}` is left out; Lunkeep reports its own value"),
                    ),
                    _ => self.report.problem(&line.place, format_args!("`{pair}` is not supported")),
                }
            }
        }
        identity.apply(lun)
    }
}
