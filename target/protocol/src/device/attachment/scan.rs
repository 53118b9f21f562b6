//! Detects when an initiator attaches a disk, as opposed to going on with one that it has attached before.
//!
//! Most initiators ask for a disk's type, identity or size only when they attach it. Linux also asks on
//! behalf of a device that it already has: at a rescan, and whenever udev sees a writer close it. So for
//! Linux, a new attachment is recognized by its first command, the probing INQUIRY.

use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::vpd;

const TEST_UNIT_READY: u8 = 0x00;
const INQUIRY: u8 = 0x12;
const START_STOP_UNIT: u8 = 0x1b;
const READ_CAPACITY_10: u8 = 0x25;
const PERSISTENT_RESERVE_IN: u8 = 0x5e;
const PERSISTENT_RESERVE_OUT: u8 = 0x5f;
const SERVICE_ACTION_IN: u8 = 0x9e;
const READ_CAPACITY_16: u8 = 0x10;
const MAINTENANCE_IN: u8 = 0xa3;

/// The start of every ISID of open-iscsi (`DRIVER_ISID_0` to `DRIVER_ISID_2`).
const OPEN_ISCSI: [u8; 3] = [0x00, 0x02, 0x3d];
/// The allocation length of the first INQUIRY in Linux's `scsi_probe_lun`.
const PROBE_LEN: u8 = 36;

/// Whether the initiator is Linux with open-iscsi.
#[must_use]
pub fn is_linux(isid: Isid) -> bool {
    isid.0.starts_with(&OPEN_ISCSI)
}

/// Whether the ISID is of the random type (RFC 7143 §11.12.5). libiscsi draws a new one for each connection.
pub(in crate::device) const fn is_random(isid: Isid) -> bool {
    isid.0[0] >> 6 == 0b10
}

const fn reads_capacity(cdb: &[u8]) -> bool {
    matches!(cdb, [READ_CAPACITY_10, ..] | [SERVICE_ACTION_IN, READ_CAPACITY_16, ..])
}

/// Whether a command accesses no data, and is one that tools send without attaching the disk.
pub(super) const fn only_asks(cdb: &[u8]) -> bool {
    reads_capacity(cdb)
        || matches!(cdb, [INQUIRY | TEST_UNIT_READY | PERSISTENT_RESERVE_IN | PERSISTENT_RESERVE_OUT, ..])
}

/// What the commands of a session have shown about the attachment that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scan {
    /// Linux has sent no command yet.
    Unprobed,
    /// Linux has sent the probing INQUIRY with which it starts to create a new SCSI device.
    Probed,
    /// Linux has created a new SCSI device.
    Created,
    /// What another initiator has asked.
    Asked(Questions),
    /// It has read the cache identifier. Lunkeep's initiator then replays its writes, or reports their loss.
    Informed,
    /// It goes on with an earlier attachment. Only a new session can attach the disk.
    Continued,
}

/// The questions that an initiator has asked about a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Questions {
    device_type: bool,
    identity: bool,
    size: bool,
}

impl Scan {
    /// The state of a session that has sent no command.
    pub(super) fn start(isid: Isid) -> Self {
        if is_linux(isid) { Self::Unprobed } else { Self::Asked(Questions::default()) }
    }

    /// The state after `cdb`.
    pub(super) fn after(self, isid: Isid, cdb: &[u8]) -> Self {
        match (self, cdb) {
            (Self::Unprobed, [INQUIRY, 0, 0, 0, PROBE_LEN, ..]) => Self::Probed,
            (Self::Probed, _) if reads_capacity(cdb) => Self::Created,
            (Self::Probed, [INQUIRY | TEST_UNIT_READY | START_STOP_UNIT | MAINTENANCE_IN, ..]) => self,
            (Self::Unprobed | Self::Probed, _) => Self::Continued,
            (_, [INQUIRY, 1, ClaimSupport::PAGE, ..]) if !is_linux(isid) => Self::Informed,
            (Self::Asked(mut asked), _) => {
                asked.device_type |= matches!(cdb, [INQUIRY, 0, ..]);
                asked.identity |= matches!(cdb, [INQUIRY, 1, vpd::DEVICE_IDENTIFICATION, ..]);
                asked.size |= reads_capacity(cdb);
                Self::Asked(asked)
            }
            (Self::Created | Self::Informed | Self::Continued, _) => self,
        }
    }

    /// Whether the session belongs to a new attachment. Initiators ask for both the type and the size when they
    /// attach a disk, and not when they reconnect.
    pub(super) const fn is_new(self) -> bool {
        matches!(self, Self::Created | Self::Asked(Questions { device_type: true, size: true, .. }))
    }

    /// Whether an initiator other than Linux has asked anything that tells one disk from another.
    pub(super) fn has_identified(self) -> bool {
        matches!(self, Self::Informed) || matches!(self, Self::Asked(asked) if asked != Questions::default())
    }

    /// A boot loader such as iPXE asks only for the size, and then reads.
    pub(super) const fn may_be_booting(self) -> bool {
        matches!(self, Self::Asked(Questions { size: true, .. }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROBE: &[u8] = &[INQUIRY, 0, 0, 0, 36, 0];
    const SCSI_ID: &[u8] = &[INQUIRY, 0, 0, 0, 254, 0];
    const PAGES: &[u8] = &[INQUIRY, 1, 0, 0, 4, 0];
    const READY: &[u8] = &[TEST_UNIT_READY; 6];
    const CAPACITY: &[u8] = &[SERVICE_ACTION_IN, READ_CAPACITY_16];
    const WRITE: &[u8] = &[0x2a];

    fn after(isid: [u8; 6], commands: &[&[u8]]) -> Scan {
        let mut scan = Scan::start(Isid(isid));
        for cdb in commands {
            scan = scan.after(Isid(isid), cdb);
        }
        scan
    }

    #[test]
    fn linux_attachment_is_recognized_by_its_initial_inquiry() {
        let linux = [0, 2, 0x3d, 0, 0, 1];
        assert!(after(linux, &[PROBE, PAGES, READY, CAPACITY, WRITE]).is_new());
        for commands in [
            &[WRITE, PROBE, CAPACITY][..],
            &[PROBE, WRITE, CAPACITY],
            &[READY, CAPACITY],
            &[PAGES, READY, CAPACITY],
            &[SCSI_ID, CAPACITY],
        ] {
            assert_eq!(after(linux, commands), Scan::Continued);
        }
    }

    #[test]
    fn other_initiators_identify_a_disk_with_one_question_and_attach_it_with_two() {
        let other = [0x80, 0, 0, 0, 0, 1];
        assert!(!after(other, &[PAGES, READY, WRITE]).has_identified());
        assert!(after(other, &[READY, PROBE, CAPACITY, PAGES]).is_new());
        for question in [PROBE, SCSI_ID, CAPACITY] {
            let scan = after(other, &[WRITE, question, WRITE]);
            assert!(scan.has_identified() && !scan.is_new());
        }
    }
}
