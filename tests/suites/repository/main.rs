//! Tests that need the files of the repository: its sources, its manual and the fixtures of releases.

mod compat;
mod guide;
mod tidy;
