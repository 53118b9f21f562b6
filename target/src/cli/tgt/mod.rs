//! The `tgtd` and `tgtadm` front ends, which let scripts written for tgt drive a Lunkeep server.
//!
//! `tgtd` is `serve` without targets, plus a socket for `tgtadm`. `tgtadm` sends its arguments there, and
//! [`admin`] turns them into control API requests. State that the API cannot represent (target ids, unbound
//! accounts, tgt's parameters) is kept in memory and, as in tgt, is lost when the daemon exits.

mod access;
mod admin;
mod advice;
mod api;
mod args;
mod caller;
mod error;
mod keys;
mod local;
mod luns;
mod paths;
mod portals;
mod replaced;
mod show;
mod store;
mod tgtadm;
mod tgtd;
mod wire;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

pub use self::args::options_of;
pub(super) use self::tgtadm::reset;

/// The definitions of both commands, for help, manual pages and completions.
pub(super) fn commands() -> [clap::Command; 2] {
    [tgtd::command(), args::command()]
}

/// Runs a front end if the program's name or its first argument selects one.
pub(super) fn run(arguments: &[OsString]) -> Option<ExitCode> {
    let link = Path::new(arguments.first()?).file_name().map(|name| (name, 1));
    let subcommand = arguments.get(1).map(|name| (name.as_os_str(), 2));
    link.into_iter().chain(subcommand).find_map(|(name, skip)| match name.to_str()? {
        "tgtd" => Some(tgtd::run(arguments.get(skip..)?)),
        "tgtadm" => Some(tgtadm::run(arguments.get(skip..)?)),
        _ => None,
    })
}
