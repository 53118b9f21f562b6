//! Image formats end to end: power cuts, concurrency, and generated test cases for each format.

#[path = "images"]
mod images {
    mod blind;
    mod chains;
    mod commands;
    mod compressed;
    mod crashes;
    mod edits;
    mod families;
    mod flushes;
    mod interrupted;
    mod killed;
    mod libvhdi;
    mod model;
    mod operations;
    mod ova;
    mod power_cuts;
    mod qcow2;
    mod qcow2_chains;
    mod qcow2_writes;
    mod qemu;
    mod reuse;
    mod shell;
    mod sources;
    mod tails;
    mod together;
    mod vhd_cases;
    mod vhd_file;
    mod vhd_journal;
    mod vhd_write_id;
    mod vhdx_crashes;
    mod vhdx_malformed;
    mod vhdx_overlap;
    mod vhdx_qemu;
    mod vhdx_ring;
    mod vmdk;
}
