//! Tests of `import`: how the imported configuration looks to initiators, and which files the command writes
//! or refuses to write.

use super::identity::designators;
use super::*;

const GUARDED: &str = "iqn.2026-11.org.example:guarded";
const ONE: &str = "iqn.2026-11.org.example:one";
const OTHER: &str = "iqn.2026-11.org.example:other";

fn prepare(folder: &Folder, name: &str) -> String {
    for image in ["a.img", "b.vhdx", "c.img", "d.img"] {
        folder.write(image, vec![image.as_bytes()[0]; 1 << 20]);
    }
    let fixture = lunkeep_tests::foreign::root().join("fixtures/import").join(name);
    let text = std::fs::read_to_string(fixture).unwrap().replace("@DIR@", folder.path().to_str().unwrap());
    folder.write(name, text).to_str().unwrap().into()
}

fn import(folder: &Folder, input: &str) -> Outcome {
    PROGRAMS.target(["import", input, "--listen", "127.0.0.1:0", "-o", &folder.name("lab.toml")])
}

fn start(folder: &Folder, name: &str) -> Target {
    let outcome = import(folder, &prepare(folder, name));
    assert!(outcome.success() && outcome.stderr.contains("reservations are not carried over"), "{outcome}");
    Target::configured(PROGRAMS, &folder.file("lab.toml"), &[])
}

fn login(target: &Target, name: &str, initiator: &str, secret: Option<&str>) -> Option<Peer> {
    let keys = [("InitiatorName", initiator)];
    match secret {
        Some(secret) => Peer::login_as(target.portal(), name, 1, ("alice", secret), &keys).ok(),
        None => Peer::login_with(target.portal(), name, 1, &keys).ok(),
    }
}

/// For each LUN: its number, its first byte, its block size, and `rw` or `ro`.
fn describe_luns(peer: &mut Peer) -> Vec<String> {
    let describe = |lun| {
        peer.is_ready(lun).then_some(())?;
        let capacity = peer.command_in(lun, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).data;
        let block = u16::from_be_bytes([capacity[6], capacity[7]]);
        let data = peer.read_blocks(lun, 0, 1, block.into()).data;
        let access = if peer.write_blocks(lun, 0, &data, block.into()).status == 0 { "rw" } else { "ro" };
        Some(format!("{lun} {} {block} {access}", char::from(data[0])))
    };
    (0..6).filter_map(describe).collect()
}

fn has_write_cache(peer: &mut Peer, lun: u8) -> bool {
    peer.command_in(lun, &[0x1a, 8, 8, 0, 255, 0], 255).data[6] & 4 != 0
}

#[test]
fn import_from_lio_preserves_luns_and_access_rules() {
    let folder = Folder::new();
    let target = start(&folder, "saveconfig.json");
    for (initiator, secret) in [(OTHER, Some("wonder")), (ONE, Some("wander")), (ONE, None)] {
        assert!(login(&target, GUARDED, initiator, secret).is_none(), "{initiator} {secret:?}");
    }
    let mut peer = login(&target, GUARDED, ONE, Some("wonder")).unwrap();
    assert_eq!(describe_luns(&mut peer), ["0 b 4096 ro", "4 a 512 rw"]);
    assert_eq!(
        designators(&mut peer, 0),
        ["1:LIO-ORG FILEIO:Lab-Disk-01", "3:6001405abd0100000000000000000000"]
    );
    let first = [
        "1:LIO-ORG first-with-a-lo:f40c9f31-1ed7-4056-8526-d041925281d2",
        "3:6001405f40c9f311ed740568526d0419",
    ];
    assert_eq!(designators(&mut peer, 4), first);
    assert_eq!([0, 4].map(|lun| has_write_cache(&mut peer, lun)), [false, true]);

    let mut peer = login(&target, "iqn.2026-11.org.example:open", OTHER, None).unwrap();
    assert_eq!(describe_luns(&mut peer), ["2 a 512 ro"]);
    assert_eq!(designators(&mut peer, 2), first);
}

