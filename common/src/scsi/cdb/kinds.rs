//! Field structures of the commands that have several fields.

use super::Form;

/// COMPARE AND WRITE (SBC-3 §5.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompareAndWrite {
    /// LOGICAL BLOCK ADDRESS.
    pub lba: u64,
    /// NUMBER OF LOGICAL BLOCKS. The command transfers twice as many.
    pub blocks: u8,
    /// DPO.
    pub disable_page_out: bool,
    /// FUA.
    pub force_unit_access: bool,
}

/// READ DEFECT DATA (SBC-3 §5.17, §5.18).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadDefectData {
    /// CDB length: 10 or 12 bytes.
    pub form: Form,
    /// REQ_PLIST.
    pub primary: bool,
    /// REQ_GLIST.
    pub grown: bool,
    /// DEFECT LIST FORMAT, three bits.
    pub list_format: u8,
    /// ADDRESS DESCRIPTOR INDEX, in the 12-byte form only.
    pub index: u32,
    /// ALLOCATION LENGTH.
    pub allocation_length: u32,
}

/// MODE SELECT (SPC-4 §6.10, §6.11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModeSelect {
    /// CDB length: 6 or 10 bytes.
    pub form: Form,
    /// PF: the parameters are in the standard page format.
    pub page_format: bool,
    /// SP: save the pages.
    pub save_pages: bool,
    /// PARAMETER LIST LENGTH.
    pub parameter_list_length: u16,
}

/// LOG SENSE (SPC-4 §6.8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSense {
    /// PC, two bits.
    pub page_control: u8,
    /// PAGE CODE, six bits.
    pub page: u8,
    /// SUBPAGE CODE.
    pub subpage: u8,
    /// PARAMETER POINTER.
    pub parameter_pointer: u16,
    /// ALLOCATION LENGTH.
    pub allocation_length: u16,
}

/// The service action of SANITIZE (SBC-3 §5.24).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SanitizeAction {
    /// OVERWRITE, with the length of its parameter list.
    Overwrite {
        /// PARAMETER LIST LENGTH.
        parameter_list_length: u16,
    },
    /// BLOCK ERASE.
    BlockErase,
    /// EXIT FAILURE MODE.
    ExitFailureMode,
}

/// SANITIZE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sanitize {
    /// SERVICE ACTION.
    pub action: SanitizeAction,
    /// IMMED: return status as soon as the parameters are validated.
    pub immediate: bool,
    /// AUSE: allow EXIT FAILURE MODE after a failure.
    pub unrestricted_exit: bool,
}

/// FORMAT UNIT (SBC-3 §5.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatUnit {
    /// LONGLIST: the parameter list begins with the long header.
    pub long_list: bool,
    /// FMTDATA: there is a parameter list.
    pub format_data: bool,
    /// CMPLST: the defect list replaces the existing one.
    pub complete_list: bool,
}
