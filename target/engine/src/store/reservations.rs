//! Stores a LUN's reservation record in a file in its state directory.
//!
//! The file names its LUN. A file that is invalid or belongs to another LUN is *damaged*, never *empty*,
//! because an empty record would let fenced initiators write. A record without reservations is written like
//! any other. A marker file distinguishes a deleted record from one that never existed.

use std::path::{Path, PathBuf};

use lunkeep_common::name::{InitiatorPort, IscsiName, Isid, PortalGroupTag, TargetPort};
use lunkeep_common::scsi::persistent::{Key, ReservationType};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::claims::{ClaimStore, FileClaims};
use super::error::StoreError;
use super::files::Files;
use super::files::followed::FollowedFiles;
use super::identity::Naa;
use super::lun_state::{LunStateError, LunStateStore, Version};
use super::record::{self, Replacer};

use super::attachments::AttachmentStore;
use crate::device::Nexus;
use crate::device::reservation::{Holder, Record, Registration, Reservation};

/// An empty marker file, created after the reservation record so that the record's deletion can be detected.
pub(super) const MARKER: &str = "has-reservations";

/// Stores the reservation record of one LUN in a file.
#[derive(Debug)]
pub struct FileState {
    record: Mutex<RecordFile<FollowedFiles>>,
    claims: Option<FileClaims>,
    attachments: Option<AttachmentStore>,
    /// See [`LunStateStore::restore_id`].
    pub(super) restore_id: u64,
}

impl FileState {
    /// Creates the store at `path` for the LUN `naa`, without accessing the file.
    #[must_use]
    pub fn new(path: PathBuf, naa: Naa) -> Self {
        Self {
            record: Mutex::new(RecordFile::new(FollowedFiles::FIXED, path, naa)),
            claims: None,
            attachments: None,
            restore_id: 0,
        }
    }

    /// Creates the store in a LUN's state directory. It also holds the claims' metadata and the record of
    /// attachments.
    pub(super) fn in_folder(files: FollowedFiles, folder: &Path, naa: Naa) -> Self {
        let record = Mutex::new(RecordFile::new(files.clone(), file_in(folder), naa));
        let attachments = Some(AttachmentStore::new(files.clone(), folder));
        Self { record, claims: Some(FileClaims::new(files, folder, naa)), attachments, restore_id: 0 }
    }

    /// Whether the record has registrations, has lost them, or cannot be read.
    pub(super) fn may_have_registrations(&self) -> bool {
        self.record
            .lock()
            .read()
            .map_or(true, |found| found.is_some_and(|(_, it)| it.may_have_registrations()))
    }

    /// Allocates the record's files now, so that reservation commands work after the file system has filled
    /// up. Blocks.
    pub(crate) fn allocate(&self) {
        if let Err(error) = self.record.lock().allocate() {
            tracing::warn!(%error, "cannot reserve space for the reservation record");
        }
    }
}

impl LunStateStore for FileState {
    fn is_shared(&self) -> bool {
        false
    }

    fn load(&self) -> Result<(Record, Version), LunStateError> {
        self.record.lock().load()
    }

    fn compare_and_swap(&self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        Ok(self.compare_and_swap_if(expected, record, &|| true)?.unwrap_or(expected))
    }

    fn compare_and_swap_if(
        &self,
        expected: Version,
        record: &Record,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Option<Version>, LunStateError> {
        self.record.lock().swap_if(expected, record, wanted)
    }

    fn claims(&self) -> Option<&dyn ClaimStore> {
        Some(self.claims.as_ref()?)
    }

    fn attachments(&self) -> Option<&AttachmentStore> {
        self.attachments.as_ref()
    }

    fn restore_id(&self) -> u64 {
        self.restore_id
    }
}

/// The file that stores a LUN's reservation record, and its last known content.
#[derive(Debug)]
pub(super) struct RecordFile<F> {
    files: F,
    path: PathBuf,
    naa: Naa,
    kept: Option<Kept>,
    replacer: Replacer,
    /// Whether the file is damaged. It is left untouched until a new record replaces it.
    damaged: bool,
}

impl<F: Files> RecordFile<F> {
    pub(super) fn new(files: F, path: PathBuf, naa: Naa) -> Self {
        Self { files, path, naa, kept: None, replacer: Replacer::default(), damaged: false }
    }

