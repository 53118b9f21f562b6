//! Additional sense codes (SPC-4 table D.2): constants for those that Lunkeep sends or recognises, and names for the rest.

/// An additional sense code and its qualifier. In the notation `05/24/00`, the first number is the sense key,
/// which is not part of this type.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Asc {
    /// ADDITIONAL SENSE CODE.
    pub code: u8,
    /// ADDITIONAL SENSE CODE QUALIFIER.
    pub qualifier: u8,
}

/// A row of the table.
#[derive(Clone, Copy, Debug)]
pub struct AscInfo {
    /// The code.
    pub asc: Asc,
    /// The code's description, as worded in the standard.
    pub text: &'static str,
    /// The clause of the standard that specifies when this code is sent.
    pub clause: &'static str,
}

macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $qualifier:literal, $text:literal, $clause:literal;)*) => {
        impl Asc {
            $($(#[$doc])* #[doc = concat!($text, " (", $clause, ").")]
            pub const $name: Self = Self { code: $code, qualifier: $qualifier };)*
        }

        /// Every code with its text, in ascending order.
        pub const TABLE: &[AscInfo] = &[$(AscInfo { asc: Asc::$name, text: $text, clause: $clause }),*];
    };
}

codes! {
    NO_ADDITIONAL_SENSE = 0x00, 0x00, "NO ADDITIONAL SENSE INFORMATION", "SPC-4 §4.5.1";
    OPERATION_IN_PROGRESS = 0x00, 0x16, "OPERATION IN PROGRESS", "SPC-4 §6.4.3.2";
    NOT_READY_CAUSE_NOT_REPORTABLE = 0x04, 0x00, "LOGICAL UNIT NOT READY, CAUSE NOT REPORTABLE", "SPC-4 §6.47";
    BECOMING_READY = 0x04, 0x01, "LOGICAL UNIT IS IN PROCESS OF BECOMING READY", "SPC-4 §6.47";
    INITIALIZING_COMMAND_REQUIRED = 0x04, 0x02, "LOGICAL UNIT NOT READY, INITIALIZING COMMAND REQUIRED", "SBC-3 §5.25";
    FORMAT_IN_PROGRESS = 0x04, 0x04, "LOGICAL UNIT NOT READY, FORMAT IN PROGRESS", "SBC-3 §4.32.2";
    ASYMMETRIC_ACCESS_STATE_TRANSITION = 0x04, 0x0a, "LOGICAL UNIT NOT ACCESSIBLE, ASYMMETRIC ACCESS STATE TRANSITION", "SPC-4 §5.15.2";
    TARGET_PORT_IN_STANDBY_STATE = 0x04, 0x0b, "LOGICAL UNIT NOT ACCESSIBLE, TARGET PORT IN STANDBY STATE", "SPC-4 §5.15.2.5";
    TARGET_PORT_IN_UNAVAILABLE_STATE = 0x04, 0x0c, "LOGICAL UNIT NOT ACCESSIBLE, TARGET PORT IN UNAVAILABLE STATE", "SPC-4 §5.15.2.6";
    SANITIZE_IN_PROGRESS = 0x04, 0x1b, "LOGICAL UNIT NOT READY, SANITIZE IN PROGRESS", "SBC-3 §4.11.2";
    COMMUNICATION_FAILURE = 0x08, 0x00, "LOGICAL UNIT COMMUNICATION FAILURE", "SPC-4 table D.2";
    UNREACHABLE_COPY_TARGET = 0x08, 0x04, "UNREACHABLE COPY TARGET", "SPC-4 §6.4.3.5";
    WRITE_ERROR = 0x0c, 0x00, "WRITE ERROR", "SBC-3 §4.18.1";
    WRITE_ERROR_UNEXPECTED_UNSOLICITED_DATA = 0x0c, 0x0c, "WRITE ERROR - UNEXPECTED UNSOLICITED DATA", "RFC 7143 §11.4.7.2";
    WRITE_ERROR_NOT_ENOUGH_UNSOLICITED_DATA = 0x0c, 0x0d, "WRITE ERROR - NOT ENOUGH UNSOLICITED DATA", "RFC 7143 §11.4.7.2";
    THIRD_PARTY_DEVICE_FAILURE = 0x0d, 0x01, "THIRD PARTY DEVICE FAILURE", "SPC-4 §5.16.7.4";
    COPY_TARGET_DEVICE_NOT_REACHABLE = 0x0d, 0x02, "COPY TARGET DEVICE NOT REACHABLE", "SPC-4 §5.16.7.4";
    INCORRECT_COPY_TARGET_DEVICE_TYPE = 0x0d, 0x03, "INCORRECT COPY TARGET DEVICE TYPE", "SPC-4 §5.16.7.4";
    INVALID_FIELD_IN_INFORMATION_UNIT = 0x0e, 0x03, "INVALID FIELD IN COMMAND INFORMATION UNIT", "SPC-4 table D.2";
    UNRECOVERED_READ_ERROR = 0x11, 0x00, "UNRECOVERED READ ERROR", "SBC-3 §4.18.1";
    PARAMETER_LIST_LENGTH_ERROR = 0x1a, 0x00, "PARAMETER LIST LENGTH ERROR", "SPC-4 §4.3.5.6";
    MISCOMPARE_DURING_VERIFY = 0x1d, 0x00, "MISCOMPARE DURING VERIFY OPERATION", "SBC-3 §5.29";
    INVALID_OPERATION_CODE = 0x20, 0x00, "INVALID COMMAND OPERATION CODE", "SPC-4 §4.3.1";
    LBA_OUT_OF_RANGE = 0x21, 0x00, "LOGICAL BLOCK ADDRESS OUT OF RANGE", "SBC-3 §4.5";
    UNSUPPORTED_TOKEN_TYPE = 0x23, 0x01, "INVALID TOKEN OPERATION, UNSUPPORTED TOKEN TYPE", "SPC-4 §5.16.6.5.2";
    TOKEN_UNKNOWN = 0x23, 0x04, "INVALID TOKEN OPERATION, TOKEN UNKNOWN", "SPC-4 §5.16.6.5.2";
    TOKEN_CORRUPT = 0x23, 0x05, "INVALID TOKEN OPERATION, TOKEN CORRUPT", "SPC-4 §5.16.6.5.2";
    TOKEN_REVOKED = 0x23, 0x06, "INVALID TOKEN OPERATION, TOKEN REVOKED", "SPC-4 §5.16.6.5.2";
    TOKEN_EXPIRED = 0x23, 0x07, "INVALID TOKEN OPERATION, TOKEN EXPIRED", "SPC-4 §5.16.6.5.2";
    TOKEN_DELETED = 0x23, 0x09, "INVALID TOKEN OPERATION, TOKEN DELETED", "SPC-4 §5.16.6.5.2";
    INVALID_TOKEN_LENGTH = 0x23, 0x0a, "INVALID TOKEN OPERATION, INVALID TOKEN LENGTH", "SPC-4 §5.16.6.5.2";
    INVALID_FIELD_IN_CDB = 0x24, 0x00, "INVALID FIELD IN CDB", "SPC-4 §4.3.1";
    LOGICAL_UNIT_NOT_SUPPORTED = 0x25, 0x00, "LOGICAL UNIT NOT SUPPORTED", "SAM-5 §5.11";
    INVALID_FIELD_IN_PARAMETER_LIST = 0x26, 0x00, "INVALID FIELD IN PARAMETER LIST", "SPC-4 §4.3.5.6";
    PARAMETER_VALUE_INVALID = 0x26, 0x02, "PARAMETER VALUE INVALID", "SPC-4 §6.43";
    INVALID_RELEASE_OF_PERSISTENT_RESERVATION = 0x26, 0x04, "INVALID RELEASE OF PERSISTENT RESERVATION", "SPC-4 §5.13.11.2.1";
    TOO_MANY_TARGET_DESCRIPTORS = 0x26, 0x06, "TOO MANY TARGET DESCRIPTORS", "SPC-4 §6.4.1";
    UNSUPPORTED_TARGET_DESCRIPTOR = 0x26, 0x07, "UNSUPPORTED TARGET DESCRIPTOR TYPE CODE", "SPC-4 §6.4.5.1";
    TOO_MANY_SEGMENT_DESCRIPTORS = 0x26, 0x08, "TOO MANY SEGMENT DESCRIPTORS", "SPC-4 §6.4.1";
    UNSUPPORTED_SEGMENT_DESCRIPTOR = 0x26, 0x09, "UNSUPPORTED SEGMENT DESCRIPTOR TYPE CODE", "SPC-4 §6.4.6.1";
    UNEXPECTED_INEXACT_SEGMENT = 0x26, 0x0a, "UNEXPECTED INEXACT SEGMENT", "SPC-4 §5.16.7.2";
    INLINE_DATA_LENGTH_EXCEEDED = 0x26, 0x0b, "INLINE DATA LENGTH EXCEEDED", "SPC-4 §6.4.1";
    WRITE_PROTECTED = 0x27, 0x00, "WRITE PROTECTED", "SBC-3 §4.12";
    SOFTWARE_WRITE_PROTECTED = 0x27, 0x02, "LOGICAL UNIT SOFTWARE WRITE PROTECTED", "SPC-4 §7.5.8";
    SPACE_ALLOCATION_FAILED = 0x27, 0x07, "SPACE ALLOCATION FAILED WRITE PROTECT", "SBC-3 §4.7.3.6";
    MEDIUM_MAY_HAVE_CHANGED = 0x28, 0x00, "NOT READY TO READY CHANGE, MEDIUM MAY HAVE CHANGED", "SPC-4 §5.14";
    POWER_ON_RESET = 0x29, 0x00, "POWER ON, RESET, OR BUS DEVICE RESET OCCURRED", "SAM-5 §6.2";
    POWER_ON = 0x29, 0x01, "POWER ON OCCURRED", "SAM-5 §6.2";
    SCSI_BUS_RESET = 0x29, 0x02, "SCSI BUS RESET OCCURRED", "SAM-5 §6.2";
    BUS_DEVICE_RESET = 0x29, 0x03, "BUS DEVICE RESET FUNCTION OCCURRED", "SAM-5 §6.2";
    DEVICE_INTERNAL_RESET = 0x29, 0x04, "DEVICE INTERNAL RESET", "SAM-5 §6.2";
    NEXUS_LOSS = 0x29, 0x07, "I_T NEXUS LOSS OCCURRED", "SAM-5 §6.2";
    MODE_PARAMETERS_CHANGED = 0x2a, 0x01, "MODE PARAMETERS CHANGED", "SPC-4 §6.10";
    RESERVATIONS_PREEMPTED = 0x2a, 0x03, "RESERVATIONS PREEMPTED", "SPC-4 §5.13.11.2.8";
    RESERVATIONS_RELEASED = 0x2a, 0x04, "RESERVATIONS RELEASED", "SPC-4 §5.13.11.2.2";
    REGISTRATIONS_PREEMPTED = 0x2a, 0x05, "REGISTRATIONS PREEMPTED", "SPC-4 §5.13.11.2.4";
    ASYMMETRIC_ACCESS_STATE_CHANGED = 0x2a, 0x06, "ASYMMETRIC ACCESS STATE CHANGED", "SPC-4 §5.15.2";
    CAPACITY_DATA_CHANGED = 0x2a, 0x09, "CAPACITY DATA HAS CHANGED", "SBC-3 §5.16.1";
    TIMESTAMP_CHANGED = 0x2a, 0x10, "TIMESTAMP CHANGED", "SPC-4 §6.46";
    COMMANDS_CLEARED_BY_ANOTHER_INITIATOR = 0x2f, 0x00, "COMMANDS CLEARED BY ANOTHER INITIATOR", "SAM-5 §5.3.3";
    INCOMPATIBLE_MEDIUM_FORMAT = 0x30, 0x02, "CANNOT READ MEDIUM - INCOMPATIBLE FORMAT", "MMC, READ DVD STRUCTURE";
    MEDIUM_FORMAT_CORRUPTED = 0x31, 0x00, "MEDIUM FORMAT CORRUPTED", "SBC-3 §4.18.1";
    FORMAT_FAILED = 0x31, 0x01, "FORMAT COMMAND FAILED", "SBC-3 §5.3.1";
    SANITIZE_FAILED = 0x31, 0x03, "SANITIZE COMMAND FAILED", "SBC-3 §4.11.4";
    SOFT_THRESHOLD_REACHED = 0x38, 0x07, "THIN PROVISIONING SOFT THRESHOLD REACHED", "SBC-3 §4.7.3.8";
    SAVING_NOT_SUPPORTED = 0x39, 0x00, "SAVING PARAMETERS NOT SUPPORTED", "SPC-4 §6.13.1.4";
    MEDIUM_NOT_PRESENT = 0x3a, 0x00, "MEDIUM NOT PRESENT", "SBC-3 §4.4";
    LOGICAL_UNIT_FAILED_SELF_TEST = 0x3e, 0x03, "LOGICAL UNIT FAILED SELF-TEST", "SPC-4 §6.42";
    INQUIRY_DATA_CHANGED = 0x3f, 0x03, "INQUIRY DATA HAS CHANGED", "SPC-4 §6.6.1";
    DEVICE_IDENTIFIER_CHANGED = 0x3f, 0x05, "DEVICE IDENTIFIER CHANGED", "SPC-4 §6.43";
    REPORTED_LUNS_CHANGED = 0x3f, 0x0e, "REPORTED LUNS DATA HAS CHANGED", "SPC-4 §6.33";
    INTERNAL_TARGET_FAILURE = 0x44, 0x00, "INTERNAL TARGET FAILURE", "SPC-4 table D.2";
    PERSISTENT_RESERVATION_INFORMATION_LOST = 0x44, 0x01, "PERSISTENT RESERVATION INFORMATION LOST", "SPC-5 §5.14.5.4";
    PROTOCOL_SERVICE_CRC_ERROR = 0x47, 0x05, "PROTOCOL SERVICE CRC ERROR", "RFC 7143 §11.4.7.2";
    INVALID_MESSAGE = 0x49, 0x00, "INVALID MESSAGE ERROR", "SAM-5 §8.6";
    DATA_PHASE_ERROR = 0x4b, 0x00, "DATA PHASE ERROR", "SPC-4 table D.2";
    INVALID_TARGET_PORT_TRANSFER_TAG = 0x4b, 0x01, "INVALID TARGET PORT TRANSFER TAG RECEIVED", "SPC-4 table D.2";
    TOO_MUCH_WRITE_DATA = 0x4b, 0x02, "TOO MUCH WRITE DATA", "SPC-4 table D.2";
    DATA_OFFSET_ERROR = 0x4b, 0x05, "DATA OFFSET ERROR", "SPC-4 table D.2";
    MEDIUM_REMOVAL_PREVENTED = 0x53, 0x02, "MEDIUM REMOVAL PREVENTED", "SBC-3 §5.25";
    INSUFFICIENT_REGISTRATION_RESOURCES = 0x55, 0x04, "INSUFFICIENT REGISTRATION RESOURCES", "SPC-4 §5.13.7";
    INSUFFICIENT_RESOURCES_TO_CREATE_ROD_TOKEN = 0x55, 0x0d, "INSUFFICIENT RESOURCES TO CREATE ROD TOKEN", "SPC-4 §5.16.6.4";
    ILLEGAL_MODE_FOR_TRACK = 0x64, 0x00, "ILLEGAL MODE FOR THIS TRACK", "MMC, READ CD";
}

