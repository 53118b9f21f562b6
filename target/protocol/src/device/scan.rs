//! Detects when an initiator attaches a disk, as opposed to going on with one that it has attached before.
//!
//! Most initiators ask for a disk's type, identity or size only when they attach it. Linux also asks on
//! behalf of a device that it already has: at a rescan, and whenever udev sees a writer close it. So for
//! Linux, a new attachment is recognized by its first command, the probing INQUIRY.

use lunkeep_common::name::Isid;
use lunkeep_common::scsi::vpd;

const TEST_UNIT_READY: u8 = 0x00;
pub(super) const INQUIRY: u8 = 0x12;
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
pub(super) const fn is_random(isid: Isid) -> bool {
    isid.0[0] >> 6 == 0b10
}

pub(super) const fn reads_capacity(cdb: &[u8]) -> bool {
    matches!(cdb, [READ_CAPACITY_10, ..] | [SERVICE_ACTION_IN, READ_CAPACITY_16, ..])
}

/// A session's progress in scanning a LUN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scan {
    /// The initiator has not asked about the disk.
    #[default]
    Pending,
    /// A non-Linux initiator has asked for the disk's type, identity or size. This does not complete the
    /// scan, because a listing tool such as `iscsi-ls` would then unblock I/O for other clients with the same
    /// initiator name.
    Identified,
    /// A Linux initiator has sent the probing INQUIRY with which it starts to create a new SCSI device.
    Probed,
    /// A Linux initiator is still using the SCSI device that it created for the old disk. It must start a new
    /// session to use the LUN.
    Stale,
    /// The initiator has attached the disk.
    Done,
}

impl Scan {
    /// The state after `cdb`, and whether that command may run.
    #[must_use]
    pub fn advance(self, isid: Isid, cdb: &[u8]) -> (Self, bool) {
        let reads_capacity = reads_capacity(cdb);
        if is_linux(isid) {
            return match (self, cdb) {
                (Self::Probed, _) if reads_capacity => (Self::Done, true),
                (Self::Pending, [INQUIRY, 0, 0, 0, PROBE_LEN, ..])
                | (Self::Probed, [INQUIRY | TEST_UNIT_READY | START_STOP_UNIT | MAINTENANCE_IN, ..]) => {
                    (Self::Probed, true)
                }
                _ => (Self::Stale, false),
            };
        }
        if reads_capacity || matches!(cdb, [INQUIRY, 0, ..] | [INQUIRY, 1, vpd::DEVICE_IDENTIFICATION, ..]) {
            return (Self::Identified, true);
        }
        match (self, cdb) {
            // Allow these commands, because they access no data. Do not count them towards the rescan,
            // because tools send them without attaching the disk.
            (_, [INQUIRY | TEST_UNIT_READY | PERSISTENT_RESERVE_IN | PERSISTENT_RESERVE_OUT, ..]) => {
                (self, true)
            }
            // Any other command completes the scan. For QEMU this is the MODE SENSE that it sends when it
            // opens a disk, before any I/O.
            (Self::Identified, _) => (Self::Done, true),
            _ => (self, false),
        }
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
        commands.iter().fold(Scan::Pending, |scan, cdb| scan.advance(Isid(isid), cdb).0)
    }

    #[test]
    fn linux_rescan_is_recognized_by_its_initial_inquiry() {
        let linux = [0, 2, 0x3d, 0, 0, 1];
        assert_eq!(after(linux, &[PROBE, PAGES, READY, CAPACITY]), Scan::Done);
        for commands in [
            &[WRITE, PROBE, CAPACITY][..],
            &[PROBE, WRITE, CAPACITY],
            &[READY, CAPACITY],
            &[PAGES, READY, CAPACITY],
            &[SCSI_ID, CAPACITY],
        ] {
            assert_eq!(after(linux, commands), Scan::Stale);
        }
    }

    /// The rescan completes with the first write after either command.
    #[test]
    fn non_linux_rescan_requires_inquiry_or_read_capacity() {
        let other = [0x80, 0, 0, 0, 0, 1];
        assert_eq!(after(other, &[PAGES, READY, WRITE]), Scan::Pending);
        assert_eq!(after(other, &[READY, PROBE, CAPACITY, PAGES]), Scan::Identified);
        for question in [PROBE, SCSI_ID, CAPACITY] {
            assert_eq!(after(other, &[WRITE, question, WRITE]), Scan::Done);
        }
    }
}
