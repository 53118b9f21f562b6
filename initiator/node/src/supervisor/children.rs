//! Lets the process that started a supervisor (its owner) clean up when the supervisor dies. The owner
//! inherits the supervisor's descendants, and must distinguish them from its other children.
//!
//! Being a subreaper is a property of the process, so the list of known children is global too.

use std::io;
use std::process::{Child, Command};

use parking_lot::Mutex;
use rustix::process::{Pid, WaitId, WaitIdOptions, getpid, waitid};

use super::tree;

static KNOWN: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// Makes this process a subreaper. Its existing children, for example children inherited from a shell through
/// `exec`, do not count as orphans.
pub(crate) fn adopt_orphans() -> io::Result<()> {
    // Record any existing descendants as known. Test for children with `waitid` first, because there are
    // rarely any and listing them scans /proc.
    if waitid(WaitId::All, WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT).is_ok() {
        let mut known = KNOWN.lock();
        let present = tree::below(getpid(), &known)?;
        known.extend(present);
    }
    tree::become_subreaper()
}

/// Spawns a child process. `orphans` omits the child and its descendants until [`forget`] is called for it.
pub fn spawn(command: &mut Command) -> io::Result<Child> {
    // Lock the list before spawning, so that a concurrent scan cannot mistake the new child for an orphan.
    let mut known = KNOWN.lock();
    let child = command.spawn()?;
    known.push(Pid::from_child(&child));
    Ok(child)
}

pub(crate) fn forget(child: Pid) {
    KNOWN.lock().retain(|pid| *pid != child);
}

/// The live descendants of this process that belong to no known child.
pub(crate) fn orphans() -> io::Result<Vec<Pid>> {
    tree::below(getpid(), &KNOWN.lock())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn child_being_spawned_is_not_mistaken_for_an_orphan() {
        let done = AtomicBool::new(false);
        let (mut started, found) = std::thread::scope(|scope| {
            let search = scope.spawn(|| {
                let mut found = Vec::new();
                while !done.load(Ordering::Relaxed) {
                    found.extend(orphans().unwrap());
                }
                found
            });
            let started: Vec<_> =
                (0..20).map(|_| spawn(Command::new("sleep").arg("1000")).unwrap()).collect();
            done.store(true, Ordering::Relaxed);
            (started, search.join().unwrap())
        });
        for child in &mut started {
            child.kill().unwrap();
            drop(child.wait());
        }
        assert!(started.iter().all(|child| !found.contains(&Pid::from_child(child))));
    }
}
