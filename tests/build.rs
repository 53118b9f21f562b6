//! Links the unoptimised test programs at a fixed address. The suites start them thousands of times, and
//! relocations cause almost half of a short run's page faults. Benchmarks keep the packages' link options.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name, value| std::env::var(name).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg=-no-pie");
    }
}
