//! Why a part of the input cannot be imported. The report adds the place.

use std::io;
use std::path::PathBuf;

use lunkeep_common::config::encoding::TextError;
use lunkeep_common::scsi::Lun;

use crate::settings::error::SettingError;

#[derive(Debug, thiserror::Error)]
pub(super) enum ImportError {
    #[error(transparent)]
    Text(#[from] TextError),
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error("it is compressed; unpack it with gunzip first")]
    Compressed,
    #[error("it is not UTF-8; save the file as UTF-8")]
    NotUtf8,
    /// A setting or a combination for which Lunkeep has no equivalent.
    #[error("{0}")]
    Unsupported(&'static str),
    #[error("it has no `{0}`")]
    Missing(&'static str),
    #[error("the secret of {0:?} is blank or has a control character")]
    Secret(String),
    #[error("{value:?} is not a value of {key}")]
    LoginValue { key: String, value: String },
    #[error("the login key {0} is not supported")]
    LoginKey(String),
    #[error("LUN {0} is above the highest number, {max}", max = Lun::NUMBER_MAX)]
    LunNumber(u64),
    #[error("{0} is relative to a directory that is not known; write the absolute path")]
    RelativePath(PathBuf),
    #[error("{0} is neither a file nor a block device")]
    NotStorage(PathBuf),
    #[error("{0}: {1}")]
    Inaccessible(PathBuf, io::Error),

    // LIO
    #[error("the attribute {0} must be a number")]
    Attribute(&'static str),
    #[error("{0}, not {1}")]
    BlockSize(SettingError, i64),
    #[error("LUN {lun} names {object}, which is not defined")]
    UndefinedObject { lun: u16, object: String },
    #[error("LUN {lun} is in the ALUA group {group}, which is not active")]
    InactiveGroup { lun: u16, group: String },
    #[error("it maps LUN {0}, which the portal group does not have")]
    UndefinedLun(u64),
    #[error("the mapped LUN {0} is defined twice")]
    MappedTwice(u16),
    #[error("{0} is not a block device")]
    NotDevice(PathBuf),
    #[error("{0} does not exist; run the import on the target's host")]
    Absent(PathBuf),
    #[error("LIO serves {size} bytes, but the file has {len}; extend it with `truncate -s {size} {path}`")]
    ShortFile { path: PathBuf, size: u64, len: u64 },
    #[error("LIO serves {size} bytes, but the file has {len}; set `size` to {len} to serve all of {path}")]
    LongFile { path: PathBuf, size: u64, len: u64 },

    // tgt
    #[error(
        "{0} does not exist, so tgt-admin skips it and renumbers the following LUNs. Remove it, or run the import on \
         the target's host"
    )]
    SkippedStore(PathBuf),
    #[error("`direct-store` needs sg_inq, as in tgt-admin: {0}; install sg3-utils")]
    NoInquiry(io::Error),
    #[error("{address:?} matches no initiator in tgt; remove it, or write {advice}")]
    Unmatched { address: String, advice: String },
}
