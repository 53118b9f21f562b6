//! The events and timelines that a server keeps across restarts.

use super::fixture;
use super::tools::{TODAY, serve};

#[test]
fn stored_events_and_holders_are_shown() {
    const FLAGS: &str = "--disk disk.vhdx,size=4M --state state";
    const REGISTER: u8 = 6;
    const RESERVE: u8 = 1;
    const RELEASE: u8 = 2;
    let archives = fixture::archives("history", |programs, folder| {
        let target = serve(programs, folder, FLAGS);
        let mut peer = target.login(1);
        assert!(peer.is_ready(0));
        assert_eq!(peer.reserve_out(0, REGISTER, 0, 0xa, 0), 0);
        assert_eq!(peer.reserve_out(0, RESERVE, 0xa, 0, 0), 0);
        assert_eq!(peer.reserve_out(0, RELEASE, 0xa, 0, 0), 0);
        peer.logout();
        programs.ctl(&target, &["access", "allow", "iqn.2026-11.org.example:node-b"]);
        target.stop();
    });
    for archive in archives {
        let folder = archive.unpack();
        let target = serve(TODAY, &folder, FLAGS);
        let events = TODAY.ctl(&target, &["events"]).to_string();
        assert!(events.contains("admitted iqn.2026-11.org.example:node-b to all LUNs"), "{events}");
        assert!(events.contains(r#""user":"root""#), "{events}");
        let status = TODAY.ctl(&target, &["status"]);
        let timeline = status["targets"][0]["luns"][0]["timeline"].as_array().unwrap();
        assert!(timeline.iter().any(|period| period["node"].is_string()), "{status}");
    }
}
