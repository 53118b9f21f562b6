//! `lunkeep-target`: see `lunkeep_target::cli`.

/// Use mimalloc, because its huge pages halve the cost of large reads (docs/reference/performance.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    lunkeep_target::cli::main()
}
