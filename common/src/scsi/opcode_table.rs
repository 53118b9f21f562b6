//! The command table, shared by the CDB parser, the device server's dispatch and REPORT SUPPORTED OPERATION
//! CODES.
//!
//! A row's usage map lists the CDB bits that are evaluated (SPC-4 §6.35.3). Any other bit must be zero unless
//! the row ignores it. This rejects both reserved bits (SPC-4 §4.3.1) and unsupported features (protection
//! information, power conditions, NACA). The ignored bits are advisory bits of older standards, and GROUP
//! NUMBER, which only requests optional statistics (SBC-3 §4.22).

use std::fmt;

/// A supported command, named as in its standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the variants are the names of the standards; the table has their clauses")]
pub enum Operation {
    TestUnitReady,
    RequestSense,
    FormatUnit,
    Read6,
    Write6,
    Inquiry,
    ModeSelect6,
    Reserve6,
    Release6,
    ModeSense6,
    StartStopUnit,
    SendDiagnostic,
    PreventAllowMediumRemoval,
    ReadCapacity10,
    Read10,
    Write10,
    WriteAndVerify10,
    Verify10,
    PreFetch10,
    SynchronizeCache10,
    ReadDefectData10,
    WriteSame10,
    Unmap,
    SanitizeOverwrite,
    SanitizeBlockErase,
    SanitizeExitFailureMode,
    LogSense,
    ModeSelect10,
    Reserve10,
    Release10,
    ModeSense10,
    PersistentReserveInReadKeys,
    PersistentReserveInReadReservation,
    PersistentReserveInReportCapabilities,
    PersistentReserveInReadFullStatus,
    PersistentReserveOutRegister,
    PersistentReserveOutReserve,
    PersistentReserveOutRelease,
    PersistentReserveOutClear,
    PersistentReserveOutPreempt,
    PersistentReserveOutPreemptAndAbort,
    PersistentReserveOutRegisterAndIgnoreExistingKey,
    PersistentReserveOutRegisterAndMove,
    PersistentReserveOutReplaceLostReservation,
    ExtendedCopyLid1,
    PopulateToken,
    WriteUsingToken,
    ReceiveCopyStatusLid1,
    ReceiveCopyOperatingParameters,
    ReceiveCopyFailureDetailsLid1,
    ReceiveRodTokenInformation,
    Read16,
    CompareAndWrite,
    Write16,
    OrWrite16,
    WriteAndVerify16,
    Verify16,
    PreFetch16,
    SynchronizeCache16,
    WriteSame16,
    ReadCapacity16,
    GetLbaStatus,
    ReportLuns,
    ReportIdentifyingInformation,
    ReportTargetPortGroups,
    ReportSupportedOperationCodes,
    ReportSupportedTaskManagementFunctions,
    ReportTimestamp,
    SetIdentifyingInformation,
    SetTargetPortGroups,
    SetTimestamp,
    Read12,
    Write12,
    WriteAndVerify12,
    Verify12,
    ReadDefectData12,
}

/// How a command accesses the medium.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MediumAccess {
    /// No access, so the medium need not be ready.
    None,
    /// Reads the medium.
    Read,
    /// May modify the medium.
    Write,
    /// Makes earlier writes durable.
    Flush,
    /// Erases the whole medium. Allowed even after an earlier erase has failed.
    Erase,
}

/// How another nexus's reservation affects a command (SPC-4 §5.13.1, tables 65 and 66; SBC-3 table 11; SPC-2
/// §5.5.1). Commands that the standards do not list use `Write`, the strictest rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReservationRule {
    /// Always allowed, even under an SPC-2 reservation.
    Always,
    /// Allowed under any persistent reservation.
    Allowed,
    /// Allowed if the reservation permits this I_T nexus to read.
    Read,
    /// Allowed only for reservation holders and, under a Registrants Only or All Registrants reservation, for
    /// registrants.
    Write,
    /// START STOP UNIT: treated as `Allowed` when starting the unit, and as `Write` when stopping it.
    StartStop,
    /// PERSISTENT RESERVE IN: allowed under any persistent reservation.
    PersistentIn,
    /// PERSISTENT RESERVE OUT: each service action has its own rules.
    PersistentOut,
    /// RESERVE: has its own rules (SPC-4 §5.13.3).
    Reserve,
    /// RELEASE: has its own rules (SPC-4 §5.13.3).
    Release,
}

