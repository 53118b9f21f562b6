//! Images on real and failing storage.

#[path = "storage/failures.rs"]
mod failures;
#[path = "storage/hosts.rs"]
mod hosts;
#[path = "storage/images.rs"]
mod images;
#[path = "storage/life.rs"]
mod life;
#[path = "storage/locks.rs"]
mod locks;
#[path = "storage/overwritten.rs"]
mod overwritten;
#[path = "storage/refusals.rs"]
mod refusals;
#[path = "storage/snapshot_crashes.rs"]
mod snapshot_crashes;
#[path = "storage/snapshots.rs"]
mod snapshots;

use lunkeep_tests::target::Programs;

const PROGRAMS: Programs = lunkeep_tests::programs!();
