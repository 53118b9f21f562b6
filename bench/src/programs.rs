//! Where the benchmarks find the programs that they start.

use std::path::PathBuf;

/// The path of this program.
pub(crate) fn this() -> PathBuf {
    std::env::current_exe().expect("the path of this program")
}

/// The path of a program in the same build directory as this one.
pub(crate) fn beside(name: &str) -> String {
    this().with_file_name(name).to_str().expect("a UTF-8 path").to_owned()
}
