//! `lunkeep-initiator attach`: LUNs of our target as Network Block Devices, used by QEMU's and libnbd's programs.

mod attach {
    mod bench;
    mod clients;
    mod crashes;
    mod cuts;
    mod device;
    mod paths;
    mod program;
    mod reserved;
}
