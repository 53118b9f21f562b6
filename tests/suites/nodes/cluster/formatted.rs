//! A cluster can claim a LUN that the standalone `claim` command left parked under the default cluster tag.

use lunkeep_tests::target::Folder;

use super::fixture::{NAMES, PROGRAMS, ThreeNodes};

#[test]
fn cluster_can_claim_lun_last_used_by_standalone_claim_command() {
    let (mut trio, folder) = (ThreeNodes::start(""), Folder::new());
    let url = trio.spec("b").groups[0].luns[0].url.clone();
    let url = format!("iscsi://{}/{}/0", url.portal, url.target);
    let claim = |flags: &[&str]| {
        let state = folder.name("operator");
        PROGRAMS.initiator([&["claim", &url, "--state", &state], flags].concat()).expect_success();
    };
    NAMES.iter().for_each(|name| trio.node(name).kill());
    claim(&["--release", "--force"]);
    claim(&["--", "true"]);
    NAMES.iter().for_each(|name| trio.boot(name));
    assert_eq!(trio.wait_for_start(1).epoch, 4, "{}", trio.diagnostics());
}
