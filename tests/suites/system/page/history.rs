//! The events across restarts of the server.

use super::controls::confirm;
use super::*;

/// Waits until the page has noticed that `served` is the server now, and lists exactly its events.
fn wait_for_same_events(browser: &mut Browser, served: &Served) {
    browser.wait_for_text("#about", &format!("process {} ", served.target.document()["pid"]));
    wait_until("the page lists the server's events", || {
        let answer = ask(served, "/v1/events");
        let notable = answer["events"].as_array().unwrap().iter().filter(|event| event["routine"] == false);
        let summaries = Vec::from_iter(notable.rev().map(|event| &event["summary"]));
        browser.each("#events [data-summary]", "textContent") == json!(summaries)
    });
}

#[test]
#[ignore = "system tier"] // Needs a browser.
fn events_name_their_user_and_appear_once_whether_their_numbers_go_on_or_start_over() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, DESKTOP);
    choose(&mut browser, 0, "grow");
    confirm(&mut browser);
    browser.wait_for_text("#events", "grown to 2 GiB");
    let answer = ask(&served, "/v1/events");
    let mut users = answer["events"].as_array().unwrap().iter().filter_map(|event| event["user"].as_str());
    browser.wait_for_text("#events", users.next_back().expect("the change has a user"));

    let served = restart(served, Target::stop);
    served.ctl("lun grow 0 3G");
    wait_for_same_events(&mut browser, &served);
    assert_eq!(browser.text("#events").matches("grown to").count(), 2);

    // A server without the stored events takes over the address.
    let folder = Folder::new();
    folder.write("token", TOKEN);
    folder.write("read-token", READ_TOKEN);
    let config = std::fs::read_to_string(served.folder.file("lab.toml")).unwrap();
    served.target.stop();
    let fresh = Served::configured(PROGRAMS, folder, &config);
    fresh.ctl("lun grow 0 4G");
    wait_for_same_events(&mut browser, &fresh);
    assert_eq!(browser.text("#events").matches("grown to").count(), 1);
    fresh.target.stop();
}
