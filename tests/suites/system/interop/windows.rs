//! The commands that `serve` prints for Windows, and behaviour that its class driver (classpnp) relies on. No
//! real Windows is involved.

use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::Peer;

fn powershell(target: &Target) -> Vec<String> {
    serde_json::from_value(target.document()["targets"][0]["connect"]["windows"].clone()).unwrap()
}

#[test]
fn several_portals_are_connected_with_mpio() {
    let folder = Folder::new();
    let disk = folder.name("disk.raw,size=1M");
    let target = Target::serve(programs!(), ["--disk", &disk]);
    assert!(!powershell(&target).concat().contains("Multipath"));
    target.stop();

    let target = Target::serve(programs!(), ["--disk", &disk, "--listen", "127.0.0.2:0"]);
    let lines = powershell(&target);
    let enabled = lines.iter().position(|line| line == "Enable-MSDSMAutomaticClaim -BusType iSCSI").unwrap();
    let connects: Vec<_> =
        lines[enabled..].iter().filter(|line| line.starts_with("Connect-IscsiTarget")).collect();
    assert_eq!(connects.len(), 2, "{lines:#?}");
    for (line, address) in connects.iter().zip([" 127.0.0.1 ", " 127.0.0.2 "]) {
        assert!(line.contains(address) && line.ends_with(" -IsMultipathEnabled $true"), "{line}");
    }
    target.stop();
}

#[test]
fn serve_warns_if_chap_secret_is_too_long_for_windows() {
    let folder = Folder::new();
    let (disk, secret) = (folder.name("disk.raw,size=1M"), folder.name("secret"));
    for (len, noted) in [(16, false), (17, true)] {
        folder.write("secret", "s".repeat(len));
        let flags =
            ["serve", "--check", "--disk", &disk, "--chap-user", "alice", "--chap-secret-file", &secret];
        let outcome = programs!().target(flags);
        assert!(outcome.success(), "{outcome}");
        let note = outcome.stderr.lines().find(|line| line.contains("Windows"));
        assert_eq!(note.is_some_and(|note| note.contains("\"alice\"")), noted, "{outcome}");
    }
}

#[test]
fn get_lba_status_reports_partly_written_slab_as_mapped() {
    for extension in ["vhdx", "vhd"] {
        let folder = Folder::new();
        let [base, child] = ["base", "child"].map(|name| folder.name(&format!("{name}.{extension}")));
        programs!().target(["image", "create", "--size", "8M", &base]).expect_success();
        programs!().target(["image", "create", "--parent", &base, &child]).expect_success();
        let target = Target::serve(programs!(), ["--disk", &child]);
        let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
        assert!((0..3).any(|_| peer.is_ready(0)));
        assert_eq!(peer.write_blocks(0, 2048 + 64, &[7; 512], 512).status, 0);
        let word = |bytes: &[u8]| u32::from_be_bytes(bytes[..4].try_into().unwrap());
        assert_eq!(word(&peer.command_in(0, &[0x12, 1, 0xb0, 0, 255, 0], 255).data[28..]), 2048);
        let status = peer.command_in(0, &[0x9e, 0x12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0], 256).data;
        let runs: Vec<_> = status[8..].chunks(16).map(|run| (word(&run[8..]), run[12] == 0)).collect();
        assert_eq!(runs, [(2048, false), (2048, true), (6 * 2048, false)], "{extension}");
        peer.logout();
        target.stop();
    }
}
