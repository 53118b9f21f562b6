//! The fixed seed of the parsers' property tests.

use proptest::test_runner::{Config, RngSeed};

/// A proptest configuration that generates the same cases in every run, unless `PROPTEST_RNG_SEED` is set.
pub(crate) fn config() -> Config {
    let config = Config { failure_persistence: None, ..Config::default() };
    match config.rng_seed {
        RngSeed::Random => Config { rng_seed: RngSeed::Fixed(7143), ..config },
        RngSeed::Fixed(_) => config,
    }
}
