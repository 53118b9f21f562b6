//! Persistent LUN state other than the medium: mode parameters, identifying information and the marker of an
//! unfinished erasure.

/// Values of mode pages that MODE SELECT can change (SPC-4 §7.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModeParameters {
    /// WCE of the caching page: a write may complete before it is on stable storage.
    pub write_cache: bool,
    /// D_SENSE of the control page: sense data uses the descriptor format.
    pub descriptor_sense: bool,
    /// SWP of the control page: writes are refused.
    pub software_write_protect: bool,
    /// TAS of the control page: tasks that another nexus aborts end with TASK ABORTED.
    pub task_aborted_status: bool,
}

/// The command that started an erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EraseKind {
    /// FORMAT UNIT.
    Format,
    /// SANITIZE.
    Sanitize {
        /// AUSE: EXIT FAILURE MODE may clear a failure even though the medium was not erased.
        unrestricted_exit: bool,
    },
}

/// State that survives a restart. The caller stores it (`MediaOp::Save`) and passes it back in the
/// configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedParameters {
    /// Saved values of the mode pages.
    pub mode: ModeParameters,
    /// Logical unit identifying information (SPC-4 §6.32): up to 64 bytes.
    pub identifying: Vec<u8>,
    /// Text identifying information: up to 256 bytes of UTF-8, including the terminating NUL.
    pub text: Vec<u8>,
    /// Set if a FORMAT UNIT or SANITIZE started but did not complete. Reads must then fail (SBC-3 §4.11.4).
    pub erasing: Option<EraseKind>,
}

impl SavedParameters {
    /// The initial parameters of a LUN that has never saved any.
    #[must_use]
    pub const fn new(mode: ModeParameters) -> Self {
        Self { mode, identifying: Vec::new(), text: Vec::new(), erasing: None }
    }
}
