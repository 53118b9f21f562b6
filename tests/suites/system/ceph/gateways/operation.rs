//! Gateway administration and monitoring, and libiscsi's conformance tests.

use std::process::Command;

use lunkeep_tests::ceph::Pool;
use lunkeep_tests::cunit::{self, Verdict};
use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::process::TIMEOUT;
use lunkeep_tests::report::table;
use lunkeep_tests::target::{Folder, Target};
use serde_json::{Value, json};

use super::group::{Group, NAMES, PROGRAMS, iqn_of, wait_for};

pub(super) fn serve(pool: &Pool, folder: &Folder, gateway: &str, images: usize, size: &str) -> Target {
    let words =
        ["--iqn", &iqn_of(pool), "--gateway", gateway, "--state", &folder.name(gateway)].map(str::to_owned);
    let disks = (0..images).map(|number| format!("--disk={},size={size}", pool.image(&format!("d{number}"))));
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--listen", "127.0.0.1:0"]).args(words).args(pool.flags()).args(disks);
    // Ceph and hundreds of LUNs may have to share two cores.
    Target::start_within(command, TIMEOUT * 10)
}

fn owned(list: &Value) -> Vec<usize> {
    list["gateways"].as_array().unwrap().iter().map(|it| it["luns"].as_array().unwrap().len()).collect()
}

#[test]
#[ignore = "system tier"]
fn luns_are_spread_evenly_and_moved_off_a_drained_gateway() {
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    let [a, b] = ["a", "b"].map(|name| serve(&pool, &folder, name, 4, "4M"));
    let spread = || (owned(&PROGRAMS.ctl(&a, &["gateway", "list"])) == [2, 2]).then_some(());
    wait_for("each gateway owns two LUNs", spread);

    assert_eq!(owned(&PROGRAMS.ctl(&b, &["gateway", "drain", "a"])), [0, 4]);
    for (words, reason) in [
        (&["drain", "b"][..], "no gateway other than b"),
        (&["move", "0", "a"], "gateway a is drained"),
        (&["move", "0", "z"], "gateway z is unknown"),
        (&["drain", "z"], "there is no gateway z"),
    ] {
        let refused = PROGRAMS.target([&["ctl", "--state", &folder.name("b"), "gateway"], words].concat());
        assert!(refused.code() == Some(1) && refused.stderr.contains(reason), "{refused}");
    }
    PROGRAMS.ctl(&b, &["gateway", "drain", "a", "--off"]);
    wait_for("the LUNs are spread again", spread);
}

#[test]
#[ignore = "system tier"] // It needs Ceph.
fn gateway_that_has_left_one_lun_is_still_up() {
    let Some(pool) = Pool::shared() else { return };
    let folder = Folder::new();
    let a = serve(&pool, &folder, "a", 2, "4M");
    let b = serve(&pool, &folder, "b", 2, "4M");
    let list = || PROGRAMS.ctl(&b, &["gateway", "list"]);
    wait_for("each gateway owns a LUN", || (owned(&list()) == [1, 1]).then_some(()));
    let own_lun = list()["gateways"][0]["luns"][0].take();
    PROGRAMS.ctl(&a, &["lun", "remove", own_lun.as_str().unwrap()]);
    wait_for("the other gateway has taken the LUN", || {
        list()["gateways"][1]["luns"].as_array().unwrap().contains(&own_lun).then_some(())
    });
    assert_eq!(list()["gateways"][0]["up"], true);
}

#[test]
#[ignore = "system tier"]
fn monitoring_shows_takeover() {
    let Some(pool) = Pool::shared() else { return };
    let mut group = Group::on(pool, 2);
    group.ctl(0, &["gateway", "move", "0", NAMES[1]]);
    let shown = |group: &Group, expected: Value| {
        let gateway = || group.ctl(0, &["status"])["targets"][0]["luns"][0]["gateway"].clone();
        wait_for(&format!("status shows {expected}"), || (gateway() == expected).then_some(()));
    };
    shown(
        &group,
        json!({ "owner": "b", "access": "standby", "takeovers": 0, "reservations_pending": false }),
    );
    group.take(1).kill();
    shown(&group, json!({ "owner": "a", "access": "active", "takeovers": 1, "reservations_pending": false }));
    assert_eq!(group.ctl(0, &["gateway", "list"])["gateways"][1]["up"], false);
    let socket = group.folder.name("a/control.sock");
    let metrics = Door::Socket(&socket).ask("GET", "/metrics", None).body;
    let owner = format!(r#"lun_owner_info{{target="{}",lun="0",gateway="a"}} 1"#, group.iqn);
    for series in
        [r#"gateway_up{gateway="b"} 0"#, r#"gateway_luns{gateway="a"} 1"#, "takeovers_total 1", &owner]
    {
        assert!(metrics.contains(&format!("\nlunkeep_{series}\n")), "{series} in {metrics}");
    }
    wait_for("the event", || {
        let events = group.ctl(0, &["events"]);
        let is_it = |event: &Value| event["kind"] == "gateway" && event["text"] == "gateway b is down";
        events["events"].as_array().unwrap().iter().any(is_it).then_some(())
    });
    assert_eq!(owned(&group.ctl(0, &["gateway", "drain", "b"])), [1], "a dead gateway is removed");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn rbd_lun_is_as_conformant_as_file_lun() {
        let Some(pool) = Pool::shared().filter(|_| foreign::available(&["iscsi-test-cu", "stdbuf"])) else {
            return;
        };
        let folder = Folder::new();
        let file = Target::serve(PROGRAMS, ["--disk", &format!("{},size=256M", folder.name("disk.raw"))]);
        let runs = [serve(&pool, &folder, "a", 1, "256M"), file].map(|target| {
            let run = |suite: &String| cunit::run(suite, &[&target.url(0)], TIMEOUT * 6);
            cunit::suites().iter().map(run).collect::<Vec<_>>()
        });
        table("conformance on RBD", &cunit::table("iscsi-test-cu", &[("rbd", &runs[0]), ("raw", &runs[1])]));
        let worse = runs[0].iter().zip(&runs[1]).filter(|(rbd, raw)| {
            !rbd.ended || rbd.tests.iter().any(|test| test.1 == Verdict::Failed && !raw.tests.contains(test))
        });
        let outputs: Vec<_> = worse.map(|(rbd, _)| rbd.output.as_str()).collect();
        assert!(outputs.is_empty(), "{}", outputs.join("\n"));
    }
}
