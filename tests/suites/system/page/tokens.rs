//! Signing in and out.

use super::*;

#[test]
#[ignore = "system tier"]
pub(crate) fn any_wrong_token_gets_another_try() {
    let Some((served, mut browser)) = start() else { return };
    let url = format!("http://{}/", served.target.web());
    let load = |browser: &mut Browser, url: &str| {
        browser.open("about:blank", PHONE, "light");
        browser.wait("location.href == 'about:blank'");
        browser.open(url, PHONE, "light");
        browser.wait_for_text("#state", "token required");
    };
    load(&mut browser, &format!("{url}#token=line%0Abreak%01"));
    assert_eq!(browser.text("#refused"), "Invalid token.");
    for token in ["wrong-token-0123456789", &format!("“{TOKEN}”"), "пароль-0123456789"] {
        load(&mut browser, &url);
        assert_eq!(browser.text("#luns") + &browser.text("#refused"), "");
        browser.set("#token", token);
        browser.click("#login button");
        browser.wait_for_text("#refused", "Invalid token");
        assert_eq!(browser.text("#state"), "token required");
    }
    browser.set("#token", TOKEN);
    browser.click("#login button");
    browser.wait(
        "document.querySelectorAll('[data-lun]').length == 3 && document.getElementById('door').hidden",
    );
    let hosts =
        "[...new Set(performance.getEntriesByType('resource').map(entry => new URL(entry.name).host))]";
    assert_eq!(browser.value(hosts), json!([served.target.web().to_string()]));

    browser.click("#sign-out");
    browser.wait_for_text("#state", "token required");
    assert_eq!(
        browser.value("[at('luns').textContent, at('token').value, sessionStorage.token]"),
        json!(["", "", ""])
    );
    served.target.stop();
}
