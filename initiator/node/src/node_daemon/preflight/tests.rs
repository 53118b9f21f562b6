//! Tests of the checks before a node starts.

use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt as _;

use rustix::process::Uid;
use rustix::thread::set_thread_uid;

use super::*;
use crate::node_daemon::settings;

/// The node `a` with this address, in a cluster of its own.
fn cluster(address: &str) -> (ClusterSettings, NodeId) {
    let text = format!("cluster = \"lab\"\n[[node]]\nname = \"a\"\nid = 2\naddresses = [\"{address}\"]\n");
    let cluster = settings::parse("/etc/lab.toml", &text).unwrap_or_else(|error| panic!("{error}"));
    let node = cluster.node("a").unwrap();
    (cluster, node)
}

#[test]
fn startup_check_reports_problems_without_creating_files() {
    let folder = tempfile::tempdir().unwrap();
    let state = folder.path().join("lab/a");
    let run_check = |address: &str, elsewhere| {
        let (cluster, node) = cluster(address);
        check(&cluster, node, &state, elsewhere).err().map(|error| error.to_string()).unwrap_or_default()
    };
    // The port must stay free once it is released, so use an address that no other test process has.
    let host = std::net::Ipv4Addr::from_bits(0x7f80_0000 + std::process::id());
    let taken = UdpSocket::bind((host, 7410)).unwrap();
    let in_use = taken.local_addr().unwrap();
    let address = in_use.to_string();
    let (own, node) = cluster(&address);
    assert_eq!(check(&own, node, &state, false).unwrap(), [Note::InUse(in_use)]);
    drop(taken);
    assert_eq!(check(&own, node, &state, false).unwrap(), []);
    assert_eq!(run_check(&address, false), "");
    // No host has an address in TEST-NET-1 (RFC 5737).
    assert!(run_check("192.0.2.1:7410", false).contains("has none of the addresses of a"));
    assert_eq!(run_check("192.0.2.1:7410", true), "", "a remote node's address was rejected");
    assert!(!folder.path().join("lab").exists());
    std::fs::create_dir_all(&state).unwrap();
    std::fs::write(membership_memory(&state), r#"{"version": 1, "node": 3, "incarnation": 7, "rounds": 1}"#)
        .unwrap();
    assert!(run_check(&address, false).contains("write `id = 3`"));
    std::fs::remove_dir_all(&state).unwrap();
    std::fs::write(&state, "").unwrap();
    assert!(run_check(&address, false).contains("this is a file"));
}

/// The file is `wishes.json`, which stores operators' commands.
#[test]
fn startup_check_fails_if_state_file_is_corrupt_or_unreadable() {
    let folder = tempfile::tempdir().unwrap();
    let (cluster, node) = cluster("127.0.0.1:7410");
    let run_check = || check(&cluster, node, folder.path(), false);
    let wishes = folder.path().join("wishes.json");
    std::fs::write(&wishes, r#"{"p":{"g":{"v":1,"b":1,"t":"n"}}}"#).unwrap();
    assert!(run_check().is_ok());
    std::fs::write(&wishes, r#"{"p":{"g":{"v":1,"b":1,"t":"n""#).unwrap();
    let spoiled = run_check().unwrap_err();
    assert!(matches!(&spoiled, EndError::Wrong(message) if message.contains("wishes.json: ")), "{spoiled}");
    std::fs::remove_file(&wishes).unwrap();
    std::fs::create_dir(&wishes).unwrap();
    let unreadable = run_check().unwrap_err();
    assert!(matches!(unreadable, EndError::Local(_)), "expected a transient error: {unreadable}");
}

#[test]
fn unusable_state_directory_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let run_check = |address: &str, state: &Path| {
        let (cluster, node) = cluster(address);
        check(&cluster, node, state, true).err().map(|error| error.to_string()).unwrap_or_default()
    };
    let long = folder.path().join("x".repeat(100));
    assert!(run_check("127.0.0.1:7410", &long).contains("control.sock: the path of a socket has at most"));
    let spoiled = folder.path().join("spoiled");
    std::fs::create_dir_all(spoiled.join("initiator")).unwrap();
    std::fs::write(spoiled.join("initiator/identity.json"), "{").unwrap();
    assert!(run_check("127.0.0.1:7410", &spoiled).contains("identity.json: "));
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o555)).unwrap();
    let as_nobody = || {
        // Root can write everywhere, so drop privileges for this thread. For other users the call fails
        // harmlessly.
        let _ = set_thread_uid(Uid::from_raw(65534));
        let state = folder.path().join("lab/a");
        assert!(run_check("127.0.0.1:7410", &state).contains("cannot be written: Permission denied"));
        assert_eq!(run_check("192.0.2.1:7410", &state), "", "a remote node's directory was checked locally");
    };
    std::thread::scope(|scope| scope.spawn(as_nobody).join()).unwrap();
    // The directory could not be removed otherwise.
    std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o700)).unwrap();
}
