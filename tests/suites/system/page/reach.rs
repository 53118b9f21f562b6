//! Using the page with only a keyboard, or only a finger.

use super::controls::{CLOSED, cancel};
use super::*;

#[test]
#[ignore = "system tier"] // Needs a browser.
fn focus_stays_near_what_the_keyboard_has_done() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.press_enter_on("[data-control=snapshot]");
    browser.set("[name=name]", "a/b");
    browser.press_enter_on("#confirm");
    wait_for_focus(&mut browser, "#problem");
    browser.set("[name=name]", "base");
    browser.press_enter_on("[name=name]");
    browser.wait_for_text("#luns", "snapshot base");
    wait_for_focus(&mut browser, "[data-control=snapshot]");

    // The button goes with its row.
    browser.press_enter_on(&format!("{} summary", row(2)));
    browser.press_enter_on(&format!("{} [data-control=remove]", row(2)));
    browser.press_enter_on("#confirm");
    browser.wait(&format!("{CLOSED} && document.querySelectorAll('[data-lun]').length == 2"));
    wait_for_focus(&mut browser, "[data-fold]");

    assert!(peer.is_ready(1));
    reserve(&mut peer, 1, 0xa);
    drop(peer);
    browser.wait_for_text("#problems", "a is gone");
    browser.press_enter_on("#alarm");
    wait_for_focus(&mut browser, "#problems");
    browser.press_enter_on(&format!("[data-reveal='{IQN}/1']"));
    wait_for_focus(&mut browser, &format!("{}[open] summary", row(1)));
    served.target.stop();
}

/// The controls that are shown, and are narrower or lower than a fingertip. A checkbox is hit through its label.
const TOO_SMALL: &str = "[...document.querySelectorAll('button, a, summary, select, input')]
    .map(own => own.type == 'checkbox' ? own.closest('label') : own)
    .filter(own => own.checkVisibility() && Math.min(own.offsetWidth, own.offsetHeight) < 44)
    .map(own => own.outerHTML)";

#[test]
#[ignore = "system tier"] // Needs a browser.
fn finger_can_hit_every_control_on_a_phone() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create base");
    let mut gone = login(&served, "host-1", "a");
    let present = login(&served, "host-2", "b");
    reserve(&mut gone, 0, 0xa);
    drop(gone);
    open(&mut browser, &served, TOKEN, PHONE);
    browser.wait_for_text("#problems", "a is gone");
    browser.click("#problems a");
    assert_eq!(browser.value(TOO_SMALL), json!([]));
    check_layout(&mut browser, "touch-phone", PHONE);
    for control in ["delete", "clone"] {
        choose(&mut browser, 0, control);
        browser.wait("!at('confirm').disabled");
        assert_eq!(browser.value(TOO_SMALL), json!([]), "{control}");
        cancel(&mut browser);
    }
    drop(present);
    served.target.stop();
}
