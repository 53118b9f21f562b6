//! The benchmarks that are written in Rust. `bench/run` builds this program, and starts it with the name of
//! one of them.

mod failover;
mod images;
mod initiator;
mod instructions;
mod memory;
mod programs;
mod targets;

use std::process::ExitCode;

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let name = words.next().unwrap_or_default();
    let words = words.collect();
    match name.as_str() {
        "failover" => failover::main(words),
        "images" => images::main(words),
        "initiator" => initiator::main(words),
        "instructions" => instructions::main(words),
        "targets" => targets::main(words),
        _ => {
            eprintln!("There is no benchmark {name:?} in this program. `bench/run --help` lists them all.");
            ExitCode::from(2)
        }
    }
}
