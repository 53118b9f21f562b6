//! A program that `claim` or the node daemon runs, as in `lunkeep-initiator claim URL -- service`. It counts its
//! starts in the first bytes of its first disk, or of the disk that its argument names.
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use std::os::unix::fs::FileExt;

use lunkeep_initiator::blocking::Service;

fn main() -> std::io::Result<()> {
    let service = Service::from_env()?;
    let disk = match std::env::args().nth(1) {
        Some(name) => service.disk(&name)?,
        None => &service.disks()[0],
    };
    let mut count = [0; 8];
    disk.read_exact_at(&mut count, 0)?;
    let count = u64::from_le_bytes(count).wrapping_add(1);
    disk.write_all_at(&count.to_le_bytes(), 0)?;
    disk.sync_all()?;
    println!("epoch {} count {count}", service.epoch().unwrap_or_default());
    Ok(())
}
