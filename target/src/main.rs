//! `lunkeep-target`: see `lunkeep_target::cli`.

use lunkeep_target::cli::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> std::process::ExitCode {
    lunkeep_target::cli::main()
}
