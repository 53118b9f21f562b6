//! Refusals are in the page's words, and their advice can be followed there.

use super::controls::{cancel, confirm};
use super::*;

/// Confirms the dialog, and expects a refusal that has `text` and nothing that only a programmer understands.
#[track_caller]
fn expect_refusal(browser: &mut Browser, text: &str) {
    browser.click("#confirm");
    browser.wait_for_text("#problem", text);
    let shown = browser.text("#problem");
    for jargon in ["u64", "os error", "qemu-img", "`", " --"] {
        assert!(!shown.contains(jargon), "{shown}");
    }
}

#[test]
#[ignore = "system tier"] // Needs a browser.
fn sizes_paths_and_names_are_refused_in_plain_words() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.click("[data-control=add]");
    browser.set("[name=unit]", "TiB");
    browser.set("[name=size]", "1e30");
    expect_refusal(&mut browser, "That size is too large");
    browser.set("[name=size]", "0");
    expect_refusal(&mut browser, "more than zero");
    browser.set("[name=size]", "100");
    expect_refusal(&mut browser, "cannot be created with size 100 TiB");
    browser.set("[name=path]", &served.folder.name("new.qcow2"));
    expect_refusal(&mut browser, "does not create qcow2 images. Use a .vhdx name.");
    cancel(&mut browser);

    choose(&mut browser, 0, "grow");
    browser.set("[name=unit]", "TiB");
    browser.set("[name=size]", "100");
    expect_refusal(&mut browser, "give at most 64 TiB");
    browser.set("[name=unit]", "MiB");
    expect_refusal(&mut browser, "can only grow");
    assert!(!browser.text("#problem").contains("and run"));
    cancel(&mut browser);

    choose(&mut browser, 0, "convert");
    browser.set("[name=path]", "nowhere/new.vhdx");
    expect_refusal(&mut browser, "nowhere: No such file or directory");
    cancel(&mut browser);

    browser.click("[data-control=snapshot]");
    browser.set("[name=name]", "  ");
    expect_refusal(&mut browser, "cannot be only spaces");
    for words in [&["snapshot", "create", " \t"][..], &["lun", "snapshot", "0", "--name", " "]] {
        let refusal = PROGRAMS.ctl_refused(&served.target, words);
        assert!(refusal.contains("cannot be only spaces"), "{refusal}");
    }
    assert_eq!(ask(&served, "/v1/snapshots")["snapshots"], json!([]));
    served.target.stop();
}

#[test]
#[ignore = "system tier"] // Needs a browser.
fn lun_that_is_not_served_or_has_failed_can_be_opened_again_or_removed() {
    let missing = r#"{ path = "late.raw", optional = true }, { path = "never.vhdx", optional = true }"#;
    let Some((served, mut browser)) = start_with(&target(IQN, &format!("{LUNS}{missing}"))) else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&row(3), "late.raw does not exist");
    browser.wait_for_text(&row(3), "try again, or remove the LUN");
    check_layout(&mut browser, "not-served", DESKTOP);
    choose(&mut browser, 3, "reopen");
    expect_refusal(&mut browser, "late.raw does not exist");
    // This dialog has no field for a size.
    assert!(!browser.text("#problem").contains("size"));
    served.folder.write("late.raw", [0; 8192]);
    confirm(&mut browser);
    browser.wait_for_text(&row(3), "late.raw · 8 KiB");

    choose(&mut browser, 4, "remove");
    assert!(!browser.text("#effect").contains("is kept"));
    confirm(&mut browser);
    browser.wait("document.querySelectorAll('[data-lun]').length == 4");

    served.folder.write("late.raw", []);
    choose(&mut browser, 3, "reopen");
    served.folder.write("late.raw", [1; 8192]);
    expect_refusal(&mut browser, "no longer holds what initiators wrote");
    browser.click("[name=force]");
    confirm(&mut browser);
    browser.wait_for_text(&format!("{} [data-health]", row(3)), "ok");
    served.target.stop();
}
