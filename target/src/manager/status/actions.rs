//! Which changes a LUN or a target does not allow, and why.
//!
//! Every status has this, so nothing here reads a file. A change can still be refused for its parameters, or for
//! what only the files show, such as a clone that is not served.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use lunkeep_common::name::IscsiName;

use crate::manager::inventory::{Inventory, Named};
use crate::manager::model::Refusals;

use crate::backend::file::ParentFolders;
use crate::image::{BlockFile as _, Disk as _, DiskFormat, Format};
use crate::lun::health::{Block, Finding};
use crate::manager::snapshots::{LUNS_MAX, obstacle};
use crate::refusal::{Code, Refusal, Remedy};
use crate::settings::spec::LunAddress;
use crate::store::Naa;
use crate::store::snapshots::name_of;
use crate::volume::lun::LunImage;

pub(in crate::manager) struct Actions<'a> {
    inventory: &'a Inventory,
    parents: &'a ParentFolders,
    /// The LUNs under which each logical unit is exported.
    exports: HashMap<Naa, Vec<LunAddress>>,
    /// The units that read each file, as their image or a parent, each with one of its LUNs.
    readers: HashMap<PathBuf, Vec<(Naa, LunAddress)>>,
}

impl<'a> Actions<'a> {
    pub(in crate::manager) fn new(inventory: &'a Inventory, parents: &'a ParentFolders) -> Self {
        let mut actions = Self { inventory, parents, exports: HashMap::new(), readers: HashMap::new() };
        for (address, lun) in inventory.luns() {
            let image = lun.image().spec.path.clone();
            let ancestors = lun.files(parents).into_iter().skip(1).map(|file| file.path().to_owned());
            for path in ancestors.chain([image]) {
                actions.readers.entry(path).or_default().push((lun.naa, address.clone()));
            }
            actions.exports.entry(lun.naa).or_default().push(address);
        }
        actions
    }

    pub(in crate::manager) fn of_lun(&self, named: &Named) -> Refusals {
        let lun = &named.lun;
        let LunImage { spec, format, file } = lun.image().clone();
        let geometry = lun.disk.geometry();
        let is_remote = lun.is_rbd() || format == DiskFormat::Nbd;
        let is_device = file.as_ref().is_some_and(|file| file.is_device());
        let because = |holds: bool, reason: &str| holds.then(|| reason.to_owned());

        let rbd = because(lun.is_rbd(), "it is an RBD image");
        let nbd = because(format == DiskFormat::Nbd, "it is an NBD export");
        let device = because(is_device, "it is a block device");
        let qemu = because(!is_remote && format.builtin().is_none(), "it is served through QEMU");
        let read_only = because(geometry.read_only, "it is read-only");
        let closed = because(!is_remote && file.is_none(), "its image is closed");
        let medium = because(!is_remote && spec.path != *lun.path, "another medium is inserted");
        let resized = self.inventory.server.check_resize(&named.target, named.number, geometry.size + 1);
        let claimed = resized.err().map(|refusal| refusal.cause);
        let mut exports = self.exports.get(&lun.naa).into_iter().flatten();
        let shared =
            exports.find(|other| **other != named.address()).map(|other| format!("it is also LUN {other}"));
        let read = self.reader(named).map(|other| format!("LUN {other} reads its files"));
        let linked = because(lun.is_linked.load(Ordering::Relaxed), "its path is a symbolic link");
        let finding = self.inventory.health_of(named).map(|health| health.finding()).unwrap_or_default();
        let rescue =
            if finding.block == Block::Writes { "; converting the LUN rescues its data" } else { "" };
        let moved = finding.displaced.then(|| format!("{}{rescue}", finding.reason));

        let first = |reasons: &[&Option<String>]| reasons.iter().find_map(|reason| (*reason).clone());
        let rename = first(&[&rbd, &nbd, &device, &medium, &closed, &moved, &read]);
        Refusals {
            grow: first(&[&nbd, &qemu, &read_only, &closed, &moved, &claimed]),
            convert: first(&[&rbd, &medium]),
            delete: first(&[&rename, &read_only, &shared, &linked]),
            rename,
        }
    }

    /// Another unit's LUN that reads the image of `named`, or one of the snapshots that it is based on.
    fn reader(&self, named: &Named) -> Option<&LunAddress> {
        let image = named.lun.image().spec.path.clone();
        let ancestors = named.lun.files(self.parents).into_iter().skip(1).map(|file| file.path().to_owned());
        let snapshots = ancestors.filter(|file| name_of(&image, file).is_some());
        let mut readers =
            snapshots.chain([image.clone()]).filter_map(|file| self.readers.get(&file)).flatten();
        readers.find(|(unit, _)| *unit != named.lun.naa).map(|(_, address)| address)
    }

    /// Why a snapshot of all writable LUNs of `target` would be refused.
    pub(in crate::manager) fn of_snapshot(&self, target: &IscsiName) -> Option<String> {
        let luns =
            self.inventory.luns_of(target).into_iter().filter(|(_, lun)| !lun.disk.geometry().read_only);
        let luns = Vec::from_iter(luns.map(|(number, lun)| Named { target: target.clone(), number, lun }));
        let unfit = luns.iter().find_map(|named| Some(format!("LUN {} {}", named.number, obstacle(named)?)));
        let unopened = || Some(self.inventory.refuse_unopened(Some(target)).err()?.refusal.cause);
        unfit.or_else(unopened).or_else(|| match luns.len() {
            0 => Some("it has no writable LUN".into()),
            count => (count > LUNS_MAX).then(|| format!("a snapshot covers at most {LUNS_MAX} LUNs")),
        })
    }
}

/// Why a clone of `named` would be refused.
pub(super) fn clone_refusal(named: &Named, finding: &Finding) -> Option<String> {
    let format = named.lun.image().format;
    if named.lun.is_rbd() {
        return None;
    }
    if finding.displaced {
        return Some(finding.reason.clone());
    }
    // A read-only image is the clone's parent as it is. A writable one needs a snapshot.
    if named.lun.disk.geometry().read_only && format != DiskFormat::Nbd {
        return None;
    }
    obstacle(named).map(|obstacle| format!("it {obstacle}"))
}

/// If the data of `named` exists only while the server has its image open: why, and how to rescue it.
pub(super) fn only_copy(named: &Named, finding: &Finding) -> Option<Refusal> {
    // Only a LUN's own image can be converted, and no inserted medium.
    let is_own_image = named.lun.disk.medium_id() == 0;
    if !finding.displaced || finding.block != Block::Writes || !is_own_image {
        return None;
    }
    let cause = format!("{}, so its data exists only while the LUN is served", finding.reason);
    Some(Refusal::new(Code::OnlyCopy, cause).or(Remedy::rescue(&named.lun.path)))
}

/// The largest disk that an image in `format` can hold, if the format has a limit.
pub(super) fn size_max(format: Format) -> Option<u64> {
    match format {
        Format::Vhdx => Some(64 << 40),
        Format::Vhd => Some(2040 << 30),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::CreateOptions;

    #[test]
    fn size_max_is_the_limit_of_the_format() {
        for format in [Format::Vhdx, Format::Vhd] {
            let largest = size_max(format).unwrap();
            format.measure(&CreateOptions::dynamic(largest)).unwrap();
            format.measure(&CreateOptions::dynamic(largest + 4096)).unwrap_err();
        }
    }
}
