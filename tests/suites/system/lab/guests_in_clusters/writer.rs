//! The program that runs inside the guest. It is no module of the suite: `image` compiles it on its own.
//!
//! It appends records to the disk, and prints `synced SECTOR COUNTER` for each. The counter exists only in
//! memory, so it starts again when the guest reboots.

mod record;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::time::Duration;

/// The value on x86-64.
const O_DIRECT: i32 = 0o40000;
/// Leaves processor time for the rest of the test.
const PAUSE: Duration = Duration::from_millis(4);

/// Direct I/O needs an aligned buffer.
#[repr(align(4096))]
struct Buffer([u8; 128 * record::LEN]);

fn main() {
    if let Err(error) = write_records() {
        println!("I/O error: {error}");
    }
}

fn write_records() -> io::Result<()> {
    let disk = File::options().read(true).write(true).custom_flags(O_DIRECT).open("/dev/vda")?;
    let mut buffer = Buffer([0; _]);
    let found = count_records(&disk, &mut buffer)?;
    println!("booted {found}");
    let sector = &mut buffer.0[..record::LEN];
    for counter in 0.. {
        let number = found + counter;
        let offset = number * record::LEN as u64;
        sector.copy_from_slice(&record::make(number, counter));
        disk.write_all_at(sector, offset)?;
        disk.sync_data()?;
        println!("synced {number} {counter}");
        std::thread::sleep(PAUSE);
        sector.fill(0);
        disk.read_exact_at(sector, offset)?;
        if record::counter(number, sector) != Some(counter) {
            return Err(io::Error::other(format!("sector {number} has changed")));
        }
    }
    Ok(())
}

/// The number of intact records at the start of the disk.
fn count_records(disk: &File, buffer: &mut Buffer) -> io::Result<u64> {
    let mut count = 0;
    loop {
        disk.read_exact_at(&mut buffer.0, count * record::LEN as u64)?;
        for sector in buffer.0.chunks(record::LEN) {
            if record::counter(count, sector).is_none() {
                return Ok(count);
            }
            count += 1;
        }
    }
}
