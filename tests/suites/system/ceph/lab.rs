//! Checks that the fault injection used by the other tests works.

use std::time::Duration;

use lunkeep_tests::foreign;
use lunkeep_tests::network::{Host, Network, Side};
use lunkeep_tests::process::{self, TIMEOUT};

#[test]
#[ignore = "system tier"]
fn link_cut_isolates_one_host() {
    let Some(network) = Network::enter() else { return };
    let Some(ceph) = network.ceph(&[]) else { return };
    let (a, b) = (network.host(0), network.host(1));
    let reaches = |host: &Host, limit: Duration| {
        let mut command = host.command(foreign::find("rbd").unwrap());
        process::run(command.args(["--conf", &ceph.conf(), "ls"]), limit).success()
    };
    a.cut(Side::Storage);
    b.cut(Side::Front);
    assert!(reaches(&b, TIMEOUT));
    assert!(!reaches(&a, Duration::from_secs(2)));
    a.heal(Side::Storage);
    assert!(reaches(&a, TIMEOUT));
}