#[test]
fn import_from_tgt_preserves_luns_and_access_rules() {
    let folder = Folder::new();
    let target = start(&folder, "targets.conf");
    for (initiator, secret) in [(OTHER, Some("wonder")), (ONE, None)] {
        assert!(login(&target, GUARDED, initiator, secret).is_none(), "{initiator} {secret:?}");
    }
    let mut peer = login(&target, GUARDED, ONE, Some("wonder")).unwrap();
    assert_eq!(describe_luns(&mut peer), ["1 a 512 rw", "2 b 512 rw"]);
    assert_eq!(
        designators(&mut peer, 2),
        ["1:IET     00010002", "3:60000000000000000e00000000010002", "3:3000000100000002"]
    );
    assert!(has_write_cache(&mut peer, 2));

    let mut peer = login(&target, "iqn.example.open", OTHER, None).unwrap();
    assert_eq!(describe_luns(&mut peer), ["1 d 512 rw", "5 c 4096 ro"]);
    assert_eq!(designators(&mut peer, 5)[1..], ["3:67d8031bc043960a62f03b35fd57185f", "3:3000000200000005"]);
    assert!(!has_write_cache(&mut peer, 1));
}

#[test]
fn import_keeps_secrets_private_and_overwrites_no_files() {
    let folder = Folder::new();
    let input = prepare(&folder, "targets.conf");
    let outcome = import(&folder, &input);
    let text = std::fs::read_to_string(folder.file("lab.toml")).unwrap();
    assert!(!format!("{outcome}{text}").contains("wonder"), "{outcome}{text}");
    let mode = |name| folder.file(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("lab.toml.secrets"), mode("lab.toml.secrets/1-alice")), (0o700, 0o600));

    folder.write("lab.toml", "mine");
    assert!(import(&folder, &input).expect_failure().contains("exists already"));
    assert_eq!(std::fs::read(folder.file("lab.toml")).unwrap(), b"mine");
    std::fs::remove_file(folder.file("lab.toml")).unwrap();
    assert!(import(&folder, &input).expect_failure().contains("lab.toml.secrets"));
    assert!(folder.file("lab.toml.secrets/1-alice").exists() && !folder.file("lab.toml").exists());
}

#[test]
fn failed_import_lists_all_errors_and_writes_nothing() {
    let folder = Folder::new();
    let input = prepare(&folder, "targets.conf");
    let good = std::fs::read_to_string(&input).unwrap();
    let bad = good.replace("initiator-address", "initiator_address").replace("lun 5", "device-type tape");
    // The second case uses one secret for both CHAP directions, which is detected only when the generated
    // configuration is validated.
    for (text, causes) in [
        (bad, &["targets.conf:7: `initiator_address`", "targets.conf:15: device-type tape"][..]),
        (good.replace("incominguser", "outgoinguser bob wonder\nincominguser"), &["would be invalid"]),
    ] {
        folder.write("targets.conf", text);
        let outcome = import(&folder, &input);
        assert!(
            outcome.code() == Some(1) && causes.iter().all(|cause| outcome.stderr.contains(cause)),
            "{outcome}"
        );
        assert!(!folder.file("lab.toml").exists() && !folder.file("lab.toml.secrets").exists());
    }
}

#[test]
fn import_takes_a_file_for_qcow2_only_if_name_and_content_agree() {
    let folder = Folder::new();
    let header = [&b"QFI\xfb\0\0\0\x03"[..], &[0; 504]].concat();
    let files = [("a.qcow2", &header[..]), ("b.img", &header), ("c.qcow2", &[0; 512])];
    let stores =
        files.map(|(name, content)| format!("backing-store {}\n", folder.write(name, content).display()));
    folder.write("targets.conf", format!("<target {GUARDED}>\n{}</target>\n", stores.concat()));
    let outcome = import(&folder, &folder.name("targets.conf"));
    assert_eq!(outcome.stderr.matches("the disk inside this qcow2 image").count(), 1, "{outcome}");
    let config = std::fs::read_to_string(folder.file("lab.toml")).unwrap();
    let formats = Vec::from_iter(config.lines().filter_map(|line| line.strip_prefix("format = ")));
    assert_eq!(formats, ["\"qcow2\"", "\"raw\"", "\"raw\""]);
}