    pub(super) fn load(&mut self) -> Result<(Record, Version), LunStateError> {
        match self.read() {
            Ok(None) => Ok((Record::default(), Version::default())),
            Ok(Some((kept, found))) => {
                let ticket = Version(kept.sequence);
                self.kept = Some(kept);
                Ok((found, ticket))
            }
            Err(error @ StoreError::Damaged { .. }) => {
                self.damaged = true;
                Err(LunStateError::Damaged { error, ticket: Version::default() })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn read(&self) -> Result<Option<(Kept, Record)>, StoreError> {
        let damaged = |reason| StoreError::Damaged { path: self.path.clone(), reason };
        // Look for the `MARKER` file before loading the record. The marker is created after the record, so if
        // the marker exists, the record must too.
        let existed = self.is_marked()?;
        let Some(kept) = record::load::<Kept>(&self.files, &self.path)? else {
            return if existed {
                Err(damaged(format!("it is missing now, although the file {MARKER} shows that it existed")))
            } else {
                Ok(None)
            };
        };
        if kept.naa != self.naa {
            return Err(damaged(format!(
                "it holds the reservations of LUN {}, not of {}",
                kept.naa, self.naa
            )));
        }
        let found = kept.to_record().map_err(|error| damaged(error.to_string()))?;
        Ok(Some((kept, found)))
    }

    /// Preallocates the record's files, if they are too small, by rewriting the record unchanged. An
    /// unreadable record is left for [`Self::load`] to report.
    fn allocate(&mut self) -> Result<(), StoreError> {
        let Ok(found) = self.read() else { return Ok(()) };
        let kept = found.map_or_else(|| Kept::new(self.naa, 0, &Record::default()), |(kept, _)| kept);
        if !Replacer::has_room(&self.files, &self.path, &kept) {
            self.replacer.save(&self.files, &self.path, &kept)?;
        }
        if self.is_marked()? {
            return Ok(());
        }
        // Create the marker file without syncing the directory. The next reservation change syncs the
        // directory.
        let marker = self.path.with_file_name(MARKER);
        self.files.write(&marker, &[]).map_err(StoreError::host("write", &marker))
    }

    fn is_marked(&self) -> Result<bool, StoreError> {
        let marker = self.path.with_file_name(MARKER);
        Ok(self.files.read(&marker).map_err(StoreError::host("read", &marker))?.is_some())
    }

    #[cfg(test)]
    pub(super) fn swap(&mut self, expected: Version, record: &Record) -> Result<Version, LunStateError> {
        self.swap_if(expected, record, &|| true).map(|ticket| ticket.unwrap_or(expected))
    }

    fn swap_if(
        &mut self,
        expected: Version,
        record: &Record,
        wanted: &dyn Fn() -> bool,
    ) -> Result<Option<Version>, LunStateError> {
        let found = self.kept.as_ref().map_or(0, |kept| kept.sequence);
        if found != expected.0 {
            return Err(LunStateError::Replaced { expected: expected.0, found });
        }
        let new = Kept::new(self.naa, found + 1, record);
        self.replacer.stage(&self.files, &self.path, &new)?;
        if !wanted() {
            return Ok(None);
        }
        if let Err(error) = self.replacer.commit(&self.files, &self.path, &new) {
            self.restore_previous();
            return Err(error.into());
        }
        let ticket = Version(new.sequence);
        self.kept = Some(new);
        self.damaged = false;
        Ok(Some(ticket))
    }

    /// Restores the previous record after a failed commit, if possible, so that the failed command has no
    /// effect.
    fn restore_previous(&mut self) {
        if self.damaged {
            // Do not replace a damaged record with an empty one, which would let fenced initiators write.
            return;
        }
        let old = self.kept.clone().unwrap_or_else(|| Kept::new(self.naa, 0, &Record::default()));
        if let Err(error) = self.replacer.save(&self.files, &self.path, &old) {
            tracing::error!(%error, "the reservations that the next start will load are unknown");
        }
    }
}

/// Path of the reservation record in `folder`.
#[must_use]
pub fn file_in(folder: &Path) -> PathBuf {
    folder.join("reservations.json")
}

/// The stored form of a reservation record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kept {
    naa: Naa,
    pub sequence: u64,
    generation: u32,
    aptpl: bool,
    reservation: Option<KeptReservation>,
    registrations: Vec<KeptRegistration>,
    /// The reservation information was lost. Set when a LUN's state is restored. Older releases reject a
    /// record with this field, which is intended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lost: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeptReservation {
    #[serde(rename = "type")]
    kind: u8,
    /// Index of the holder's registration; absent for an all-registrants type.
    holder: Option<usize>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeptRegistration {
    initiator: String,
    isid: String,
    target: String,
    portal_group: u16,
    relative_target_port: u16,
    key: String,
    all_target_ports: bool,
}

impl record::Record for Kept {
    const KIND: &'static str = "reservations";
    const VERSION: u32 = 1;
}

/// What makes a stored reservation record impossible.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRecord {
    /// A key is zero.
    #[error("{0} is registered with the key zero")]
    ZeroKey(InitiatorPort),
    /// A nexus appears twice.
    #[error("{0} is registered twice")]
    Twice(InitiatorPort),
    /// The type is unknown.
    #[error("there is no reservation type {0}")]
    Type(u8),
    /// The holder is missing.
    #[error("its holder is not registered")]
    NoHolder,
    /// The type needs another kind of holder.
    #[error("holder and type {0} contradict each other")]
    Holder(u8),
    /// An ISID is too long.
    #[error("{0:?} is not an ISID")]
    Isid(String),
    /// A key or ISID is malformed.
    #[error("{0:?} is not a hexadecimal number")]
    Number(String),
    /// A name is malformed.
    #[error(transparent)]
    Name(#[from] lunkeep_common::name::NameError),
}

impl Kept {
    pub fn new(naa: Naa, sequence: u64, record: &Record) -> Self {
        let reservation = record.reservation.as_ref().map(|reservation| KeptReservation {
            kind: reservation.kind as u8,
            holder: match &reservation.holder {
                Holder::AllRegistrants => None,
                Holder::One(nexus) => record.registrations.keys().position(|other| other == nexus),
            },
        });
        let registrations =
            record.registrations.iter().map(|(nexus, kept)| KeptRegistration::new(nexus, *kept));
        Self {
            naa,
            sequence,
            generation: record.generation,
            aptpl: record.activate_persist,
            reservation,
            registrations: registrations.collect(),
            lost: record.lost,
        }
    }

    /// Converts the stored form, rejecting inconsistent content even though its checksum was valid.
    pub fn to_record(&self) -> Result<Record, InvalidRecord> {
        let mut record = Record {
            generation: self.generation,
            activate_persist: self.aptpl,
            lost: self.lost,
            ..Record::default()
        };
        let mut nexuses = Vec::new();
        for kept in &self.registrations {
            let nexus = kept.nexus()?;
            let key = hex(&kept.key)?;
            if key == 0 {
                return Err(InvalidRecord::ZeroKey(nexus.initiator));
            }
            let registration = Registration { key: Key(key), all_target_ports: kept.all_target_ports };
            if record.registrations.insert(nexus.clone(), registration).is_some() {
                return Err(InvalidRecord::Twice(nexus.initiator));
            }
            nexuses.push(nexus);
        }
        if let Some(kept) = &self.reservation {
            let kind = ReservationType::from_bits(kept.kind).filter(|_| kept.kind < 16);
            let kind = kind.ok_or(InvalidRecord::Type(kept.kind))?;
            let holder = match (kind.is_all_registrants(), kept.holder) {
                (true, None) if !nexuses.is_empty() => Holder::AllRegistrants,
                (false, Some(at)) => Holder::One(nexuses.get(at).cloned().ok_or(InvalidRecord::NoHolder)?),
                _ => return Err(InvalidRecord::Holder(kept.kind)),
            };
            record.reservation = Some(Reservation { kind, holder });
        }
        Ok(record)
    }
}

impl KeptRegistration {
    pub fn new(nexus: &Nexus, registration: Registration) -> Self {
        Self {
            initiator: nexus.initiator.name.to_string(),
            isid: nexus.initiator.isid.to_string(),
            target: nexus.target.name.to_string(),
            portal_group: nexus.target.portal_group.0,
            relative_target_port: nexus.relative_target_port,
            key: registration.key.to_string(),
            all_target_ports: registration.all_target_ports,
        }
    }

    pub fn key(&self) -> Result<Key, InvalidRecord> {
        hex(&self.key).map(Key)
    }

    pub fn nexus(&self) -> Result<Nexus, InvalidRecord> {
        let name = IscsiName::foreign;
        let [high @ .., _, _, _, _, _, _] = hex(&self.isid)?.to_be_bytes();
        if high != [0; 2] {
            return Err(InvalidRecord::Isid(self.isid.clone()));
        }
        let [_, _, isid @ ..] = hex(&self.isid)?.to_be_bytes();
        Ok(Nexus {
            initiator: InitiatorPort { name: name(&self.initiator)?, isid: Isid(isid) },
            target: TargetPort { name: name(&self.target)?, portal_group: PortalGroupTag(self.portal_group) },
            relative_target_port: self.relative_target_port,
        })
    }
}

/// Parses a key or ISID, written in hexadecimal with `0x`.
fn hex(text: &str) -> Result<u64, InvalidRecord> {
    let digits = text.strip_prefix("0x").filter(|digits| digits.bytes().all(|b| b.is_ascii_hexdigit()));
    let number = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    number.ok_or_else(|| InvalidRecord::Number(text.into()))
}

#[cfg(test)]
mod tests;
