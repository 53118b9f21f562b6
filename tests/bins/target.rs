//! The `lunkeep-target` binary that the test suites run.

fn main() -> std::process::ExitCode {
    lunkeep_target::cli::main()
}