/// A row of the table.
#[derive(Clone, Copy)]
pub struct OperationInfo {
    /// The command.
    pub operation: Operation,
    /// The command's name, as written in the standard.
    pub name: &'static str,
    /// OPERATION CODE.
    pub opcode: u8,
    /// SERVICE ACTION, in bits 4 to 0 of byte 1.
    pub service_action: Option<u8>,
    /// CDB USAGE DATA for REPORT SUPPORTED OPERATION CODES. It has the same length as the CDB, and contains
    /// the operation code, the service action in its field, and a mask of the evaluated bits.
    pub usage: &'static [u8],
    /// The ignored bits, as byte offset and mask.
    pub ignored: &'static [(usize, u8)],
    /// Unsupported multi-bit fields, listed so that sense data can point at the start of the field.
    pub refused: &'static [Field],
    /// How the command accesses the medium.
    pub access: MediumAccess,
    /// How another nexus's reservation affects the command.
    pub reservation: ReservationRule,
    /// Where the command is defined.
    pub clause: &'static str,
}

/// A field of a CDB: bits of one byte, or whole bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// Its first byte.
    pub byte: usize,
    /// Its length in bytes.
    pub len: usize,
    /// Its bits in each byte.
    pub mask: u8,
}

impl Field {
    pub(super) const fn bits(byte: usize, mask: u8) -> Self {
        Self { byte, len: 1, mask }
    }

    pub(super) const fn bytes(byte: usize, len: usize) -> Self {
        Self { byte, len, mask: 0xff }
    }

    /// Whether this bit is part of the field.
    #[must_use]
    pub const fn has(&self, byte: usize, bit: u8) -> bool {
        byte >= self.byte && byte - self.byte < self.len && self.mask >> bit & 1 != 0
    }

    /// Returns the field's first byte and most significant bit, for the field pointer in sense data. The bit
    /// is `None` for a field of whole bytes (SPC-4 §4.5.2.4.2).
    #[must_use]
    pub fn pointer(&self) -> (u16, Option<u8>) {
        let bit = if self.mask == 0xff {
            None
        } else {
            self.mask.checked_ilog2().and_then(|bit| u8::try_from(bit).ok())
        };
        (u16::try_from(self.byte).unwrap_or(u16::MAX), bit)
    }
}

impl OperationInfo {
    /// Returns the mask of the bits that an initiator is allowed to set in CDB byte `index`.
    #[must_use]
    pub fn allowed(&self, index: usize) -> u8 {
        let ignored = self.ignored.iter().filter(|(byte, _)| *byte == index).map(|(_, bits)| bits);
        ignored.fold(self.usage.get(index).copied().unwrap_or(0), |allowed, bits| allowed | bits)
    }

    /// The sense field pointer for a CDB bit that is set but must be zero. If the bit is in an unsupported
    /// field, this points at the start of the field, and otherwise at the bit itself.
    #[must_use]
    pub fn pointer(&self, byte: usize, bit: u8) -> (u16, Option<u8>) {
        let itself = (u16::try_from(byte).unwrap_or(u16::MAX), Some(bit));
        self.refused.iter().find(|field| field.has(byte, bit)).map_or(itself, Field::pointer)
    }
}

impl fmt::Debug for OperationInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Operation {
    /// The operation's row.
    #[must_use]
    pub const fn info(self) -> &'static OperationInfo {
        // The rows are in the order of the variants, which a test checks.
        &TABLE[self as usize]
    }
}

