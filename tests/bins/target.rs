//! The `lunkeep-target` binary that the test suites run.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode};

use lunkeep_target::cli::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// A program that starts another with the libraries of a newer Ceph, which need a newer libc.
const LOADER: &str = "LUNKEEP_CEPH_LOADER";

fn main() -> ExitCode {
    if let Some(loader) = std::env::var_os(LOADER) {
        let program = std::env::current_exe().expect("the path of this program");
        let error =
            Command::new(loader).arg(program).args(std::env::args_os().skip(1)).env_remove(LOADER).exec();
        panic!("cannot run ${LOADER}: {error}");
    }
    lunkeep_target::cli::main()
}
