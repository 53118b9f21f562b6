//! The page behind a TLS proxy.

use lunkeep_tests::foreign;
use lunkeep_tests::process::{Daemon, TIMEOUT, run};

use super::controls::confirm;
use super::*;

/// Starts a proxy for the status page with a new certificate, and returns it and its URL.
fn start_proxy(served: &Served) -> (Daemon, String) {
    let key = served.folder.name("proxy.key");
    let certificate = served.folder.name("proxy.crt");
    let mut openssl = foreign::command("openssl");
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy".split(' '));
    run(openssl.args(["-keyout", &key, "-out", &certificate]), TIMEOUT).expect_success();

    let address = own_address();
    let listener = format!(
        "OPENSSL-LISTEN:{},bind={},reuseaddr,fork,verify=0,key={key},cert={certificate}",
        address.port(),
        address.ip()
    );
    let server = format!("TCP:{}", served.target.web());
    let proxy = Daemon::start(foreign::command("socat").args(["-d", "-d", &listener, &server]));
    proxy.wait_for_log("listening on");
    (proxy, format!("https://{address}"))
}

#[test]
#[ignore = "system tier"] // Needs a browser, socat and openssl.
fn page_works_behind_a_tls_proxy() {
    if !foreign::available(&["socat", "openssl"]) {
        return;
    }
    let Some((served, mut browser)) = start() else { return };
    let (proxy, origin) = start_proxy(&served);
    browser.accept_any_certificate();
    browser.open(&format!("{origin}/"), DESKTOP, "light");
    browser.wait_for_text("#state", "token required");
    browser.set("#token", TOKEN);
    browser.click("#login button");
    choose(&mut browser, 0, "grow");
    confirm(&mut browser);
    browser.wait_for_text(&row(0), "2 GiB");
    let origins =
        "[...new Set(performance.getEntriesByType('resource').map(own => new URL(own.name).origin))]";
    assert_eq!(browser.value(origins), json!([origin]));

    // The proxy still accepts connections while the server is away.
    let served = restart(served, |target| {
        target.stop();
        browser.wait_for_text("#state", "server not responding");
    });
    browser.wait_for_text("#state", "serving");
    served.target.stop();
    drop(proxy);
}
