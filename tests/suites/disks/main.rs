//! Tests that need `lunkeep-target` and image files: formats, snapshots, backups and the way to the storage.

mod data_path;
mod health;
mod images;
mod nbd;
mod snapshots;
mod state;
mod storage;
