//! Records when each writer runs and each node has the floating address, and finds overlaps.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use super::now;

const ADDRESS: &str = "10.31.0.50/32";

/// The directory of the logs.
pub(crate) struct Activity(PathBuf);

impl Activity {
    pub(crate) fn new(folder: &Path) -> Self {
        Self(folder.to_owned())
    }

    /// Logs the time until this process ends. It needs no disk, like a server that answers from memory.
    pub(crate) fn tick(&self, epoch: u32) -> io::Result<()> {
        let mut file = OpenOptions::new().create(true).append(true).open(self.ticks_file(epoch))?;
        file.write_all(&now().to_be_bytes())?;
        thread::spawn(move || {
            while file.write_all(&now().to_be_bytes()).is_ok() {
                thread::sleep(Duration::from_millis(5));
            }
        });
        Ok(())
    }

    fn ticks_file(&self, epoch: u32) -> PathBuf {
        self.0.join(format!("{epoch}.ticks"))
    }

    /// Whether the writer of epoch `old` still ran when that of `new` had started.
    pub(crate) fn writers_overlap(&self, old: u32, new: u32) -> bool {
        let [old, new] = [old, new].map(|epoch| fs::read(self.ticks_file(epoch)).expect("a writer's ticks"));
        old.as_chunks::<8>().0.last() >= new.as_chunks::<8>().0.first()
    }

    /// The configuration of a floating address. It logs before it is added and after it is removed.
    pub(crate) fn address_resource(&self) -> String {
        let log = self.0.join("address");
        let start = format!("echo + $LUNKEEP_NODE >> {log:?}; ip address replace {ADDRESS} dev lo");
        let stop = format!("ip address flush dev lo to {ADDRESS} && echo - $LUNKEEP_NODE >> {log:?}");
        format!("[[group.resource]]\nname = \"address\"\nstart = {start:?}\nstop = {stop:?}\n")
    }

    /// How often the address was added, and how often another node had it then.
    pub(crate) fn address_starts(&self) -> (usize, usize) {
        let log = fs::read_to_string(self.0.join("address")).unwrap_or_default();
        let mut holders = BTreeSet::new();
        let mut overlaps = 0;
        for (sign, node) in log.lines().filter_map(|line| line.split_once(' ')) {
            holders.remove(node);
            if sign == "+" {
                overlaps += usize::from(!holders.is_empty());
                holders.insert(node);
            }
        }
        (log.matches('+').count(), overlaps)
    }
}

/// What was active on two nodes during a failover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overlap {
    pub(crate) writer: bool,
    pub(crate) address: bool,
}
