//! A COMMAND that exits and leaves processes in the background.

use lunkeep_tests::process::{TIMEOUT, run};
use rustix::process::Signal;

use super::standby_rig::{Rig, exit_code};
use super::supervision::{check_in_parallel, command, pid, start, state};

/// Starts a daemon in the traditional way.
const DAEMONIZE: &str = "(setsid sleep 100 </dev/null >/dev/null 2>&1 & echo daemon $!)";

#[test]
fn service_that_puts_itself_in_the_background_fails_a_standby() {
    check_in_parallel(["", " --grace 0", " --foreground", " --json"], |rig, flags| {
        let mut owner = start(rig, &format!("claim --standby{flags}"), DAEMONIZE);
        assert_eq!(exit_code(&mut owner), Some(1), "{owner}");
        assert!(owner.log().contains("run the service in the foreground"), "{owner}");
        assert_eq!(state(pid(&owner, "daemon")), None, "{owner}");
        assert_eq!(rig.status()["state"], "parked");
    });
}

#[test]
fn stray_helper_is_named_and_the_exit_code_is_kept() {
    let cases = [("claim", 0), ("lock name", 0), ("attach", 0), ("claim --standby", 3)];
    check_in_parallel(cases, |rig, (tool, code)| {
        let mut holder = start(rig, tool, &format!("{DAEMONIZE}; exit {code}"));
        assert_eq!(exit_code(&mut holder), Some(code), "{holder}");
        let helper = pid(&holder, "daemon").as_raw_nonzero();
        assert!(holder.log().contains(&format!("are stopped: sleep (PID {helper})")), "{holder}");
    });
}

#[test]
fn standby_that_leaves_nothing_behind_succeeds_silently() {
    let rig = Rig::new();
    let outcome = run(&mut command(&rig, &rig.target.url(0), "first", "claim --standby", "true &"), TIMEOUT);
    assert!(outcome.success() && !outcome.stderr.contains("background"), "{outcome}");
}

#[test]
fn processes_that_outlive_a_stopped_service_are_no_error() {
    let rig = Rig::new();
    let script = r#"trap 'exit 0' TERM; sh -c 'trap "" TERM; echo worker $$; exec sleep 100' & wait"#;
    let mut owner = start(&rig, "claim --standby --grace 2", script);
    pid(&owner, "worker");
    owner.signal(Signal::TERM);
    assert_eq!(exit_code(&mut owner), Some(0), "{owner}");
    assert!(!owner.log().contains("background"), "{owner}");
}
