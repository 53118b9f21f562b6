//! Adding and cloning LUNs, and the space that they may take.

use super::controls::confirm;
use super::finding::small_luns;
use super::*;

fn add(browser: &mut Browser, served: &Served, target: &str, file: &str) {
    browser.click(&format!("[data-target='{target}'] [data-control=add]"));
    browser.set("[name=path]", &served.folder.name(file));
    browser.set("[name=unit]", "MiB");
    confirm(browser);
}

#[test]
#[ignore = "system tier"] // Needs a browser.
fn new_row_is_in_view_and_open_targets_stay_open() {
    let names = ["one", "three", "two"].map(|name| format!("iqn.2026-11.org.example:{name}"));
    let targets = [
        target(&names[0], &small_luns("a", 3)),
        target(&names[1], &small_luns("b", 3)),
        target(&names[2], &small_luns("c", 2)),
    ];
    let Some((served, mut browser)) = start_with(&targets.concat()) else { return };
    open(&mut browser, &served, TOKEN, PHONE);
    add(&mut browser, &served, &names[2], "ninth.vhdx");
    wait_for_focus(&mut browser, &format!("[data-lun='{}/2'] summary", names[2]));
    assert_eq!(browser.each("[data-fold]", "ariaExpanded"), json!(["true", "true", "true"]));

    served.ctl(&format!("lun clone {}/0 {} --count 17", names[0], served.folder.name("vm.vhd")));
    browser.wait_for_text("#luns", "Show all 20 LUNs");
    add(&mut browser, &served, &names[0], "last.vhdx");
    wait_for_focus(&mut browser, &format!("[data-lun='{}/20'] summary", names[0]));
    assert_eq!(browser.each("[data-fold]", "ariaExpanded"), json!(["true", "true", "true"]));
    served.target.stop();
}

#[test]
#[ignore = "system tier"] // Needs a browser.
fn clones_have_the_chosen_content_and_an_existing_image_keeps_its_size() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    assert_eq!(peer.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    served.ctl("snapshot create base");
    assert!(peer.is_ready(0));
    assert_eq!(peer.write_blocks(0, 0, &[2; 512], 512).status, GOOD);
    open(&mut browser, &served, TOKEN, DESKTOP);
    choose(&mut browser, 0, "clone");
    check_layout(&mut browser, "clone", DESKTOP);
    confirm(&mut browser);
    wait_for_focus(&mut browser, &format!("{} summary", row(3)));
    browser.wait_for_text(&row(3), "quorum-clone.vhdx");

    choose(&mut browser, 0, "clone");
    browser.set("[name=path]", "old.vhdx");
    browser.set("[name=snapshot]", "base");
    browser.set("[name=count]", "2");
    confirm(&mut browser);
    browser.wait_for_text(&row(5), "old-2.vhdx");
    assert!(peer.is_ready(3) && peer.is_ready(5));
    assert_eq!(peer.read_blocks(3, 0, 1, 512).data, [2; 512]);
    assert_eq!(peer.read_blocks(5, 0, 1, 512).data, [1; 512]);

    served.folder.write("present.raw", [0; 8192]);
    browser.click("[data-control=add]");
    browser.set("[name=path]", &served.folder.name("present.raw"));
    browser.wait_for_text("#size-note", "This image exists, so the size does not apply");
    browser.set("[name=path]", &served.folder.name("absent.raw"));
    browser.wait_for_text("#size-note", "only if the image does not exist");
    browser.set("[name=path]", &served.folder.name("present.raw"));
    confirm(&mut browser);
    browser.wait_for_text(&format!("[data-notice='{IQN}/6']"), "the size did not apply. It has 8 KiB");
    assert!(!served.folder.file("absent.raw").exists());
    browser.wait_for_text(&format!("{}[open]", row(6)), "Cannot clone: it is a raw image");
    drop(peer);
    served.target.stop();
}

#[test]
#[ignore = "system tier"] // Needs a browser.
fn free_space_is_beside_what_thin_disks_may_take_and_a_disk_that_cannot_fit_says_so() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("[data-file-system]", " free of ");
    let path = ask(&served, "/v1/status")["file_systems"][0]["path"].clone();
    assert_eq!(browser.each("[data-file-system] b", "innerText"), json!([path]));

    browser.click("[data-control=add]");
    browser.set("[name=size]", "60");
    browser.set("[name=unit]", "TiB");
    confirm(&mut browser);
    browser.wait(&format!("document.querySelector(\"[data-notice='{IQN}/3'] .warn\")"));
    browser.wait_for_text("[data-file-system] .warn", "thin disks may still take 60 TiB");
    choose(&mut browser, 3, "clone");
    confirm(&mut browser);
    browser.wait(&format!("document.querySelector(\"[data-notice='{IQN}/4'] .warn\")"));
    check_layout(&mut browser, "space", DESKTOP);
    served.target.stop();
}
