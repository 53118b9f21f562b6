//! Draining a gateway of a group, and removing one for good.

use serde_json::json;

use super::super::group::{PROGRAMS, wait_for};
use super::{ONE, Site, initiators};

#[test]
#[ignore = "system tier"]
fn drain_covers_new_luns_and_removes_a_stopped_gateway_from_every_list() {
    let Some(site) = Site::new() else { return };
    let (a, b) = (site.start("a", &site.target(&initiators(&[ONE]))), site.start("b", ""));
    let add = |image| site.ctl("a", &["lun", "add", &format!("{},size=4M", site.pool.image(image))]);
    let is_drained = |image: &str| {
        let id = &site.pool.rbd_json(&["info", &site.pool.spec(image)])["id"];
        let object = format!("lunkeep.lun.{}", id.as_str().unwrap());
        let text = site.pool.run("rados", &["-p", site.pool.name(), "get", &object, "-"]).expect_success();
        let state: serde_json::Value = serde_json::from_str(text.split_once('\n').unwrap().1).unwrap();
        (state["gateways"]["b"]["drained"] == true && state["owner"]["name"] == "a").then_some(())
    };
    site.ctl("a", &["gateway", "drain", "b"]).expect_success();
    add("d1").expect_success();
    wait_for("the drain covers a LUN that b has added", || is_drained("d1"));
    b.stop();
    assert!(add("d2").success());
    let b = site.start("b", "");
    wait_for("the drain covers a LUN that b has started with", || is_drained("d2"));

    b.stop();
    site.ctl("a", &["gateway", "drain", "b"]).expect_success();
    for list in [["gateway", "list"], ["group", "show"]] {
        let gateways = PROGRAMS.ctl(&a, &list)["gateways"].clone();
        assert_eq!(Vec::from_iter(gateways.as_array().unwrap().iter().map(|it| &it["name"])), [&json!("a")]);
    }
    assert!(site.ctl("a", &["gateway", "drain", "b"]).expect_failure().contains("there is no gateway b"));
}
