//! Validates request fields and converts them to the daemon's types.

use std::path::Path;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun as WireLun;

use super::{Refusal, io, model};
use crate::daemon::config::secret;
use crate::daemon::rbd::is_rbd;
use crate::daemon::spec::{Authentication, CreateSpec, Credential, LunSpec, redirect_to};
use crate::image::{Allocation, Format};
use crate::server::config::Redirect;

pub(super) fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, Refusal> {
    text.parse().map_err(|error: T::Err| Refusal::malformed(error.to_string()))
}

pub(super) fn initiator_name(text: &str) -> Result<IscsiName, Refusal> {
    IscsiName::foreign(text).map_err(|error| Refusal::malformed(error.to_string()))
}

pub(super) fn format(text: Option<&str>) -> Result<Option<Format>, Refusal> {
    text.map(parsed).transpose()
}

pub(super) fn block_size(bytes: Option<u32>) -> Result<Option<u32>, Refusal> {
    match bytes {
        None | Some(512 | 4096) => Ok(bytes),
        Some(other) => Err(Refusal::malformed(format!("the block size must be 512 or 4096, not {other}"))),
    }
}

pub(super) fn absolute(path: &Path) -> Result<(), Refusal> {
    if path.is_absolute() {
        Ok(())
    } else {
        Err(Refusal::malformed(format!("{} is not an absolute path", path.display())))
    }
}

pub(super) fn lun_spec(path: &Path, new: &model::NewLun) -> Result<LunSpec, Refusal> {
    if !is_rbd(path) {
        absolute(path)?;
    }
    let allocation = if new.fixed { Allocation::Fixed } else { Allocation::Dynamic };
    if new.fixed && new.size.is_none() {
        return Err(Refusal::malformed(
            "`fixed` applies only when an image is created, which requires `size`",
        ));
    }
    Ok(LunSpec {
        path: path.to_owned(),
        format: format(new.format.as_deref())?,
        create: new.size.map(|size| CreateSpec { size, allocation }),
        logical_block: block_size(new.block_size)?,
        read_only: new.read_only,
        removable: new.removable,
        serial: new.serial.as_deref().map(parsed).transpose()?,
    })
}

/// The spec of a medium to insert into an existing LUN.
pub(super) fn medium_spec(path: &Path, asked: &model::InsertMedium) -> Result<LunSpec, Refusal> {
    if is_rbd(path) {
        return Err(Refusal::malformed("an RBD image cannot be a removable medium; serve it with `lun add`"));
    }
    absolute(path)?;
    Ok(LunSpec {
        path: path.to_owned(),
        format: format(asked.format.as_deref())?,
        create: None,
        logical_block: block_size(asked.block_size)?,
        read_only: asked.read_only,
        removable: true,
        serial: None,
    })
}

pub(super) fn redirect(asked: &model::Redirect) -> Result<Redirect, Refusal> {
    let to = redirect_to(&asked.to).map_err(Refusal::malformed)?;
    Ok(Redirect { to, permanent: asked.permanent })
}

/// The number that was asked for, or the lowest that is free.
pub(super) fn free_number(wanted: Option<u16>, taken: impl Fn(u16) -> bool) -> Result<u16, Refusal> {
    let free = || (0..=WireLun::NUMBER_MAX).find(|number| !taken(*number));
    wanted.or_else(free).ok_or_else(|| Refusal::conflict("the target has reached its LUN limit"))
}

pub(super) fn authentication(request: &io::AddTarget) -> Result<Authentication, Refusal> {
    let users = match (&request.chap_user, &request.chap_secret_file) {
        (None, None) => Vec::new(),
        (Some(name), Some(path)) => {
            absolute(path)?;
            // Reading a pipe would block until it has a writer, and delay other changes.
            if path.metadata().is_ok_and(|found| !found.is_file()) {
                return Err(Refusal::conflict(format!("{} is not a regular file", path.display())));
            }
            let secret = secret::from_file(path).map_err(Refusal::conflict)?;
            vec![Credential { name: name.clone(), secret }]
        }
        _ => return Err(Refusal::malformed("`chap_user` and `chap_secret_file` must be given together")),
    };
    Authentication::chap(users, None).map_err(Refusal::malformed)
}
