//! The filter.

use super::*;

/// The configuration of `count` disks, named `PREFIX0.vhd` and so on. They are small, so that no host lacks the space.
pub(super) fn small_luns(prefix: &str, count: usize) -> String {
    let lun = |number| format!("{{ path = \"{prefix}{number}.vhd\", size = \"4M\" }},");
    String::from_iter((0..count).map(lun))
}

#[track_caller]
fn assert_finds(browser: &mut Browser, filter: &str, luns: &[String]) {
    browser.set("#filter", filter);
    assert_eq!(browser.each("[data-lun]", "dataset.lun"), json!(luns), "{filter}");
}

#[test]
#[ignore = "system tier"] // Needs a browser.
fn filter_finds_failed_disks_exact_names_and_the_disks_of_a_node() {
    const OTHER: &str = "iqn.2026-11.org.example:other";
    let own = small_luns("vm", 6) + r#"{ path = "missing.vhdx", optional = true }"#;
    let other = small_luns("old-vm", 6) + r#"{ path = "my disk.vhd", size = "4M" }"#;
    let Some((served, mut browser)) = start_with(&(target(IQN, &own) + &target(OTHER, &other))) else {
        return;
    };
    // Every disk's name has this node's name in it.
    let mut holder = login(&served, "host-1", "vm");
    let reader = login(&served, "host-2", "reader");
    reserve(&mut holder, 2, 0xa);
    std::fs::remove_file(served.folder.file("old-vm4.vhd")).unwrap();
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&format!("[data-lun='{OTHER}/4']"), "failed");
    browser.click(&format!("[data-fold='{OTHER}']"));

    assert_finds(&mut browser, "failed", &[format!("{IQN}/6"), format!("{OTHER}/4")]);
    assert_finds(&mut browser, "failed other", &[format!("{OTHER}/4")]);
    assert_finds(&mut browser, "vm1.vhd", &[format!("{IQN}/1")]);
    assert_finds(&mut browser, "My Disk.vhd", &[format!("{OTHER}/6")]);
    assert_finds(&mut browser, "vm", &[format!("{IQN}/2")]);
    // A node that has reserved nothing uses whatever it sees.
    assert_finds(&mut browser, "reader", &Vec::from_iter((0..6).map(|number| format!("{IQN}/{number}"))));
    browser.set("#filter", ".vhd");
    assert_eq!(browser.each("[data-fold]", "ariaExpanded"), json!(["true", "true"]));
    browser.set("#filter", "");
    assert_eq!(browser.each("[data-fold]", "ariaExpanded"), json!(["true", "false"]));
    drop((holder, reader));
    served.target.kill();
}
