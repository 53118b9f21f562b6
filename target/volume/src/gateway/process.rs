//! Identifies this process, and decides whether an earlier one has exited. In doubt, it has not.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::LazyLock;

use lunkeep_host::{Answer, boot};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

/// The inode number of the PID namespace outside containers (`PROC_PID_INIT_INO`).
const INITIAL_NAMESPACE: u64 = 0xEFFF_FFFC;

static OWN: LazyLock<Option<Process>> = LazyLock::new(|| {
    // Other releases compare the boot IDs as text, so the usual one is preferred.
    let machine = fs::read("/etc/machine-id").ok().filter(|id| id.len() >= 32);
    Some(Process {
        machine: machine.map(|id| crc32c::crc32c(&id)),
        boot: boot::procfs_id().or_else(boot::current)?.to_string(),
        namespace: fs::metadata("/proc/self/ns/pid").ok()?.ino(),
        pid: std::process::id().try_into().ok()?,
    })
});

#[derive(Clone, Serialize, Deserialize)]
struct Process {
    /// A checksum, since machine-id(5) says to keep the identifier confidential.
    machine: Option<u32>,
    boot: String,
    namespace: u64,
    pid: i32,
}

pub(super) fn own() -> Option<String> {
    serde_json::to_string(OWN.as_ref()?).ok()
}

/// Whether the process that [`own`] described as `earlier` has exited. `is_same_host` says whether its gateway
/// name and IP address were this process's.
pub(super) fn has_exited(earlier: &str, is_same_host: bool) -> bool {
    let both = OWN.as_ref().zip(serde_json::from_str(earlier).ok());
    both.is_some_and(|(own, earlier)| own.has_outlived(&earlier, is_same_host))
}

impl Process {
    fn has_outlived(&self, earlier: &Self, is_same_host: bool) -> bool {
        if self.namespace != earlier.namespace {
            return false;
        }
        let has_rebooted = boot::has_rebooted_since(&earlier.boot);
        if has_rebooted == Answer::No {
            return Pid::from_raw(earlier.pid.max(0))
                .is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH));
        }
        // The host has rebooted. A container could have moved to another host, with its identifier and address.
        has_rebooted == Answer::Yes
            && is_same_host
            && self.namespace == INITIAL_NAMESPACE
            && self.machine.is_some()
            && self.machine == earlier.machine
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_has_exited_only_if_its_kernel_says_so_or_its_host_has_rebooted() {
        let own = Process { machine: Some(1), namespace: INITIAL_NAMESPACE, ..OWN.clone().unwrap() };
        // This is above PID_MAX_LIMIT.
        let exited = Process { pid: 1 << 23, ..own.clone() };
        let rebooted = Process { boot: uuid::Uuid::max().to_string(), ..exited.clone() };
        let contained = |process: &Process| Process { namespace: 1, ..process.clone() };
        assert!(own.has_outlived(&exited, false) && own.has_outlived(&rebooted, true));
        assert!(!own.has_outlived(&own, true) && !own.has_outlived(&contained(&exited), true));
        assert!(!own.has_outlived(&rebooted, false));
        assert!(!own.has_outlived(&Process { machine: Some(2), ..rebooted.clone() }, true));
        assert!(!contained(&own).has_outlived(&contained(&rebooted), true));
    }
}
