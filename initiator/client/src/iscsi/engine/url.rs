//! iSCSI URLs without query arguments, as used in a node's configuration. See [`lunkeep_common::text::url`]
//! for the parser and the full syntax.

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::TargetAddress;
pub use lunkeep_common::text::url::portal;
use lunkeep_common::text::url::{self, Arguments};

/// The parts of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// CHAP user.
    pub user: Option<String>,
    /// CHAP secret.
    pub password: Option<String>,
    /// Where the target listens.
    pub portal: TargetAddress,
    /// The target.
    pub target: IscsiName,
    /// The logical unit.
    pub lun: Lun,
}

impl Url {
    /// Whether `other` is another LUN of the same target, through the same portal and with the same
    /// credentials.
    #[must_use]
    pub fn differs_in_lun(&self, other: &Self) -> bool {
        self.lun != other.lun && Self { lun: self.lun, ..other.clone() } == *self
    }
}

/// Parses a URL.
///
/// # Errors
/// Fails if the URL is malformed or has arguments. The message never contains the password.
pub fn parse(text: &str) -> Result<Url, String> {
    let url::Url { user, password, portal, target, lun, arguments } =
        url::parse(text).map_err(|error| error.to_string())?;
    if arguments != Arguments::default() {
        return Err("arguments after a ? are not supported here".into());
    }
    Ok(Url { user, password, portal, target, lun })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_with_query_arguments_is_rejected() {
        assert_eq!(parse("iscsi://me%a/b@host,1/iqn.PC79/300").unwrap().lun.number(), Some(300));
        assert!(parse("iscsi://host/iqn.PC79/0?target_user=t").unwrap_err().contains("not supported"));
    }
}
