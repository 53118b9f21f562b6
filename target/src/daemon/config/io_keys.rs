//! The I/O, Ceph and other later keys of the configuration file. The public [`tables`](super::tables) cannot
//! have more fields, so these keys are taken out of the document before the rest is read.

use std::collections::BTreeMap;

use serde::Deserialize;
use toml::de::{DeTable, DeValue, Error, ValueDeserializer};

use super::tables::At;

#[derive(Debug, Default)]
pub(super) struct IoKeys {
    pub(super) engine: Option<At<String>>,
    pub(super) memory_budget: Option<At<String>>,
    pub(super) ceph: CephKeys,
    pub(super) chap_algorithms: Option<At<Vec<At<String>>>>,
    /// By the offset of the LUN's table in the file.
    pub(super) luns: BTreeMap<usize, LunKeys>,
    pub(super) discovery_sources: Option<List>,
    /// `allow_from` of each target, in the order of the file.
    pub(super) target_sources: Vec<Option<List>>,
}

pub(super) type List = At<Vec<At<String>>>;

#[derive(Debug, Default)]
pub(super) struct CephKeys {
    pub(super) gateway: Option<At<String>>,
    pub(super) conf: Option<At<String>>,
    pub(super) id: Option<At<String>>,
    pub(super) keyring: Option<At<String>>,
}

#[derive(Debug, Default)]
pub(super) struct LunKeys {
    pub(super) cache: Option<At<String>>,
    pub(super) iops: Option<At<u32>>,
    pub(super) bandwidth: Option<At<String>>,
    pub(super) from: Option<At<String>>,
    pub(super) from_format: Option<At<String>>,
}

impl IoKeys {
    /// Removes these keys from `document`. Malformed tables are left for the main parser to report.
    pub(super) fn take(document: &mut DeTable<'_>) -> Result<Self, Error> {
        let ceph = CephKeys {
            gateway: take(document, "gateway")?,
            conf: take(document, "ceph_conf")?,
            id: take(document, "ceph_id")?,
            keyring: take(document, "ceph_keyring")?,
        };
        let mut keys = Self { engine: take(document, "io_engine")?, ceph, ..Self::default() };
        keys.chap_algorithms = take(document, "chap_algorithms")?;
        if let Some(DeValue::Table(limits)) = document.get_mut("limits").map(At::get_mut) {
            keys.memory_budget = take(limits, "memory_budget")?;
        }
        if let Some(DeValue::Table(discovery)) = document.get_mut("discovery").map(At::get_mut) {
            keys.discovery_sources = take(discovery, "allow_from")?;
        }
        for (_, target) in tables(document, "target") {
            keys.target_sources.push(take(target, "allow_from")?);
        }
        for (offset, lun) in tables(document, "target").flat_map(|(_, target)| tables(target, "lun")) {
            let (cache, iops, bandwidth) = (take(lun, "cache")?, take(lun, "iops")?, take(lun, "bandwidth")?);
            let (from, from_format) = (take(lun, "from")?, take(lun, "from_format")?);
            keys.luns.insert(offset, LunKeys { cache, iops, bandwidth, from, from_format });
        }
        Ok(keys)
    }
}

fn take<'i, T: Deserialize<'i>>(table: &mut DeTable<'i>, key: &str) -> Result<Option<T>, Error> {
    table.remove(key).map(|value| T::deserialize(ValueDeserializer::from(value))).transpose()
}

/// The tables in the array `key`, each with its offset in the file.
fn tables<'a, 'i>(
    parent: &'a mut DeTable<'i>,
    key: &'static str,
) -> impl Iterator<Item = (usize, &'a mut DeTable<'i>)> {
    let items: &mut [At<DeValue<'i>>] = match parent.get_mut(key).map(At::get_mut) {
        Some(DeValue::Array(items)) => items,
        _ => &mut [],
    };
    items.iter_mut().filter_map(|item| match (item.span().start, item.get_mut()) {
        (offset, DeValue::Table(table)) => Some((offset, table)),
        _ => None,
    })
}
