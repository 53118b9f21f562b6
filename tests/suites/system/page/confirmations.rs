//! A confirmation covers only what the user was shown.

use super::controls::{cancel, confirm};
use super::*;

const CHANGED: &str = "have changed";

fn open_dialog(browser: &mut Browser, number: u16, control: &str) {
    let row = format!("[data-lun$='/{number}']");
    browser.wait(&format!("document.querySelector({}).open = true", json!(row)));
    browser.click(&format!("{row} [data-control={control}]"));
    browser.wait("!document.getElementById('confirm').disabled");
}

#[test]
#[ignore = "system tier"]
fn revert_shows_the_disks_that_the_filter_hides_and_the_hosts_that_came_later() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create both");
    served.ctl("lun snapshot 0 --name alone");
    let mut first = login(&served, "first", "first");
    assert_eq!(first.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("#luns", "snapshot alone");
    browser.set("#filter", "data.vhdx");
    let shown = browser.text("#luns");
    for text in ["1 of 3 LUNs", "of 2 LUNs", "1 hidden by the filter"] {
        assert!(shown.contains(text), "{shown}");
    }
    assert!(!shown.contains("alone"), "{shown}");
    browser.wait_for_text("#events", "snapshot both");
    browser.click("[data-control=revert]");
    browser.wait_for_text("#effect", "2 disks: quorum.vhdx (LUN 0), data.vhdx (LUN 1)");
    browser.click("[name=force]");

    let mut late = login(&served, "late", "late");
    assert_eq!(late.write_blocks(1, 0, &[2; 512], 512).status, GOOD);
    browser.click("#confirm");
    browser.wait_for_text("#problem", CHANGED);
    browser.wait_for_text("#effect", "LUN 1 (written by late)");
    assert_eq!(browser.each("[name=force]", "checked"), json!([false]));
    assert_eq!(late.read_blocks(1, 0, 1, 512).data, [2; 512]);
    check_layout(&mut browser, "revert-changed", DESKTOP);
    browser.click("[name=force]");
    confirm(&mut browser);
    assert!(late.is_ready(1));
    assert_eq!(late.read_blocks(1, 0, 1, 512).data, [0; 512]);
    drop((first, late));
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn delete_spares_a_new_disk_and_a_new_reader_and_remove_keeps_the_file() {
    const NARROW: (u32, u32) = (360, 740);
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, NARROW);
    open_dialog(&mut browser, 0, "delete");
    let tops = browser.each("#buttons button", "offsetTop");
    assert_eq!(tops[0], tops[1]);
    served.ctl("lun delete 0");
    served.ctl(&format!("lun add {},size=1G", served.folder.name("quorum.vhdx")));
    browser.click("#confirm");
    browser.wait_for_text("#problem", "another disk");
    assert_eq!(browser.each("#confirm", "disabled"), json!([true]));
    cancel(&mut browser);

    open_dialog(&mut browser, 0, "delete");
    let reader = login(&served, "reader", "reader");
    browser.click("#confirm");
    browser.wait_for_text("#problem", CHANGED);
    browser.wait_for_text("#effect", "Logged-in host: reader");
    check_layout(&mut browser, "delete-narrow", NARROW);
    assert!(served.folder.file("quorum.vhdx").exists());
    cancel(&mut browser);

    open_dialog(&mut browser, 2, "remove");
    confirm(&mut browser);
    browser.wait("document.querySelectorAll('[data-lun]').length == 2");
    assert!(served.folder.file("tools.raw").exists());
    drop(reader);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn server_without_a_file_warns_of_moves_and_refuses_an_old_fingerprint() {
    let folder = Folder::new();
    let Some(mut browser) = Browser::start(ENGINE.get(), &folder.file("profile")) else {
        return skip("the status page in a browser", "there is no browser");
    };
    folder.write("token", TOKEN);
    let (disk, token) = (folder.name("a.vhdx,size=4M"), folder.name("token"));
    let flags = ["--disk", &disk, "--web", "127.0.0.1:0", "--web-token-file", &token];
    let served = Served::start(PROGRAMS, folder, &flags);
    served.ctl("snapshot create base");
    open(&mut browser, &served, TOKEN, DESKTOP);
    for control in ["rename", "convert"] {
        open_dialog(&mut browser, 0, control);
        browser.wait_for_text("#effect", "a command line that names a.vhdx will no longer start");
        cancel(&mut browser);
    }

    let fingerprint = || ask(&served, "/v1/users?lun=0")["fingerprint"].clone();
    let old = fingerprint();
    served.ctl("lun grow 0 8M");
    for (path, mut request) in [
        ("/v1/snapshots/revert", json!({"name": "base", "force": true})),
        ("/v1/luns/delete", json!({"lun": "0", "force": true, "dry_run": true})),
        ("/v1/luns/remove", json!({"lun": "0"})),
    ] {
        for is_current in [false, true] {
            request["fingerprint"] = if is_current { fingerprint() } else { old.clone() };
            let door = Door::Web(served.target.web(), Some(TOKEN));
            let reply = door.ask("POST", path, Some(&request.to_string()));
            assert_eq!(reply.status, if is_current { 200 } else { 409 }, "{path}: {}", reply.body);
            assert_eq!(reply.body.contains(CHANGED), !is_current, "{path}: {}", reply.body);
            // The revert restores the old size, and with it the old fingerprint.
            if is_current && path.ends_with("revert") {
                served.ctl("lun grow 0 8M");
            }
        }
    }
    served.target.stop();
}
