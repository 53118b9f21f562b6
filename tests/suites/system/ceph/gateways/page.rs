//! The status page of a gateway.

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::report::skip;
use serde_json::json;

use super::group::{Group, NAMES};
use crate::page::browser::{Browser, Engine};

const TOKEN: &str = "a-token-for-tests-only";
const ROW: &str = "[data-lun$='/0']";

fn confirm(browser: &mut Browser) {
    browser.click("#confirm");
    browser.wait("!document.getElementById('dialog').open");
}

#[test]
#[ignore = "system tier"] // Needs Ceph and a browser.
fn page_of_a_standby_gateway_shows_the_owner_and_changes_the_shared_disk() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 0);
    let Some(mut browser) = Browser::start(Engine::Chromium, &group.folder.file("profile")) else {
        return skip("the status page in a browser", "there is no Chromium");
    };
    group.folder.write("token", TOKEN);
    let token_file = group.folder.name("token");
    group.flags.extend(["--web", "127.0.0.1:0", "--web-token-file", &token_file].map(String::from));
    group.add();
    group.add();
    group.ctl(0, &["gateway", "move", "0", NAMES[1]]);
    let url = format!("http://{}/#token={TOKEN}", group.gateway(0).web());
    browser.open(&url, (1280, 900), "light");
    browser.click(&format!("{ROW} summary"));
    browser.wait_for_text(ROW, "owned by gateway b, standby here");
    browser.wait_for_text(ROW, "Cannot convert or rename or delete: it is an RBD image");

    browser.click("[data-control=grow]");
    confirm(&mut browser);
    browser.wait_for_text(ROW, "8 MiB");

    // A registration made through the other gateway outlasts that gateway.
    group.operator(1, &["pr", "register"], &["--key", "7"]).expect_success();
    browser.wait_for_text(ROW, "key 0x0000000000000007");
    group.take(1).kill();
    browser.wait_for_text(ROW, "owned by gateway a, active here");
    browser.click("[data-control=clear]");
    browser.wait("document.querySelector('[data-registrant]')");
    confirm(&mut browser);
    browser.wait("!document.querySelector('[data-control=clear]')");
    assert_eq!(
        browser.each("[data-file-system]", "innerText"),
        json!([]),
        "RBD images are on no file system"
    );
}
