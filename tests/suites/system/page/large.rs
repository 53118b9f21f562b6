//! A lab of 200 LUNs.

use super::*;

/// The page's height in screens of a phone.
fn screens(browser: &mut Browser) -> u64 {
    browser.value("document.documentElement.scrollHeight").as_u64().unwrap().div_ceil(PHONE.1.into())
}

#[test]
#[ignore = "system tier"]
pub(crate) fn large_lab_is_short_and_puts_its_problems_first() {
    let name = |target: usize| format!("iqn.2026-11.org.example:lab{target:02}");
    // Large disks would be a problem on a host with little free space.
    let targets = (0..20).map(|target| {
        let lun = |number| format!("{{ path = \"vm{target}-{number}.vhd\", size = \"4M\" }},");
        super::target(&name(target), &String::from_iter((0..10).map(lun)))
    });
    let Some((served, mut browser)) = start_with(&String::from_iter(targets)) else { return };
    served.ctl("snapshot create base");
    let mut peers = [(17, "charlie"), (12, "delta")].map(|(target, node)| {
        let initiator = format!("iqn.2026-11.org.example:{node}");
        let mut peer =
            Peer::login_with(served.target.portal(), &name(target), 1, &[("InitiatorName", &initiator)])
                .unwrap();
        assert!(peer.is_ready(9));
        reserve(&mut peer, 9, 0xa);
        Some(peer)
    });
    open(&mut browser, &served, TOKEN, PHONE);
    assert_eq!(browser.each("[data-lun]", "dataset.lun"), json!([]), "healthy targets are folded");
    let events = browser.text("#events");
    assert!(events.contains("200 LUNs of 20 targets: snapshot base created"), "{events}");
    assert_eq!(events.matches("snapshot").count(), 1);

    peers[0] = None;
    browser.wait_for_text("#alarm", "1 problem");
    let troubled = format!("{}/9", name(17));
    assert_eq!(browser.each("[data-lun]", "dataset.lun")[0], troubled);
    assert!(screens(&mut browser) <= 4, "{} screens", screens(&mut browser));
    check_layout(&mut browser, "large-phone", PHONE);

    for (filter, luns) in [
        ("vm3-7.", vec![(3, 7)]),
        ("LAB05/1", vec![(5, 1)]),
        ("charlie", vec![(17, 9)]),
        ("lab05 LUN 9", vec![(5, 9)]),
        ("nothing", vec![]),
    ] {
        browser.set("#filter", filter);
        let luns = Vec::from_iter(luns.iter().map(|(target, number)| format!("{}/{number}", name(*target))));
        assert_eq!(browser.each("[data-lun]", "dataset.lun"), json!(luns), "{filter}");
    }
    browser.set("#filter", "delta");
    assert_eq!(browser.each("[data-lun]", "dataset.lun")[0], format!("{}/9", name(12)));
    browser.click("#alarm");
    browser.click("#problems a");
    browser.wait_for_text(&format!("[data-lun='{troubled}'][open]"), "charlie is gone");

    open(&mut browser, &served, TOKEN, DESKTOP);
    check_layout(&mut browser, "large", DESKTOP);
    browser.click("[data-list=targets]");
    browser.click(&format!("[data-fold='{}']", name(19)));
    browser.click(&format!("[data-target='{}'] [data-list]", name(19)));
    browser.wait_for_text(&format!("[data-lun='{}/9']", name(19)), "vm19-9.vhd");
    drop(peers);
    served.target.stop();
}
