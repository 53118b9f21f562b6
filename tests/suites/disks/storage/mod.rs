//! Images on real and failing storage.

mod failures;
mod full;
mod hosts;
mod images;
mod life;
mod locks;
mod overwritten;
mod refusals;
mod snapshot_crashes;
mod snapshots;

use lunkeep_tests::target::Programs;

const PROGRAMS: Programs = lunkeep_tests::programs!();
