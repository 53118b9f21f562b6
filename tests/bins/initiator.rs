//! The `lunkeep-initiator` binary that the test suites run.

fn main() -> std::process::ExitCode {
    lunkeep_initiator::cli::main()
}