/// The result of a table lookup.
#[derive(Clone, Copy, Debug)]
pub enum Lookup {
    /// The command.
    Found(&'static OperationInfo),
    /// The service action is not supported for this operation code.
    UnknownServiceAction,
    /// No such operation code.
    UnknownOpcode,
}

/// Finds the row for an operation code and, if it has service actions, the service action.
#[must_use]
pub fn lookup(opcode: u8, service_action: u8) -> Lookup {
    let rows = TABLE.get(FIRST_ROWS[usize::from(opcode)]..).unwrap_or_default();
    let mut rows = rows.iter().filter(|info| info.opcode == opcode).peekable();
    if rows.peek().is_none() {
        return Lookup::UnknownOpcode;
    }
    let found = rows.find(|info| info.service_action.is_none_or(|action| action == service_action));
    found.map_or(Lookup::UnknownServiceAction, Lookup::Found)
}

/// Index of each opcode's first row, or `TABLE.len()` if it has none. This speeds up the per-command lookup.
const FIRST_ROWS: [usize; 256] = {
    let mut first = [TABLE.len(); 256];
    let mut row = TABLE.len();
    while row > 0 {
        row -= 1;
        first[TABLE[row].opcode as usize] = row;
    }
    first
};

/// A set of operation codes with constant-time lookup, for per-command checks.
#[derive(Debug)]
pub struct OpcodeSet([bool; 256]);

impl OpcodeSet {
    /// The set of these commands' operation codes.
    #[must_use]
    pub const fn of(operations: &[Operation]) -> Self {
        let mut set = [false; 256];
        let mut at = 0;
        while at < operations.len() {
            set[operations[at].info().opcode as usize] = true;
            at += 1;
        }
        Self(set)
    }

