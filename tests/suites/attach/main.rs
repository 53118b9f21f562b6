//! Tests `lunkeep-initiator attach`, which exports LUNs over NBD, with QEMU and libnbd as clients.

mod bench;
mod clients;
mod crashes;
mod cuts;
mod device;
mod paths;
mod program;
mod reserved;
