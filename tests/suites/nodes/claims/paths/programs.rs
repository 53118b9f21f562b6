//! The `claim` and `lock` commands and the node daemon keep their LUN when one of its portal groups fails.

use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{Daemon, run};
use rustix::process::Signal;

use super::*;

/// A script that appends the NBD URI to the file `uri` each time it starts.
fn script(setup: &TwoGroups) -> String {
    format!("echo $NBD_URI >> {}; exec sleep 600", setup.folder.name("uri"))
}

fn url(setup: &TwoGroups) -> String {
    format!("iscsi://{}/{IQN}/0", setup.relays[0].portal())
}

/// Runs `lunkeep-initiator` with `arguments`, and writes to its NBD export while each path fails in turn.
/// Checks that the supervised command is not restarted.
fn survives(setup: TwoGroups, arguments: &[&str]) {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let mut program = Daemon::start(Command::new(PROGRAMS.initiator).args(arguments));
    let uris = || std::fs::read_to_string(setup.folder.file("uri")).unwrap_or_default();
    let started =
        Runtime::new().unwrap().block_on(async { timeout(TIMEOUT, until(|| uris().ends_with('\n'))).await });
    assert!(started.is_ok(), "{program}");
    let uri = uris();
    for (pattern, valves) in [
        (1, [Valve::Open, Valve::Open]),
        (2, [Valve::Silent, Valve::Open]),
        (3, [Valve::Open, Valve::Closed]),
    ] {
        setup.relays.iter().zip(valves).for_each(|(relay, valve)| relay.set(valve));
        let steps =
            [format!("read -P {} 0 64k", pattern - 1), format!("write -P {pattern} 0 64k"), "flush".into()];
        let mut client = foreign::command("qemu-io");
        client.args(["-f", "raw", uri.trim()]).args(steps.iter().flat_map(|step| ["-c", step]));
        let outcome = run(&mut client, TIMEOUT);
        assert!(outcome.success() && !outcome.stdout.contains("failed"), "{outcome}\n{program}");
    }
    assert_eq!(uris(), uri, "{program}");
    program.signal(Signal::TERM);
    assert!(program.wait(TIMEOUT).is_some(), "{program}");
    let status = ["claim", &url(&setup), "--status", "--json", "--state", &setup.folder.name("other")];
    let status: serde_json::Value =
        serde_json::from_str(&PROGRAMS.initiator(status).expect_success()).unwrap();
    assert_eq!(status["state"], "parked", "{status:#}");
    setup.target.stop();
}

fn command_survives(words: &[&str]) {
    let setup = TwoGroups::new();
    let (url, second) = (url(&setup), setup.relays[1].portal().to_string());
    let (state, script) = (setup.folder.name("state"), script(&setup));
    let rest = ["--portal", &second, "--state", &state, "--", "sh", "-c", &script];
    survives(setup, &[&[words[0], &url], &words[1..], &rest].concat());
}

#[test]
#[ignore = "system tier"]
fn claim_fails_over_between_portal_groups() {
    command_survives(&["claim"]);
}

#[test]
#[ignore = "system tier"]
fn lock_fails_over_between_portal_groups() {
    command_survives(&["lock", "name"]);
}

#[test]
#[ignore = "system tier"]
fn node_fails_over_between_portal_groups() {
    let setup = TwoGroups::new();
    let address = own_address();
    let config = format!(
        "cluster = \"test\"\nstate = \"state\"\nself_fence = \"30s\"\n[portals]\n\"{IQN}\" = [\"{}\"]\n\
         [[node]]\nname = \"a\"\naddresses = [\"{address}\"]\n\
         [[group]]\nname = \"data\"\nlun = [{{ url = \"{}\" }}]\nresource = [{{ name = \"r\", run = \"{}\" }}]\n",
        setup.relays[1].portal(),
        url(&setup),
        script(&setup),
    );
    let config = setup.folder.write_cluster("node.toml", config);
    survives(setup, &["node", config.to_str().unwrap(), "--name", "a"]);
}
