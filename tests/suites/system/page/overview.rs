//! What the page shows: it matches the API, updates itself, and treats names as text.

use lunkeep_tests::process::send_signal;
use lunkeep_tests::wire::rw10;
use rustix::process::Signal;

use super::*;

#[test]
#[ignore = "system tier"]
fn page_shows_snapshots_and_clones() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create base");
    served.ctl("snapshot create later");
    served.ctl(&format!("lun clone 0 --snapshot base {}", served.folder.name("clone.vhdx")));
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&row(3), "clone of quorum.base.vhdx");
    assert_eq!(browser.each("[data-snapshot]", "dataset.snapshot"), json!(["0/base", "1/later"]));
    browser.click(&format!("{} summary", row(0)));
    browser.wait_for_text(&row(0), "and its snapshots");
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn preempted_session_is_marked_until_it_registers_again() {
    let Some((served, mut browser)) = start() else { return };
    let mut a = login(&served, "host-1", "a");
    let mut b = login(&served, "host-2", "b");
    assert_eq!(a.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    assert_eq!(b.reserve_out(0, 0, 0, 0xb, 0), GOOD);
    assert_eq!(a.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&row(0), "held by a");
    browser.wait_for_text(&row(1), "not reserved");
    assert_eq!(browser.each("[data-fenced]", "dataset.fenced"), json!([]));
    browser.click(&format!("{} summary", row(0)));
    browser.wait_for_text(&row(0), "host-1,i,0x800000000001, key 0x000000000000000a, holder");

    assert_eq!(b.reserve_out(0, 5, 0xb, 0xa, 0), GOOD);
    browser.wait_for_text("#events", "b took over LUN 0 from a and fenced it");
    browser.wait_for_text("#sessions [data-node=a]", "fenced");
    assert_eq!(browser.each("[data-fenced]", "dataset.fenced"), json!(["a"]));
    // The detail is still open after the refresh.
    browser.wait_for_text(&row(0), "key 0x000000000000000b, holder");
    let holder = ask(&served, "/v1/status")["targets"][0]["luns"][0]["holder"].clone();
    // The status may be one round older than the reservations, which are fetched beside it.
    browser.wait(&format!("document.querySelector('[data-holder]').dataset.holder == {holder}"));
    assert_eq!(browser.each("[data-holder]", "dataset.holder"), json!([holder, "", ""]));
    check_layout(&mut browser, "fenced", DESKTOP);

    assert!(a.is_ready(0));
    assert_eq!(a.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    browser.wait("!document.querySelector('[data-fenced]')");
    drop(a);
    browser.wait("document.querySelectorAll('[data-session]').length == 1");
    assert!(browser.complaints.is_empty(), "{:?}", browser.complaints);
    drop(b);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn cluster_node_is_fenced_only_while_it_may_think_that_it_is_the_owner() {
    for has_restarted in [false, true] {
        let Some((served, mut browser)) = start() else { return };
        let mut alpha = login(&served, "node-1", "db on alpha");
        let mut bravo = login(&served, "node-2", "db on bravo");
        reserve(&mut alpha, 1, 0xa);
        if has_restarted {
            drop(alpha);
            alpha = login(&served, "node-1", "db on alpha");
        }
        assert_eq!(bravo.reserve_out(1, 0, 0, 0xb, 1), GOOD);
        assert_eq!(bravo.reserve_out(1, 5, 0xb, 0xa, 0), GOOD);
        open(&mut browser, &served, TOKEN, DESKTOP);
        let fenced = if has_restarted { json!([]) } else { json!(["alpha"]) };
        assert_eq!(browser.each("[data-fenced]", "dataset.fenced"), fenced);
        assert!(alpha.is_ready(0));
        browser.wait("!document.querySelector('[data-fenced]')");
        drop((alpha, bravo));
        served.target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn disk_looks_idle_unless_it_is_used() {
    let Some((served, mut browser)) = start() else { return };
    let mut peer = login(&served, "host", "a");
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("#throughput", "idle");
    assert_eq!(browser.each("[data-activity]", "innerText"), json!(["idle", "idle", "idle"]));
    wait_until("the page shows the writes", || {
        assert_eq!(peer.write_blocks(0, 0, &[7; 65536], 512).status, GOOD);
        browser.text("#write").ends_with("B/s")
    });
    assert!(!browser.text("#throughput").contains("idle"));
    assert_eq!(browser.text(&format!("{} [data-activity]", row(1))), "idle");
    browser.wait_for_text(&row(0), "idle");
    let lun = "{ luns: [{ naa: '3a', counted: {} }] }";
    let units = browser.value(&format!("countersOf({{ targets: [{lun}, {lun}] }}).size"));
    assert_eq!(units, 1, "a LUN shared by two targets must be counted once");
    drop(peer);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn failed_lun_is_shown_with_its_reason() {
    let Some((served, mut browser)) = start() else { return };
    open(&mut browser, &served, TOKEN, PHONE);
    let image = served.folder.file("data.vhdx");
    let aside = served.folder.file("aside");
    std::fs::rename(&image, &aside).unwrap();
    std::fs::write(&image, "another file").unwrap();
    browser.wait_for_text(&format!("{} [data-health=failed]", row(1)), "failed since");
    browser.wait_for_text(&row(1), "replaced");
    browser.wait_for_text("#events", "LUN 1 is failed");
    assert_eq!(browser.text("#alarm.bad"), "1 problem");
    check_layout(&mut browser, "failed-phone", PHONE);
    std::fs::rename(aside, image).unwrap();
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
pub(crate) fn names_from_initiators_stay_text() {
    let Some((served, mut browser)) = start() else { return };
    let node = "<i>wwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwww</i>";
    let mut peer = login(&served, "host", &format!("<i>data</i> on {node}"));
    assert_eq!(peer.reserve_out(0, 0, 0, 0xa, 0), GOOD);
    assert_eq!(peer.reserve_out(0, 1, 0xa, 0, 0), GOOD);
    open(&mut browser, &served, TOKEN, PHONE);
    for part in ["#luns", "#events", "#sessions", "#lanes"] {
        browser.wait_for_text(part, node);
    }
    browser.click(&format!("{} summary", row(0)));
    browser.click("[data-control=delete]");
    browser.wait_for_text("#effect", node);
    assert_eq!(browser.each("i", "outerHTML"), json!([]));
    check_layout(&mut browser, "names-phone", PHONE);
    drop(peer);
    served.target.stop();
}

/// The server's only child process.
fn child_of(served: &Served) -> u32 {
    let threads = std::fs::read_dir(format!("/proc/{}/task", served.target.document()["pid"])).unwrap();
    let children =
        threads.flatten().flat_map(|thread| std::fs::read_to_string(thread.path().join("children")));
    String::from_iter(children).trim().parse().unwrap()
}

#[test]
#[ignore = "system tier"]
pub(crate) fn stalled_lun_or_damaged_catalog_hides_no_other_snapshots() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("snapshot create base");
    served.ctl("lun snapshot 1 --name own");
    served.ctl(&format!("lun add {},size=4M", served.folder.name("slow.raw")));
    served.ctl(&format!("lun convert 3 {}", served.folder.name("slow.qcow2")));
    let mut peer = login(&served, "host", "a");
    assert!(peer.is_ready(3));
    let qemu = child_of(&served);
    send_signal(qemu, Signal::STOP).unwrap();
    let read = peer.command_frame(3, &rw10(0x28, 0, 1), 0xc1, 512);
    peer.send(&read);
    wait_until("the LUN is stalled", || ask(&served, "/health")["storage"] == "stalled");
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&row(3), "stalled");
    assert_eq!(browser.each("[data-snapshot]", "dataset.snapshot"), json!(["0/base", "1/own"]));
    check_layout(&mut browser, "stalled", DESKTOP);
    send_signal(qemu, Signal::CONT).unwrap();

    served.folder.write("quorum.vhdx.lunkeep-snapshots", "damaged");
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text(&row(0), "cannot read its snapshots");
    browser.wait_for_text("#problems", "cannot read its snapshots");
    assert!(!browser.text(&row(1)).contains("cannot read"));
    assert_eq!(browser.each("[data-snapshot]", "dataset.snapshot"), json!(["0/base", "1/own"]));
    let listed = PROGRAMS.target(["ctl", "--socket", served.target.socket(), "snapshot", "list"]);
    assert!(listed.code() == Some(1) && listed.stdout.contains("own"), "{listed}");
    assert!(listed.stderr.contains("/0: cannot read its snapshots"), "{listed}");
    // A client that has not asked for a partial list must not take one for the whole.
    assert_eq!(Door::Web(served.target.web(), Some(TOKEN)).ask("GET", "/v1/snapshots", None).status, 409);
    drop(peer);
    served.target.stop();
}

#[test]
#[ignore = "system tier"]
fn warnings_and_failed_requests_are_shown() {
    let Some((served, mut browser)) = start() else { return };
    served.ctl("--temporary lun limit 0 --iops 100");
    open(&mut browser, &served, TOKEN, DESKTOP);
    browser.wait_for_text("#unsaved", "1 change will be lost");
    // As from a proxy in front of the server.
    let break_path = |browser: &mut Browser, path: &str| {
        browser.value(&format!(
            "window.real ??= fetch, fetch = (path, options) =>
                path.startsWith('{path}') ? Promise.resolve(new Response('', {{ status: 502 }})) : real(path, options),
             refresh()"
        ));
    };
    for (path, part) in
        [("/v1/luns", "the space"), ("/v1/snapshots", "snapshots"), ("/v1/reservations", "registrations")]
    {
        break_path(&mut browser, path);
        browser.wait_for_text("#problems", &format!("Cannot show {part}"));
    }
    break_path(&mut browser, "/v1/events");
    browser.wait_for_text("#stale", "the answer was 502");
    assert_eq!(browser.text("#state"), "status unknown");
    break_path(&mut browser, "/none");
    browser.wait("document.getElementById('stale').hidden && document.getElementById('problems').hidden");

    // Two hosts with one name and ISID take the session from each other.
    let peers = ["127.0.0.2", "127.0.0.3", "127.0.0.2"].map(|source| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.bind(&format!("{source}:0").parse::<std::net::SocketAddr>().unwrap().into()).unwrap();
        socket.connect(&served.target.portal().into()).unwrap();
        let mut peer = Peer::over(socket.into());
        peer.negotiate(1, (0, 0), &[("InitiatorName", "iqn.2026-11.org.example:twin"), ("TargetName", IQN)])
            .unwrap();
        peer
    });
    let warning = ask(&served, "/v1/status")["warnings"][0].as_str().unwrap().to_owned();
    browser.wait_for_text("#problems", &warning[..40]);
    drop(peers);
    served.target.stop();
}
