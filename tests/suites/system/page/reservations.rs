//! Clearing a stale reservation.

use super::controls::confirm;
use super::*;

#[test]
#[ignore = "system tier"] // Needs a browser.
fn reservation_is_cleared_only_for_the_registrants_that_were_shown() {
    const RESERVATION_CONFLICT: u8 = 0x18;
    let Some((served, mut browser)) = start() else { return };
    let mut dead = login(&served, "host-1", "<i>dead</i>");
    let mut late = login(&served, "host-2", "late");
    let mut fenced = login(&served, "host-3", "fenced");
    reserve(&mut dead, 0, 0xa);
    drop(dead);
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&row(0), "is gone");
    browser.wait_for_text("#problems", "clear the reservation");
    assert_eq!(
        browser.each("[data-control=clear]", "closest('[data-lun]').dataset.lun"),
        json!([format!("{IQN}/0")])
    );
    choose(&mut browser, 0, "clear");
    browser.wait_for_text(
        "#effect",
        "<i>dead</i>: iqn.2026-11.org.example:host-1, holds the reservation, not logged in",
    );
    browser.wait_for_text("#effect", "Fenced nodes can write again");

    assert_eq!(late.reserve_out(0, 0, 0, 0xb, 0), GOOD);
    browser.click("#confirm");
    browser.wait_for_text("#problem", "have changed");
    browser.wait_for_text("#effect", "late: iqn.2026-11.org.example:host-2, logged in");
    assert_eq!(fenced.write_blocks(0, 0, &[1; 512], 512).status, RESERVATION_CONFLICT);
    check_layout(&mut browser, "clear", DESKTOP);

    confirm(&mut browser);
    browser.wait_for_text(&row(0), "not reserved");
    browser.wait("!document.querySelector('[data-control=clear]')");
    assert!(fenced.is_ready(0));
    assert_eq!(fenced.write_blocks(0, 0, &[1; 512], 512).status, GOOD);
    drop((late, fenced));
    served.target.stop();
}
