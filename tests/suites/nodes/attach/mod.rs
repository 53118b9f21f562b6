//! Tests `lunkeep-initiator attach`, which exports LUNs over NBD, with QEMU and libnbd as clients.

mod clients;
mod crashes;
mod cuts;
mod device;
mod fixture;
mod paths;
mod program;
mod reserved;
