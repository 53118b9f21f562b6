//! Converts the backing stores of a target to LUNs, numbered as by `tgt-admin`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::parameters::{ALLOW_IN_USE, Parameters, ignored_words, pairs};
use super::syntax::{Block, Setting};
use super::table;
use super::{IGNORED, direct, ignore, positive, single, take};
use crate::import::Report;
use crate::import::error::ImportError;
use crate::import::setup::{Found, look_at, lun_number};
use crate::settings::lun::LunSettings;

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

const STORES: [&str; 2] = ["backing-store", "direct-store"];

const OTHER_OPTIONS: [&str; 8] =
    ["lun", "params", "write-cache", "device-type", "bs-type", "bsopts", "bsoflags", "allow-in-use"];

/// Whether `key` is a backing store option. These options are also valid in a target block, where they apply
/// to all its stores.
pub(super) fn is_option(key: &str) -> bool {
    PARAMETERS.contains(&key) || OTHER_OPTIONS.contains(&key)
}

/// Whether `target` has the store `path` with `allow-in-use yes`, in the store's block or its own.
pub(super) fn allows_in_use(target: &Block, path: &str) -> bool {
    let allows = |block: &Block| block.all(ALLOW_IN_USE).any(|line| line.value == "yes");
    STORES.into_iter().any(|kind| match target.blocks.get(&(kind.into(), path.into())) {
        Some(store) => allows(store) || allows(target),
        None => allows(target) && target.all(kind).any(|line| line.value == path),
    })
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
        for ((kind, _), block) in target.blocks.iter().filter(|((kind, _), _)| !STORES.contains(&&**kind)) {
            self.report.problem(&block.place, format_args!("<{kind}> {IGNORED}"));
        }
        let plain = STORES.map(|kind| {
            let bare = |line: &Setting| Block { place: line.place.clone(), ..Block::default() };
            Vec::from_iter(target.all(kind).map(|line| (&line.value, bare(line))))
        });
        // The stores are sorted by kind and then by path, which determines their LUN numbers.
        let mut stores = BTreeMap::new();
        for (kind, lines) in STORES.into_iter().zip(&plain) {
            stores.extend(lines.iter().map(|(path, block)| ((kind, *path), block)));
            for ((_, path), block) in target.blocks.iter().filter(|((own, _), _)| own == kind) {
                if lines.is_empty() {
                    stores.insert((kind, path), block);
                } else {
                    self.report.problem(
                        &block.place,
                        format_args!("tgt-admin cannot mix `{kind}` lines and blocks"),
                    );
                }
            }
        }
        let own: Vec<_> = stores.values().map(|store| self.number(store)).collect();
        let (for_all, mut taken) =
            (self.number(target), own.iter().flatten().copied().collect::<BTreeSet<_>>());
        // `find_next_lun` in tgt-admin treats numeric `allow-in-use` values as LUN numbers in use, so do the
        // same.
        let in_use = stores.values().flat_map(|store| store.all("allow-in-use"));
        taken.extend(in_use.filter_map(|line| positive(&line.value)).map(u64::from));
        if !plain.iter().all(|lines| lines.is_sorted_by_key(|(path, _)| *path)) {
            self.report.note(
                &target.place,
                "its LUNs are numbered by sorted path, not in the order of the lines. If the file is from `tgt-admin \
                 --dump`, which omits numbers and `readonly`, add those and import again",
            );
        }
        let mut free = (1..).filter(|number| !taken.contains(number));
        let mut luns = BTreeMap::new();
        for (((kind, path), store), own) in stores.into_iter().zip(own) {
            let number = for_all.or(own).or_else(|| free.next()).unwrap_or(u64::MAX);
            let Some(number) = self.report.keep(&store.place, lun_number(number)) else { continue };
            let lun = self.lun(path, store, number, kind == "direct-store");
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
            number.ok_or("`lun` must be a number from 1, without leading zeros; LUN 0 is tgt's controller"),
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

    fn lun(
        &mut self,
        path: &str,
        store: &Block,
        number: u16,
        is_direct: bool,
    ) -> Result<LunSettings, ImportError> {
        for line in store.options.iter().filter(|line| !is_option(&line.key) && line.key != "block-size") {
            ignore(self.report, line);
        }
        for ((kind, _), block) in &store.blocks {
            self.report.problem(&block.place, format_args!("<{kind}> {IGNORED}"));
        }
        let is_rbd = self.value(store, "bs-type").as_deref() == Some("rbd");
        if !is_rbd && matches!(look_at(Path::new(path))?, Found::Nothing) {
            return Err(ImportError::SkippedStore(path.into()));
        }
        let of_device = if is_direct { direct::parameters(path)? } else { Vec::new() };
        let line =
            |(key, value): (&str, String)| Setting { place: store.place.clone(), key: key.into(), value };
        let of_device = Block { options: of_device.into_iter().map(line).collect(), ..Block::default() };
        let mut lun = Parameters::new(self.tid, number, Path::new(path));
        let block_size = single(store, "block-size", self.report).or(of_device.all("block-size").next());
        let options = [
            ("device-type", self.option(store, "device-type")),
            ("blocksize", block_size.cloned()),
            ("bstype", self.option(store, "bs-type").filter(|_| !is_rbd)),
            ("bsopts", self.option(store, "bsopts").filter(|_| !is_rbd)),
            ("bsoflags", self.option(store, "bsoflags")),
        ];
        for (name, line) in options.iter().filter_map(|(name, line)| Some((*name, line.as_ref()?))) {
            for value in line.value.split(|c| c == ':' && name == "bsoflags") {
                take(self.report, &line.place, lun.option(name, value));
            }
        }
        lun.settings.allow_in_use |=
            allows_in_use(self.target, path) && matches!(look_at(Path::new(path)), Ok(Found::Device));
        match self.value(store, "write-cache").as_deref() {
            None | Some("on") => {}
            Some("off") => lun.settings.write_through = true,
            Some(_) => return Err(ImportError::Unsupported("`write-cache` must be on or off")),
        }
        self.parameters(store, &of_device, number, &mut lun);
        let mut lun = lun.complete()?;
        if is_rbd {
            self.rbd(path, store, &mut lun)?;
        }
        Ok(lun)
    }

    fn rbd(&mut self, path: &str, store: &Block, lun: &mut LunSettings) -> Result<(), ImportError> {
        if !self.target.all("bs-type").any(|line| line.value == "rbd") {
            return Err(ImportError::Unsupported(
                "tgt-admin skips it unless the target has `bs-type rbd` too; add that or remove it",
            ));
        }
        if path.contains('@') {
            return Err(ImportError::Unsupported("an RBD snapshot cannot be served; clone it first"));
        }
        lun.path = format!("rbd:{}{path}", if path.contains('/') { "" } else { "rbd/" }).into();
        // Write-through does not apply, since an RBD LUN has no cache.
        lun.write_through = false;
        if std::mem::take(&mut lun.no_unmap) {
            self.report.note(&store.place, table::ignored("thin_provisioning", "an RBD LUN is always thin"));
        }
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
                _ => return Err(ImportError::Unsupported("of `bsopts`, only conf and id are supported")),
            };
        }
        if *self.ceph.get_or_insert_with(|| keys.clone()) != keys {
            return Err(ImportError::Unsupported("all RBD stores of a server must have the same `bsopts`"));
        }
        Ok(())
    }

    /// Applies the parameters in `tgt-admin`'s order, so that conflicting parameters resolve as they do
    /// there.
    fn parameters(&mut self, store: &Block, of_device: &Block, number: u16, lun: &mut Parameters) {
        let (mut own, mut inherited) = (Vec::new(), Vec::new());
        for key in PARAMETERS {
            let pair = |line: &Setting| Setting { value: format!("{key}={}", line.value), ..line.clone() };
            if key == "mode_page" {
                own.extend(store.all(key).map(pair));
                inherited.extend(self.target.all(key).map(pair));
            } else if let Some(line) = self.option(store, key).or_else(|| of_device.all(key).next().cloned())
            {
                let list = if store.all(key).next().is_some() { &mut own } else { &mut inherited };
                list.push(pair(&line));
            }
        }
        let lines = own.iter().chain(store.all("params")).chain(&inherited).chain(self.target.all("params"));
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
            ignored_words(&text).for_each(|note| self.report.note(&line.place, note));
            for (key, value) in pairs(&text) {
                take(self.report, &line.place, lun.set(key, value));
                if key == "path" || !std::mem::replace(&mut lun.online, true) {
                    self.report
                        .problem(&line.place, format_args!("`{key}={value}` is not supported; remove it"));
                }
            }
        }
    }
}
