//! Refusals that `ctl lun convert` resolves.

use std::path::PathBuf;

use crate::image::BlockFile as _;
use crate::manager::inventory::Named;
use crate::manager::refusal::ApiError;
use crate::refusal::{Code, Explain as _, Remedy};
use crate::volume::error::VolumeError;

impl Named {
    /// The refusal for `error`. If the LUN's format is the obstacle, it names the command that converts the LUN.
    pub(in crate::manager) fn refusal(&self, error: VolumeError) -> ApiError {
        let cause = match &error {
            VolumeError::OtherDriver { .. } => error.explain().cause,
            VolumeError::RawParent(path) => {
                format!("{} is a raw image, which cannot have snapshots or clones", path.display())
            }
            _ => return self.refused(error),
        };
        ApiError::conflict(Code::Unsupported, cause).or(self.conversion())
    }

    /// The command that makes this LUN a VHDX image, under a name that is free.
    pub(super) fn conversion(&self) -> Remedy {
        let image = self.lun.image().clone();
        // A device or an NBD export has no directory, so the file goes to the user's.
        let path = match image.file.filter(|file| !file.is_device()) {
            Some(_) => image.spec.path.with_extension("vhdx"),
            None => PathBuf::from(format!("lun-{}.vhdx", self.number)),
        };
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let numbered = (2..100).map(|number| path.with_file_name(format!("{stem}-{number}.vhdx")));
        let free = [path.clone()].into_iter().chain(numbered).find(|name| !name.exists());
        Remedy::control(
            "convert it while it is served",
            &["lun", "convert", &self.name(), &free.as_ref().unwrap_or(&path).to_string_lossy()],
        )
    }
}
