//! Human-readable disk sizes: `512M`, `10GB`, `1.5 TiB`.

pub use lunkeep_common::config::size::{display, parse_nonzero as parse};
