//! Validates request fields and converts them to the daemon's types.

use std::path::Path;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun as WireLun;

use super::model;
use super::refusal::ApiError;
use crate::device::DeviceType;
use crate::refusal::Code;
use crate::server::config::Redirect;
use crate::settings::lun::{Kind, LunSettings, block_size};
use crate::settings::paths::is_remote;
use crate::settings::secret;
use crate::settings::spec::{Authentication, Credential, LunSpec, Secret, redirect_to};

pub(crate) fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, ApiError> {
    text.parse().map_err(ApiError::malformed)
}

pub(crate) fn iscsi_name(text: &str) -> Result<IscsiName, ApiError> {
    IscsiName::foreign(text).map_err(ApiError::malformed)
}

pub(crate) fn absolute(path: &Path) -> Result<(), ApiError> {
    if path.is_absolute() {
        Ok(())
    } else {
        Err(ApiError::malformed(format!("{} is not an absolute path", path.display())))
    }
}

/// The spec of a medium to insert into an existing LUN.
pub(crate) fn medium_spec(path: &Path, asked: &model::InsertMedium) -> Result<LunSpec, ApiError> {
    if is_remote(path) {
        return Err(ApiError::malformed(
            "an RBD image or NBD export cannot be a removable medium; serve it with `lun add`",
        ));
    }
    absolute(path)?;
    Ok(LunSpec {
        path: path.to_owned(),
        format: asked.format.as_deref().map(parsed).transpose()?,
        create: None,
        logical_block: asked
            .block_size
            .map_or(Ok(None), |bytes| block_size(&bytes.to_string()))
            .map_err(ApiError::malformed)?,
        read_only: asked.read_only,
        removable: true,
        serial: None,
        // The drive's type is filled in when the medium is opened.
        device_type: DeviceType::Disk,
        allow_in_use: false,
    })
}

pub(crate) fn redirect(asked: &model::Redirect) -> Result<Redirect, ApiError> {
    let to = redirect_to(&asked.to).map_err(ApiError::malformed)?;
    Ok(Redirect { to, permanent: asked.permanent })
}

/// The number that was asked for, or the lowest that is free.
pub(crate) fn free_number(wanted: Option<u16>, taken: impl Fn(u16) -> bool) -> Result<u16, ApiError> {
    if wanted.is_some_and(|number| number > WireLun::NUMBER_MAX) {
        return Err(ApiError::malformed(format!("LUN numbers go from 0 to {}", WireLun::NUMBER_MAX)));
    }
    let free = || (0..=WireLun::NUMBER_MAX).find(|number| !taken(*number));
    wanted
        .or_else(free)
        .ok_or_else(|| ApiError::conflict(Code::LimitReached, "the target has reached its LUN limit"))
}

pub(crate) fn secret_file(path: &Path, allow_short: bool) -> Result<Secret, ApiError> {
    absolute(path)?;
    // Accept only a regular file: reading a pipe would block until it has a writer, and delay other changes.
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(ApiError::invalid(format!("{} is not a regular file", path.display())));
    }
    secret::file(path, allow_short).map_err(ApiError::invalid)
}

pub(crate) fn authentication(
    request: &model::AddTarget,
    allow_short: bool,
) -> Result<Authentication, ApiError> {
    let users = match (&request.chap_user, &request.chap_secret_file) {
        (None, None) => Vec::new(),
        (Some(name), Some(path)) => {
            vec![Credential::new(name, secret_file(path, allow_short)?).map_err(ApiError::malformed)?]
        }
        _ => return Err(ApiError::malformed("`chap_user` and `chap_secret_file` must be given together")),
    };
    Authentication::chap(users, None).map_err(ApiError::malformed)
}

/// The settings of a new LUN; `None` if it is `same_as` another.
pub(crate) fn lun_settings(new: &model::NewLun) -> Result<Option<LunSettings>, ApiError> {
    // Write protection can belong to an export, and all other options to its disk.
    let disk_option = new.options.values().find(|(option, _)| option.key != "read_only");
    let path = match (&new.path, &new.same_as, disk_option) {
        (Some(path), None, _) => path,
        (None, Some(_), None) => return Ok(None),
        (None, Some(_), Some((option, _))) => {
            return Err(ApiError::malformed(format!("`{}` cannot be combined with `same_as`", option.key)));
        }
        _ => return Err(ApiError::malformed("specify exactly one of `path` and `same_as`")),
    };
    let mut lun = LunSettings::of(path);
    for (option, text) in new.options.values() {
        (option.set)(&mut lun, &text).map_err(ApiError::malformed)?;
    }
    lun.validate().map_err(|(_, reason)| ApiError::malformed(reason))?;
    let paths = lun.options().filter(|(option, _)| option.kind == Kind::Path).map(|(_, text)| text.into());
    paths.chain([path.clone()]).filter(|path| !is_remote(path)).try_for_each(|path| absolute(&path))?;
    Ok(Some(lun))
}
