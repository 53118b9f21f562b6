//! Programs and files of each release keep working (docs/reference/formats.md).

/// Code that uses the whole public API of each release. The test is that it compiles.
#[allow(warnings, clippy::all, reason = "generated, and never run")]
mod api {
    mod v0_1_0 {
        include!("../../../fixtures/compat/0.1.0/api.rs.in");
    }
    mod v0_1_1 {
        include!("../../../fixtures/compat/0.1.1/api.rs.in");
    }
    mod v0_1_2 {
        include!("../../../fixtures/compat/0.1.2/api.rs.in");
    }
}

mod backup;
mod cache_record;
mod cluster;
mod devices;
mod fences;
mod fixture;
mod images;
mod initiator;
mod interface;
mod metadata_area;
mod relocate;
mod snapshots;
mod target_state;
mod tools;
