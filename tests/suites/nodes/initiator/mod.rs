//! Tests the initiator program and library against `lunkeep-target` and against tgt.

mod beside;
mod commands;
mod copy;
mod embedded;
mod failed_writes;
mod faults;
mod fixture;
mod library;
mod load;
mod lun;
mod lun_cuts;
mod messages;
mod output_files;
mod paths;
mod restarts;
