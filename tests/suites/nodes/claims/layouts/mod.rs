//! Whole-disk and last-MiB claims against a real target, and the model of the choice between them.

mod fixture;
mod last_mib;
mod locks;
mod model;
mod whole_disk;
