//! QEMU and libiscsi as initiators against `serve`, for every served format: data written over iSCSI is in
//! the file, data in the file is read over iSCSI, and other tools can open the files.

mod cd;
mod chap;
mod formats;
mod large;
mod libiscsi;
mod qemu;
mod windows;
