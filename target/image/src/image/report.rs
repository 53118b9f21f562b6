//! Image descriptions and check reports.

use std::collections::BTreeMap;

use serde::Serialize;

use super::Format;
use crate::limits::MAX_CHECK_FINDINGS;

/// A description of an image, printed as text or JSON.
#[derive(Clone, Debug, Serialize)]
pub struct ImageInfo {
    /// The format of the file.
    pub format: Format,
    /// `fixed`, `dynamic` or `differencing`; `None` for raw.
    pub subformat: Option<String>,
    /// Size of the virtual disk in bytes.
    pub virtual_size: u64,
    /// Length of the file in bytes, holes included.
    pub file_size: u64,
    /// Payload block size in bytes.
    pub block_size: Option<u64>,
    /// Logical sector size in bytes.
    pub logical_sector: u32,
    /// Physical sector size in bytes.
    pub physical_sector: u32,
    /// The creator application recorded in the file.
    pub creator: Option<String>,
    /// Identifiers in the file by name, such as `virtual disk`.
    pub ids: BTreeMap<String, String>,
    /// The parent recorded in a differencing disk.
    pub parent: Option<ParentInfo>,
    /// Number of allocated blocks.
    pub allocated_blocks: Option<u64>,
    /// Number of blocks in the virtual disk.
    pub total_blocks: Option<u64>,
    /// `clean`, or why the log has to be replayed; `None` when the format has no log.
    pub log: Option<String>,
    /// Anomalies found in the file, as messages for the user.
    pub warnings: Vec<String>,
}

impl ImageInfo {
    /// A description with everything optional left out and 512-byte sectors.
    #[must_use]
    pub fn new(format: Format, virtual_size: u64, file_size: u64) -> Self {
        Self {
            format,
            subformat: None,
            virtual_size,
            file_size,
            block_size: None,
            logical_sector: 512,
            physical_sector: 512,
            creator: None,
            ids: BTreeMap::new(),
            parent: None,
            allocated_blocks: None,
            total_blocks: None,
            log: None,
            warnings: Vec::new(),
        }
    }
}

/// The parent of a differencing disk, as the child names it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ParentInfo {
    /// The identifier the parent must have.
    pub id: Option<String>,
    /// The parent's recorded names, most preferred first.
    pub names: Vec<String>,
}

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The file breaks a rule of its format; data may be lost or wrong.
    Error,
    /// Space that nothing refers to.
    Leak,
    /// Unusual and harmless.
    Note,
}

/// One finding of a check.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// The finding's severity.
    pub severity: Severity,
    /// A description of the problem and its location.
    pub message: String,
    /// Whether the check repaired it.
    pub repaired: bool,
}

/// The result of a check. Counts are exact; `findings` holds the first [`MAX_CHECK_FINDINGS`] only.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CheckReport {
    /// Number of unrepaired errors.
    pub errors: u64,
    /// Number of unrepaired leaks.
    pub leaks: u64,
    /// Number of repaired errors and leaks.
    pub repaired: u64,
    /// Each finding, in the order found.
    pub findings: Vec<Finding>,
}

impl CheckReport {
    /// Adds an unrepaired finding.
    pub fn found(&mut self, severity: Severity, message: impl Into<String>) {
        self.add(severity, message.into(), false);
    }

    /// Adds a repaired finding.
    pub fn repaired(&mut self, severity: Severity, message: impl Into<String>) {
        self.add(severity, message.into(), true);
    }

    /// Whether no error is left. Leaks and notes do not count.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.errors == 0
    }

    fn add(&mut self, severity: Severity, message: String, repaired: bool) {
        let count = match (severity, repaired) {
            (Severity::Error | Severity::Leak, true) => Some(&mut self.repaired),
            (Severity::Error, false) => Some(&mut self.errors),
            (Severity::Leak, false) => Some(&mut self.leaks),
            (Severity::Note, _) => None,
        };
        if let Some(count) = count {
            *count = count.saturating_add(1);
        }
        if self.findings.len() < MAX_CHECK_FINDINGS {
            self.findings.push(Finding { severity, message, repaired });
        }
    }
}
