//! Images on real and failing storage.

#[path = "storage/failures.rs"]
mod failures;
#[path = "storage/images.rs"]
mod images;
#[path = "storage/inject.rs"]
mod inject;

use lunkeep_tests::target::Programs;

const PROGRAMS: Programs = lunkeep_tests::programs!();
