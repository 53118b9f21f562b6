//! A cluster can claim a LUN that the standalone `claim` command left parked under the default cluster tag.

use lunkeep_tests::target::Folder;

use super::lab::{Lab, NAMES, PROGRAMS};

#[test]
fn cluster_can_claim_lun_last_used_by_standalone_claim_command() {
    let (mut lab, folder) = (Lab::start(""), Folder::new());
    let url = lab.spec("b").groups[0].luns[0].url.clone();
    let url = format!("iscsi://{}/{}/0", url.portal, url.target);
    let claim = |flags: &[&str]| {
        let state = folder.name("operator");
        PROGRAMS.initiator([&["claim", &url, "--state", &state], flags].concat()).expect_success();
    };
    NAMES.iter().for_each(|name| lab.node(name).kill());
    claim(&["--release", "--force"]);
    claim(&["--", "true"]);
    NAMES.iter().for_each(|name| lab.boot(name));
    assert_eq!(lab.wait_for_start(1).epoch, 4, "{}", lab.diagnostics());
}
