//! The intermediate configuration that the LIO and tgt importers produce, and the checks that they share.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use lunkeep_common::disk_format::Kind;
use lunkeep_common::scsi::Lun as WireLun;

use super::Report;
use super::error::ImportError;
use super::login::LoginKeys;
use crate::image::Format;
use crate::settings::lun::LunSettings;
use crate::settings::paths::is_rbd;
use crate::settings::spec::Serial;
pub(super) use crate::topology::access::Others;

#[derive(Debug, Default, PartialEq)]
pub(super) struct Setup {
    /// The portals and their portal group tags. If empty, the default portals are used.
    pub(super) portals: BTreeMap<SocketAddr, u16>,
    pub(super) discovery: Chap,
    /// `ceph_conf` and `ceph_id`.
    pub(super) ceph: BTreeMap<&'static str, String>,
    pub(super) targets: Vec<Target>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Target {
    pub(super) name: String,
    pub(super) alias: Option<String>,
    /// The portal groups that serve the target; empty means all.
    pub(super) groups: BTreeSet<u16>,
    pub(super) luns: BTreeMap<u16, LunSettings>,
    pub(super) chap: Chap,
    pub(super) others: Others,
    pub(super) initiators: Vec<Initiator>,
    pub(super) login: LoginKeys,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Initiator {
    pub(super) name: Option<String>,
    pub(super) from: Vec<String>,
    /// The target's LUNs, by the number under which the initiator sees them; `None` for all LUNs.
    pub(super) luns: Option<BTreeMap<u16, u16>>,
    /// The read-only LUNs, by the numbers that the initiator sees.
    pub(super) read_only: BTreeSet<u16>,
    pub(super) chap: Chap,
}

/// CHAP accounts. If `users` is empty, no authentication is required.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Chap {
    pub(super) users: Vec<Account>,
    pub(super) mutual: Option<Account>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Account {
    pub(super) user: String,
    pub(super) secret: String,
}

impl Account {
    pub(super) fn new(user: &str, secret: &str) -> Result<Self, ImportError> {
        // Reject a secret that could not be read back unchanged from a secret file.
        if secret.trim().is_empty() || secret.contains(char::is_control) || secret.starts_with('\u{feff}') {
            return Err(ImportError::Secret(user.into()));
        }
        Ok(Self { user: user.into(), secret: secret.into() })
    }
}

pub(super) fn lun_number(number: u64) -> Result<u16, ImportError> {
    let valid = u16::try_from(number).ok().filter(|number| *number <= WireLun::NUMBER_MAX);
    valid.ok_or(ImportError::LunNumber(number))
}

/// The kind of file found at an image's path.
pub(super) enum Found {
    Nothing,
    File { len: u64 },
    Device,
}

pub(super) fn look_at(path: &Path) -> Result<Found, ImportError> {
    if !path.is_absolute() {
        return Err(ImportError::RelativePath(path.into()));
    }
    match path.metadata() {
        Ok(found) if found.is_file() => Ok(Found::File { len: found.len() }),
        Ok(found) if found.file_type().is_block_device() => Ok(Found::Device),
        Ok(_) => Err(ImportError::NotStorage(path.into())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Found::Nothing),
        Err(error) => Err(ImportError::Inaccessible(path.into(), error)),
    }
}

/// Identifies an image file or device, so that different paths to the same image compare equal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ImageKey {
    File(u64, u64),
    Device(u64),
    Name(PathBuf),
}

impl ImageKey {
    pub(super) fn of(path: &Path) -> Self {
        match path.metadata().ok().filter(|_| !is_rbd(path)) {
            Some(found) if found.is_file() => Self::File(found.dev(), found.ino()),
            Some(found) => Self::Device(found.rdev()),
            None => Self::Name(path.into()),
        }
    }
}

/// Whether both the name and the content of a file say qcow2. Content alone may have been written by a host.
fn is_qcow2(path: &Path) -> bool {
    let mut start = [0; 4];
    Kind::named(path) == Some(Kind::Qcow2)
        && path.is_file()
        && File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && Kind::Qcow2.signatures().contains(&&start[..])
}

impl Setup {
    /// Gives qcow2 images their format. The old target took them for raw disks, which `serve` would refuse.
    pub(super) fn recognize_qcow2(&mut self, report: &mut Report) {
        let luns = self.targets.iter_mut().flat_map(|target| target.luns.values_mut());
        for lun in luns.filter(|lun| is_qcow2(&lun.path)) {
            lun.format = Some(Format::Qcow2.into());
            report.note(
                lun.path.display(),
                "hosts will see the disk inside this qcow2 image, and no longer the bytes of the file. Stop any \
                 host that opens the LUN as qcow2 before you switch",
            );
        }
    }

    /// Reports conflicts between LUNs: an image that is served with differing
    /// settings, and different images with the same SCSI identifier.
    pub(super) fn check(&self, report: &mut Report) {
        let (mut images, mut identifiers) = (BTreeMap::new(), BTreeMap::new());
        for target in &self.targets {
            for (number, lun) in &target.luns {
                let (place, path) = (format!("LUN {}/{number}", target.name), lun.path.display());
                match images.insert(ImageKey::of(&lun.path), (place.clone(), lun)) {
                    Some((_, other)) if other != lun && other.may_share_image() && lun.may_share_image() => {
                        check_identifiers(&mut identifiers, lun, &place, report);
                    }
                    Some((first, other)) if other != lun => report.problem(
                        place,
                        format_args!(
                            "{first} serves {path} with another identity or other options. Remove one, and add it \
                             with `same_as` after the import"
                        ),
                    ),
                    Some(_) => {}
                    None => check_identifiers(&mut identifiers, lun, &place, report),
                }
            }
        }
    }
}

/// Adds the identifiers of the LUN at `place` to `taken`, and reports one that another LUN has.
fn check_identifiers(
    taken: &mut BTreeMap<String, String>,
    lun: &LunSettings,
    place: &str,
    report: &mut Report,
) {
    let own = lun.identity.unique(lun.serial.as_ref().map(Serial::as_str)).into_iter();
    let mut twice = own.filter_map(|what| Some((taken.insert(what.clone(), place.into())?, what)));
    if let Some((first, what)) = twice.next() {
        report.problem(
            place,
            format_args!("{first} is another LUN with the same {what}; give one of them its own"),
        );
    }
}