    /// Whether the set contains `opcode`.
    #[must_use]
    pub const fn contains(&self, opcode: u8) -> bool {
        self.0[opcode as usize]
    }
}

/// Obsolete bits of byte 1, which are ignored: RELADR (SBC-2) and FUA_NV (SBC-3 before revision 36).
const RELADR: (usize, u8) = (1, 0x01);
const FUA_NV: (usize, u8) = (1, 0x02);
/// LOGICAL UNIT NUMBER of SCSI-2. Linux fills it in until an INQUIRY has shown a later version, so it is set
/// when a scan starts at a LUN other than 0.
const SCSI_2_LUN: (usize, u8) = (1, 0xe0);
/// The obsolete SYNC_NV bit (SBC-3 before revision 36).
const SYNC_NV: (usize, u8) = (1, 0x04);
/// The obsolete PBDATA and LBDATA bits (SBC-2).
const LBDATA_PBDATA: (usize, u8) = (1, 0x06);
/// The PMI bit of READ CAPACITY (SBC-2), which is ignored. A non-zero LOGICAL BLOCK ADDRESS is still
/// rejected: SBC-2 allows it only with PMI, and we do not support PMI queries.
const PMI_10: (usize, u8) = (8, 0x01);
const PMI_16: (usize, u8) = (14, 0x01);

/// GROUP NUMBER. Grouping is unsupported, as GROUP_SUP reports (SPC-4 §7.8.7).
const GROUP_10: (usize, u8) = (6, 0x1f);
const GROUP_12: (usize, u8) = (10, 0x1f);
const GROUP_16: (usize, u8) = (14, 0x1f);
/// The obsolete INTERLEAVE field of FORMAT UNIT (SBC-2).
const FORMAT_INTERLEAVE_HIGH: (usize, u8) = (3, 0xff);
const FORMAT_INTERLEAVE_LOW: (usize, u8) = (4, 0xff);
/// The obsolete PPC bit of LOG SENSE (SPC-3).
const LOG_PPC: (usize, u8) = (1, 0x02);

/// RDPROTECT, WRPROTECT, VRPROTECT, ORPROTECT.
const PROTECT: Field = Field::bits(1, 0xe0);
/// FMTPINFO and DEFECT LIST FORMAT of FORMAT UNIT.
const FMTPINFO: Field = Field::bits(1, 0xc0);
const DEFECT_LIST_FORMAT: Field = Field::bits(1, 0x07);
/// POWER CONDITION MODIFIER and POWER CONDITION of START STOP UNIT. Both must be zero, because the Power
/// Condition page is not supported.
const POWER_CONDITION_MODIFIER: Field = Field::bits(3, 0x0f);
const POWER_CONDITION: Field = Field::bits(4, 0xf0);
/// LOGICAL BLOCK ADDRESS of READ CAPACITY.
const CAPACITY_LBA_10: Field = Field::bytes(2, 4);
const CAPACITY_LBA_16: Field = Field::bytes(2, 8);
/// The PARAMETER LIST LENGTH field of the SANITIZE service actions that have no parameter list.
const NO_LIST: Field = Field::bytes(7, 2);
/// THIRD-PARTY DEVICE ID of RESERVE(6) and RELEASE(6).
const THIRD_PARTY_6: Field = Field::bits(1, 0x0e);
/// EXTENT LIST LENGTH of RESERVE(6).
const EXTENT_LIST_6: Field = Field::bytes(3, 2);
/// PF, DEVOFFL and UNITOFFL of SEND DIAGNOSTIC. They are ignored, because no parameter list is accepted and
/// the self-test is not disruptive.
const DIAGNOSTIC_PERMISSIONS: (usize, u8) = (1, 0x13);
/// SELF-TEST CODE and PARAMETER LIST LENGTH of SEND DIAGNOSTIC. Only the default self-test is supported,
/// without diagnostic pages.
const SELF_TEST_CODE: Field = Field::bits(1, 0xe0);
const DIAGNOSTIC_LIST: Field = Field::bytes(3, 2);
/// RESERVATION IDENTIFICATION.
const RESERVATION_IDENTIFICATION: Field = Field::bytes(2, 1);
/// The THIRD-PARTY DEVICE ID and PARAMETER LIST LENGTH fields of RESERVE(10) and RELEASE(10). Both must be
/// zero. The parameter list would carry a long third-party device ID.
const THIRD_PARTY_10: Field = Field::bytes(3, 1);
const THIRD_PARTY_LIST_10: Field = Field::bytes(7, 2);
/// PARAMETER DATA FORMAT of REPORT TARGET PORT GROUPS.
const PARAMETER_DATA_FORMAT: Field = Field::bits(1, 0xe0);

macro_rules! table {
    ($($operation:ident, $name:literal, $opcode:literal $(/ $action:literal)?, $access:ident, $reservation:ident, $clause:literal,
        [$($usage:literal)*], [$($ignored:expr),*] $(, [$($refused:expr),*])?;)*) => {
        /// Every command, in the order of operation codes.
        pub const TABLE: &[OperationInfo] = &[$(OperationInfo {
            operation: Operation::$operation,
            name: $name,
            opcode: $opcode,
            service_action: table!(@action $($action)?),
            usage: &[$($usage),*],
            ignored: &[$($ignored),*],
            refused: &[$($($refused),*)?],
            access: MediumAccess::$access,
            reservation: ReservationRule::$reservation,
            clause: $clause,
        }),*];
    };
    (@action) => { None };
    (@action $action:literal) => { Some($action) };
}

table! {
    TestUnitReady, "TEST UNIT READY", 0x00, None, Allowed, "SPC-4 §6.47",
        [0x00 0x00 0x00 0x00 0x00 0x00], [];
    RequestSense, "REQUEST SENSE", 0x03, None, Always, "SPC-4 §6.39",
        [0x03 0x01 0x00 0x00 0xff 0x00], [];
    FormatUnit, "FORMAT UNIT", 0x04, Erase, Write, "SBC-3 §5.3",
        [0x04 0x38 0x00 0x00 0x00 0x00], [FORMAT_INTERLEAVE_HIGH, FORMAT_INTERLEAVE_LOW], [FMTPINFO, DEFECT_LIST_FORMAT];
    Read6, "READ(6)", 0x08, Read, Read, "SBC-2 §5.5",
        [0x08 0x1f 0xff 0xff 0xff 0x00], [];
    Write6, "WRITE(6)", 0x0a, Write, Write, "SBC-2 §5.24",
        [0x0a 0x1f 0xff 0xff 0xff 0x00], [];
    Inquiry, "INQUIRY", 0x12, None, Always, "SPC-4 §6.6",
        [0x12 0x01 0xff 0xff 0xff 0x00], [SCSI_2_LUN];
    ModeSelect6, "MODE SELECT(6)", 0x15, None, Write, "SPC-4 §6.10",
        [0x15 0x11 0x00 0x00 0xff 0x00], [];
    Reserve6, "RESERVE(6)", 0x16, None, Reserve, "SPC-2 §7.21",
        [0x16 0x00 0x00 0x00 0x00 0x00], [], [THIRD_PARTY_6, RESERVATION_IDENTIFICATION, EXTENT_LIST_6];
    Release6, "RELEASE(6)", 0x17, None, Release, "SPC-2 §7.17",
        [0x17 0x00 0x00 0x00 0x00 0x00], [], [THIRD_PARTY_6, RESERVATION_IDENTIFICATION];
    ModeSense6, "MODE SENSE(6)", 0x1a, None, Read, "SPC-4 §6.13",
        [0x1a 0x08 0xff 0xff 0xff 0x00], [];
    StartStopUnit, "START STOP UNIT", 0x1b, None, StartStop, "SBC-3 §5.25",
        [0x1b 0x01 0x00 0x00 0x07 0x00], [], [POWER_CONDITION_MODIFIER, POWER_CONDITION];
    SendDiagnostic, "SEND DIAGNOSTIC", 0x1d, Read, Write, "SPC-4 §6.42",
        [0x1d 0x04 0x00 0x00 0x00 0x00], [DIAGNOSTIC_PERMISSIONS], [SELF_TEST_CODE, DIAGNOSTIC_LIST];
    PreventAllowMediumRemoval, "PREVENT ALLOW MEDIUM REMOVAL", 0x1e, None, Write, "SBC-3 §5.10",
        [0x1e 0x00 0x00 0x00 0x01 0x00], [];
    ReadCapacity10, "READ CAPACITY(10)", 0x25, None, Allowed, "SBC-3 §5.15",
        [0x25 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00], [RELADR, PMI_10], [CAPACITY_LBA_10];
    Read10, "READ(10)", 0x28, Read, Read, "SBC-3 §5.11",
        [0x28 0x18 0xff 0xff 0xff 0xff 0x00 0xff 0xff 0x00], [RELADR, FUA_NV, GROUP_10], [PROTECT];
    Write10, "WRITE(10)", 0x2a, Write, Write, "SBC-3 §5.33",
        [0x2a 0x18 0xff 0xff 0xff 0xff 0x00 0xff 0xff 0x00], [RELADR, FUA_NV, GROUP_10], [PROTECT];
    WriteAndVerify10, "WRITE AND VERIFY(10)", 0x2e, Write, Write, "SBC-3 §5.37",
        [0x2e 0x12 0xff 0xff 0xff 0xff 0x00 0xff 0xff 0x00], [RELADR, GROUP_10], [PROTECT];
    Verify10, "VERIFY(10)", 0x2f, Read, Read, "SBC-3 §5.29",
        [0x2f 0x16 0xff 0xff 0xff 0xff 0x00 0xff 0xff 0x00], [RELADR, GROUP_10], [PROTECT];
    PreFetch10, "PRE-FETCH(10)", 0x34, Read, Read, "SBC-3 §5.8",
        [0x34 0x02 0xff 0xff 0xff 0xff 0x00 0xff 0xff 0x00], [RELADR, GROUP_10];
    SynchronizeCache10, "SYNCHRONIZE CACHE(10)", 0x35, Flush, Write, "SBC-3 §5.26",
        [0x35 0x02 0xff 0xff 0xff 0xff 0x00 0xff 0xff 0x00], [RELADR, SYNC_NV, GROUP_10];
    ReadDefectData10, "READ DEFECT DATA(10)", 0x37, Read, Read, "SBC-3 §5.17",
        [0x37 0x00 0x1f 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [];
    WriteSame10, "WRITE SAME(10)", 0x41, Write, Write, "SBC-3 §5.43",
        [0x41 0x08 0xff 0xff 0xff 0xff 0x00 0xff 0xff 0x00], [RELADR, LBDATA_PBDATA, GROUP_10], [PROTECT];
    Unmap, "UNMAP", 0x42, Write, Write, "SBC-3 §5.28",
        [0x42 0x00 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [GROUP_10];
    SanitizeOverwrite, "SANITIZE, OVERWRITE", 0x48 / 0x01, Erase, Write, "SBC-3 §5.24",
        [0x48 0xa1 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [];
    SanitizeBlockErase, "SANITIZE, BLOCK ERASE", 0x48 / 0x02, Erase, Write, "SBC-3 §5.24",
        [0x48 0xa2 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00], [], [NO_LIST];
    SanitizeExitFailureMode, "SANITIZE, EXIT FAILURE MODE", 0x48 / 0x1f, None, Write, "SBC-3 §5.24",
        [0x48 0xbf 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00], [], [NO_LIST];
    LogSense, "LOG SENSE", 0x4d, None, Allowed, "SPC-4 §6.8",
        [0x4d 0x00 0xff 0xff 0x00 0xff 0xff 0xff 0xff 0x00], [LOG_PPC];
    ModeSelect10, "MODE SELECT(10)", 0x55, None, Write, "SPC-4 §6.11",
        [0x55 0x11 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [];
    Reserve10, "RESERVE(10)", 0x56, None, Reserve, "SPC-2 §7.22",
        [0x56 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00], [], [RESERVATION_IDENTIFICATION, THIRD_PARTY_10, THIRD_PARTY_LIST_10];
    Release10, "RELEASE(10)", 0x57, None, Release, "SPC-2 §7.18",
        [0x57 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00], [], [RESERVATION_IDENTIFICATION, THIRD_PARTY_10, THIRD_PARTY_LIST_10];
    ModeSense10, "MODE SENSE(10)", 0x5a, None, Read, "SPC-4 §6.14",
        [0x5a 0x18 0xff 0xff 0x00 0x00 0x00 0xff 0xff 0x00], [];
    PersistentReserveInReadKeys, "PERSISTENT RESERVE IN, READ KEYS", 0x5e / 0x00, None, PersistentIn, "SPC-4 §6.15.2",
        [0x5e 0x00 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [];
    PersistentReserveInReadReservation, "PERSISTENT RESERVE IN, READ RESERVATION", 0x5e / 0x01, None, PersistentIn, "SPC-4 §6.15.3",
        [0x5e 0x01 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [];
    PersistentReserveInReportCapabilities, "PERSISTENT RESERVE IN, REPORT CAPABILITIES", 0x5e / 0x02, None, PersistentIn, "SPC-4 §6.15.4",
        [0x5e 0x02 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [];
    PersistentReserveInReadFullStatus, "PERSISTENT RESERVE IN, READ FULL STATUS", 0x5e / 0x03, None, PersistentIn, "SPC-4 §6.15.5",
        [0x5e 0x03 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0x00], [];
    PersistentReserveOutRegister, "PERSISTENT RESERVE OUT, REGISTER", 0x5f / 0x00, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x00 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutReserve, "PERSISTENT RESERVE OUT, RESERVE", 0x5f / 0x01, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x01 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutRelease, "PERSISTENT RESERVE OUT, RELEASE", 0x5f / 0x02, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x02 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutClear, "PERSISTENT RESERVE OUT, CLEAR", 0x5f / 0x03, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x03 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutPreempt, "PERSISTENT RESERVE OUT, PREEMPT", 0x5f / 0x04, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x04 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutPreemptAndAbort, "PERSISTENT RESERVE OUT, PREEMPT AND ABORT", 0x5f / 0x05, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x05 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutRegisterAndIgnoreExistingKey, "PERSISTENT RESERVE OUT, REGISTER AND IGNORE EXISTING KEY", 0x5f / 0x06, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x06 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutRegisterAndMove, "PERSISTENT RESERVE OUT, REGISTER AND MOVE", 0x5f / 0x07, None, PersistentOut, "SPC-4 §6.16.2",
        [0x5f 0x07 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    PersistentReserveOutReplaceLostReservation, "PERSISTENT RESERVE OUT, REPLACE LOST RESERVATION", 0x5f / 0x08, None, PersistentOut, "SPC-5 §6.16.2",
        [0x5f 0x08 0xff 0x00 0x00 0xff 0xff 0xff 0xff 0x00], [];
    ExtendedCopyLid1, "EXTENDED COPY(LID1)", 0x83 / 0x00, None, Write, "SPC-4 §6.5",
        [0x83 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    PopulateToken, "POPULATE TOKEN", 0x83 / 0x10, Read, Read, "SBC-3 §5.7",
        [0x83 0x10 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [GROUP_16];
    WriteUsingToken, "WRITE USING TOKEN", 0x83 / 0x11, Write, Write, "SBC-3 §5.46",
        [0x83 0x11 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [GROUP_16];
    ReceiveCopyStatusLid1, "RECEIVE COPY STATUS(LID1)", 0x84 / 0x00, None, Allowed, "SPC-4 §6.25",
        [0x84 0x00 0xff 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    ReceiveCopyOperatingParameters, "RECEIVE COPY OPERATING PARAMETERS", 0x84 / 0x03, None, Allowed, "SPC-4 §6.23",
        [0x84 0x03 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    ReceiveCopyFailureDetailsLid1, "RECEIVE COPY FAILURE DETAILS(LID1)", 0x84 / 0x04, None, Allowed, "SPC-4 §6.22",
        [0x84 0x04 0xff 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    ReceiveRodTokenInformation, "RECEIVE ROD TOKEN INFORMATION", 0x84 / 0x07, None, Allowed, "SPC-4 §6.28",
        [0x84 0x07 0xff 0xff 0xff 0xff 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    Read16, "READ(16)", 0x88, Read, Read, "SBC-3 §5.13",
        [0x88 0x18 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, FUA_NV, GROUP_16], [PROTECT];
    CompareAndWrite, "COMPARE AND WRITE", 0x89, Write, Write, "SBC-3 §5.2",
        [0x89 0x18 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00 0x00 0xff 0x00 0x00], [FUA_NV, GROUP_16], [PROTECT];
    Write16, "WRITE(16)", 0x8a, Write, Write, "SBC-3 §5.35",
        [0x8a 0x18 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, FUA_NV, GROUP_16], [PROTECT];
    OrWrite16, "ORWRITE(16)", 0x8b, Write, Write, "SBC-3 §5.6",
        [0x8b 0x18 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [FUA_NV, GROUP_16], [PROTECT];
    WriteAndVerify16, "WRITE AND VERIFY(16)", 0x8e, Write, Write, "SBC-3 §5.39",
        [0x8e 0x12 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, GROUP_16], [PROTECT];
    Verify16, "VERIFY(16)", 0x8f, Read, Read, "SBC-3 §5.31",
        [0x8f 0x16 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, GROUP_16], [PROTECT];
    PreFetch16, "PRE-FETCH(16)", 0x90, Read, Read, "SBC-3 §5.9",
        [0x90 0x02 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, GROUP_16];
    SynchronizeCache16, "SYNCHRONIZE CACHE(16)", 0x91, Flush, Write, "SBC-3 §5.27",
        [0x91 0x02 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, SYNC_NV, GROUP_16];
    WriteSame16, "WRITE SAME(16)", 0x93, Write, Write, "SBC-3 §5.44",
        [0x93 0x09 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [LBDATA_PBDATA, GROUP_16], [PROTECT];
    ReadCapacity16, "READ CAPACITY(16)", 0x9e / 0x10, None, Allowed, "SBC-3 §5.16",
        [0x9e 0x10 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [PMI_16], [CAPACITY_LBA_16];
    GetLbaStatus, "GET LBA STATUS", 0x9e / 0x12, Read, Read, "SBC-3 §5.4",
        [0x9e 0x12 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [];
    ReportLuns, "REPORT LUNS", 0xa0, None, Always, "SPC-4 §6.33",
        [0xa0 0x00 0xff 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    ReportIdentifyingInformation, "REPORT IDENTIFYING INFORMATION", 0xa3 / 0x05, None, Allowed, "SPC-4 §6.32",
        [0xa3 0x05 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0xfe 0x00], [];
    ReportTargetPortGroups, "REPORT TARGET PORT GROUPS", 0xa3 / 0x0a, None, Allowed, "SPC-4 §6.37",
        [0xa3 0x2a 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [], [PARAMETER_DATA_FORMAT];
    ReportSupportedOperationCodes, "REPORT SUPPORTED OPERATION CODES", 0xa3 / 0x0c, None, Read, "SPC-4 §6.35",
        [0xa3 0x0c 0x87 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [];
    ReportSupportedTaskManagementFunctions, "REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS", 0xa3 / 0x0d, None, Read, "SPC-4 §6.36",
        [0xa3 0x0d 0x80 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    ReportTimestamp, "REPORT TIMESTAMP", 0xa3 / 0x0f, None, Allowed, "SPC-4 §6.38",
        [0xa3 0x0f 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    SetIdentifyingInformation, "SET IDENTIFYING INFORMATION", 0xa4 / 0x06, None, Write, "SPC-4 §6.43",
        [0xa4 0x06 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0xfe 0x00], [];
    SetTargetPortGroups, "SET TARGET PORT GROUPS", 0xa4 / 0x0a, None, Write, "SPC-4 §6.45",
        [0xa4 0x0a 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    SetTimestamp, "SET TIMESTAMP", 0xa4 / 0x0f, None, Write, "SPC-4 §6.46",
        [0xa4 0x0f 0x00 0x00 0x00 0x00 0xff 0xff 0xff 0xff 0x00 0x00], [];
    Read12, "READ(12)", 0xa8, Read, Read, "SBC-3 §5.12",
        [0xa8 0x18 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, FUA_NV, GROUP_12], [PROTECT];
    Write12, "WRITE(12)", 0xaa, Write, Write, "SBC-3 §5.34",
        [0xaa 0x18 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, FUA_NV, GROUP_12], [PROTECT];
    WriteAndVerify12, "WRITE AND VERIFY(12)", 0xae, Write, Write, "SBC-3 §5.38",
        [0xae 0x12 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, GROUP_12], [PROTECT];
    Verify12, "VERIFY(12)", 0xaf, Read, Read, "SBC-3 §5.30",
        [0xaf 0x16 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [RELADR, GROUP_12], [PROTECT];
    ReadDefectData12, "READ DEFECT DATA(12)", 0xb7, Read, Read, "SBC-3 §5.18",
        [0xb7 0x1f 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0xff 0x00 0x00], [];
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_order_matches_enum() {
        for (at, info) in TABLE.iter().enumerate() {
            assert_eq!(info.operation as usize, at, "{info:?}");
            assert_eq!(info.operation.info().opcode, info.opcode);
        }
        let keys: Vec<_> = TABLE.iter().map(|info| (info.opcode, info.service_action)).collect();
        assert!(keys.is_sorted() && keys.windows(2).all(|pair| pair[0] != pair[1]));
    }

    #[test]
    fn cdb_usage_data_is_well_formed_for_every_command() {
        for info in TABLE {
            // The group of an operation code gives the length (SPC-4 §4.2.5.1).
            assert_eq!(info.usage.len(), [6, 10, 10, 0, 16, 12][usize::from(info.opcode >> 5)], "{info:?}");
            assert_eq!(info.usage[0], info.opcode, "{info:?}");
            assert_eq!(
                info.usage.last(),
                Some(&0),
                "{info:?}: the CONTROL byte's usage mask must be zero, because NACA is not supported"
            );
            if let Some(action) = info.service_action {
                assert_eq!(info.usage[1] & 0x1f, action, "{info:?}");
            }
        }
    }

    #[test]
    fn lookup_distinguishes_unknown_opcode_and_unknown_service_action() {
        assert!(matches!(lookup(0x9e, 0x10), Lookup::Found(i) if i.operation == Operation::ReadCapacity16));
        assert!(matches!(lookup(0x28, 0x1f), Lookup::Found(i) if i.operation == Operation::Read10));
        assert!(matches!(lookup(0x9e, 0x11), Lookup::UnknownServiceAction));
        assert!(matches!(lookup(0x7f, 0), Lookup::UnknownOpcode));
    }
}