/// Further codes of block devices, CD-ROMs and transports, as lines of `CCQQ NAME`. `CC--` names the category of a code
/// whose qualifier 00h does not.
const OTHER_NAMES: &str = include_str!("asc_names.txt");

/// The first code, and the first qualifier, that the standard leaves to vendors.
const VENDOR_SPECIFIC: u8 = 0x80;

fn other_name(key: &str) -> Option<&'static str> {
    OTHER_NAMES.lines().find_map(|line| line.strip_prefix(key))
}

impl Asc {
    /// The standard's text, or `None` for a code that is not in the tables.
    #[must_use]
    pub fn text(self) -> Option<&'static str> {
        let own = TABLE.iter().find(|row| row.asc == self).map(|row| row.text);
        own.or_else(|| other_name(&format!("{:02x}{:02x} ", self.code, self.qualifier)))
    }

    /// The name that the qualifiers of this code refine.
    fn category(self) -> Option<&'static str> {
        other_name(&format!("{:02x}-- ", self.code)).or_else(|| Self { qualifier: 0, ..self }.text())
    }
}

impl std::fmt::Debug for Asc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:02x}/{:02x} ", self.code, self.qualifier)?;
        match (self.text(), self.category()) {
            (Some(text), _) => f.write_str(text),
            (None, Some(category)) => write!(f, "(of the category {category})"),
            (None, None) if self.code.max(self.qualifier) >= VENDOR_SPECIFIC => {
                f.write_str("(vendor-specific)")
            }
            (None, None) => f.write_str("(not defined for disks or CD-ROMs)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_sorted_and_unique() {
        assert!(TABLE.windows(2).all(|pair| pair[0].asc < pair[1].asc));
    }

    #[test]
    fn each_other_name_is_the_only_one_of_its_code() {
        for line in OTHER_NAMES.lines().filter(|line| &line[2..4] != "--") {
            let [code, qualifier] = u16::from_str_radix(&line[..4], 16).unwrap().to_be_bytes();
            assert_eq!(Asc { code, qualifier }.text(), Some(&line[5..]));
            assert!(TABLE.iter().all(|row| row.asc != Asc { code, qualifier }), "{line}");
        }
    }

    #[test]
    fn every_code_is_shown_with_words() {
        for (code, qualifier, shown) in [
            (0x08, 0x00, "08/00 LOGICAL UNIT COMMUNICATION FAILURE"),
            (0x55, 0x02, "55/02 INSUFFICIENT RESERVATION RESOURCES"),
            (0x04, 0x7e, "04/7e (of the category LOGICAL UNIT NOT READY)"),
            (0x44, 0x80, "44/80 (of the category INTERNAL TARGET FAILURE)"),
            (0xc1, 0x01, "c1/01 (vendor-specific)"),
            (0x60, 0x00, "60/00 (not defined for disks or CD-ROMs)"),
        ] {
            assert_eq!(format!("{:?}", Asc { code, qualifier }), shown);
        }
    }
}
