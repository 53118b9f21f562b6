//! `ctl lun rename` and `ctl lun delete`.

use std::path::PathBuf;

use clap::Args;

use super::client::Failure;
use super::{CtlContext, absolute, show};
use crate::manager::luns::delete::{DeleteLun, LunDeleted};
use crate::manager::luns::relocate::RenameLun;

/// Rename a LUN's image, with its state and snapshots, while I/O continues
#[derive(Debug, Args)]
pub(super) struct RenameArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,
    /// The new name, on the same file system
    #[arg(value_name = "NEW-FILE")]
    path: PathBuf,
}

impl RenameArgs {
    pub(super) fn run(&self, context: &CtlContext) -> Result<(), Failure> {
        let request = RenameLun { lun: self.lun.clone(), path: absolute(&self.path)? };
        context.change("/v1/luns/rename", &request, show::lun_changed("renamed"))
    }
}

/// Stop serving a LUN, and delete its image with its snapshots and state
#[derive(Debug, Args)]
pub(super) struct DeleteArgs {
    /// TARGET/NUMBER, or NUMBER if only one target is served
    lun: String,

    /// Delete it even if it has registrations, or an initiator that has written to it is logged in
    #[arg(long)]
    force: bool,
}

impl DeleteArgs {
    pub(super) fn run(&self, context: &CtlContext) -> Result<(), Failure> {
        let request = DeleteLun { lun: self.lun.clone(), force: self.force, fingerprint: None };
        context.change("/v1/luns/delete", &request, |LunDeleted { lun, removed }| {
            let paths: String = removed.iter().map(|path| format!("\n  {}", path.display())).collect();
            format!("{lun}: deleted; removed:{paths}")
        })
    }
}
