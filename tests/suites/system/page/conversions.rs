//! Converting a LUN, and rescuing one whose image was deleted.

use lunkeep_tests::foreign;
use lunkeep_tests::process::Daemon;

use super::controls::{CLOSED, cancel, confirm};
use super::*;

#[test]
#[ignore = "system tier"] // Needs a browser.
fn deleted_image_is_rescued_first_and_never_called_kept() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, GOOD);
    open(&mut browser, &served, TOKEN, DESKTOP);
    std::fs::remove_file(served.folder.file("quorum.vhdx")).unwrap();
    browser.click(&format!("{} summary", row(0)));
    browser.wait_for_text(&row(0), "Rescue data");
    browser.wait_for_text(&row(0), "Cannot grow");
    let offers = browser.each(&format!("{} [data-control]", row(0)), "dataset.control");
    assert_eq!(offers, json!(["rescue", "remove"]));
    check_layout(&mut browser, "rescue", DESKTOP);

    choose(&mut browser, 0, "remove");
    browser.wait_for_text("#effect", "destroys the only copy");
    assert!(!browser.text("#dialog").contains("kept"));
    browser.click("#confirm");
    browser.wait_for_text("#problem", "Rescue its data");
    browser.click("#remedies button");
    browser.wait_for_text("#dialog-title", "Rescue the data");
    cancel(&mut browser);

    choose(&mut browser, 0, "rescue");
    assert!(!browser.text("#dialog").contains("kept"));
    confirm(&mut browser);
    browser.wait_for_text("[data-notice]", "The data is safe in");
    browser.wait_for_text(&row(0), "quorum-rescued.vhdx");
    assert!(peer.is_ready(0));
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [7; 512]);
    drop(peer);
    served.target.stop();
}

/// Exports a disk that takes hours to copy, so that a conversion is still running whenever the test looks.
fn slow_export(socket: &str) -> Daemon {
    let disk = "driver=null-co,size=1T,latency-ns=200000000";
    let mut command = foreign::command("qemu-nbd");
    let export = Daemon::start(command.args(["--persistent", "--socket", socket, "--image-opts", disk]));
    wait_until("the export", || std::path::Path::new(socket).exists());
    export
}

#[test]
#[ignore = "system tier"] // Needs a browser and qemu-nbd.
fn conversion_shows_its_progress_can_be_cancelled_and_accounts_for_the_original() {
    if !foreign::available(&["qemu-nbd"]) {
        return;
    }
    let Some((served, mut browser)) = start() else { return };
    let socket = served.folder.name("nbd");
    let export = slow_export(&socket);
    served.ctl(&format!("lun add nbd+unix:///?socket={socket}"));
    open(&mut browser, &served, TOKEN, DESKTOP);
    for is_dialog_closed in [false, true] {
        choose(&mut browser, 3, "convert");
        browser.set("[name=path]", &served.folder.name("copy.vhdx"));
        browser.click("#confirm");
        browser.wait("!at('progress').hidden && at('copied-text').innerText.includes('% copied')");
        check_layout(&mut browser, "converting", DESKTOP);
        if is_dialog_closed {
            cancel(&mut browser);
            choose(&mut browser, 3, "cancel-copy");
            browser.click("#confirm");
        } else {
            browser.click("#stop");
        }
        browser.wait(CLOSED);
        browser.wait_for_text("[data-notice]", "The conversion was cancelled");
        assert!(!served.folder.file("copy.vhdx").exists());
        assert!(!browser.text("#problems").contains("Convert"));
        browser.click("[data-dismiss]");
    }

    choose(&mut browser, 0, "convert");
    browser.wait_for_text("#effect", "quorum.vhdx is kept, and goes on using");
    confirm(&mut browser);
    let original = served.folder.name("quorum.vhdx");
    browser.wait_for_text("[data-notice]", &format!("The original, {original}, is kept, and still uses"));
    browser.wait_for_text("[data-notice]", &format!("delete on the server: {original}"));
    check_layout(&mut browser, "converted", DESKTOP);
    served.target.stop();
    drop(export);
}
