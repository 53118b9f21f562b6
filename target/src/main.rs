//! `lunkeep-target`: see `lunkeep_target::cli`.

/// mimalloc uses huge pages, which halves the cost of long reads (docs/performance.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    lunkeep_target::cli::main()
}
