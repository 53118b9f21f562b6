//! The identities, reservations, claims and configuration of restored LUNs.

use std::io::{Read as _, Write as _};

use super::*;

const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const PREEMPT: u8 = 4;
const CONFLICT: u8 = 0x18;

fn restored(folder: &Folder, to: &str, flags: &str) -> Target {
    backup(folder, format!("restore dir --to {to} {flags}").trim());
    Target::configured(PROGRAMS, &folder.file(to).join("lab.toml"), &[])
}

fn lun_values(target: &Target, member: &str) -> Vec<Value> {
    let targets = target.document()["targets"].as_array().unwrap().iter();
    targets.flat_map(|own| own["luns"].as_array().unwrap()).map(|lun| lun[member].clone()).collect()
}

fn qemu_can_write(target: &Target) -> bool {
    let mut command = foreign::command("qemu-io");
    process::run(command.args(["-f", "raw", "-c", "write -P 9 0 4k", &target.url(0)]), TIMEOUT).success()
}

#[test]
fn node_fenced_after_backup_stays_fenced_after_restore() {
    check_node_fenced_after_backup_stays_fenced_after_restore(false);
}

#[test]
#[ignore = "system tier"]
fn node_fenced_after_backup_stays_fenced_after_restore_with_foreign_tools() {
    check_node_fenced_after_backup_stays_fenced_after_restore(true);
}

fn check_node_fenced_after_backup_stays_fenced_after_restore(uses_tools: bool) {
    let folder = Folder::new();
    folder.write("cd.iso", vec![7; 1 << 20]);
    let target = serve(&folder, &["a.vhdx,size=4M", "cd.iso,ro"]);
    let node = |target: &Target, isid| {
        let mut peer = Peer::login(target.portal(), &target.iqn(), isid);
        peer.is_ready(0);
        peer
    };
    // Backup 1 has no registrations. In backup 2, the reservation is held by the node that is fenced
    // afterwards.
    create(&folder, &target, "dir");
    let (mut victim, mut survivor) = (node(&target, 1), node(&target, 2));
    assert_eq!([victim.reserve_out(0, REGISTER, 0, 1, 1), victim.reserve_out(0, RESERVE, 1, 0, 1)], [0; 2]);
    create(&folder, &target, "dir");
    assert_eq!(
        [survivor.reserve_out(0, REGISTER, 0, 2, 1), survivor.reserve_out(0, PREEMPT, 2, 1, 1)],
        [0; 2]
    );
    assert_fails(&PROGRAMS.target_in(&folder, "backup restore dir --to new"), "still being served");
    assert!(!folder.file("new").exists());
    backup(&folder, "restore dir --to forced --force");
    let identities = [lun_values(&target, "naa"), lun_values(&target, "serial")];
    drop((victim, survivor));
    target.stop();

    let has_qemu = uses_tools && foreign::available_for("QEMU as a client", &["qemu-io"]);
    for (to, flags) in [("one", "--backup 1"), ("two", "")] {
        restored(&folder, to, flags).kill();
        let target = Target::configured(PROGRAMS, &folder.file(to).join("lab.toml"), &[]);
        assert_eq!([lun_values(&target, "naa"), lun_values(&target, "serial")], identities);
        let mut victim = node(&target, 1);
        assert_eq!(victim.write_blocks(0, 0, &[1; 512], 512).sense_code(), Some((7, 0x44, 1)));
        assert_ne!(victim.reserve_out(0, REGISTER, 0, 1, 1), 0);
        assert!(!has_qemu || !qemu_can_write(&target));
        PROGRAMS
            .initiator_in(&folder, &["pr", "replace-lost", &target.url(0), "--key", "2", "--type", "1"])
            .expect_success();
        victim.is_ready(0);
        assert_eq!(victim.write_blocks(0, 0, &[1; 512], 512).status, CONFLICT);
        drop(victim);
        Model::new(0, 4).assert_served(&target);
        Model { bytes: vec![7; 1 << 20], ..Model::new(1, 0) }.assert_served(&target);
        target.stop();
    }
    let target = restored(&folder, "advised", "");
    let url = target.url(0);
    let read = ["read", &url, "--length", "512", "-o", &folder.name("block")];
    for command in [&read[..], &["pr", "keys", &url]] {
        let refusal = PROGRAMS.initiator_in(&folder, command).expect_failure();
        assert!(refusal.contains("`claim URL --release --force`"), "{refusal}");
    }
    PROGRAMS.initiator_in(&folder, &["claim", &url, "--release", "--force"]).expect_success();
    assert_eq!(node(&target, 1).write_blocks(0, 0, &[1; 512], 512).status, 0);
    target.stop();

    let target = restored(&folder, "cleared", "--clear-reservations");
    assert!(!has_qemu || qemu_can_write(&target));
    assert_eq!(node(&target, 1).write_blocks(0, 0, &[1; 512], 512).status, 0);
    target.stop();
    assert_fails(&PROGRAMS.target_in(&folder, "backup restore dir --to cleared"), "is not empty");
}

#[test]
fn only_a_lun_with_nothing_but_a_coordinator_record_is_restored_as_a_coordinator() {
    let folder = Folder::new();
    let mut record = [0; 512];
    record[..8].copy_from_slice(b"LKCOORD1");
    let target = serve(&folder, &["coordinator.vhdx,size=4M", "reused.vhdx,size=4M"]);
    let mut peer = target.login(1);
    for (lun, lba) in [(0, 0), (1, 0), (1, 8191)] {
        peer.is_ready(lun);
        assert_eq!(peer.write_blocks(lun, lba, &record, 512).status, 0);
    }
    drop(peer);
    create(&folder, &target, "dir");
    target.stop();

    for (to, flags, expected) in
        [("same", "", [Some(record), None]), ("copy", "--new-identities", [Some([0; 512]), Some(record)])]
    {
        let target = restored(&folder, to, flags);
        let first_blocks = [0, 1].map(|lun| {
            let output = folder.name(&format!("{to}-{lun}"));
            let read =
                PROGRAMS.initiator_in(&folder, &["read", &target.url(lun), "-o", &output, "--length", "512"]);
            read.success().then(|| <[u8; 512]>::try_from(fs::read(output).unwrap()).unwrap())
        });
        assert_eq!(first_blocks, expected, "{to}");
        target.stop();
    }
}

#[test]
fn claim_epoch_is_not_reused_after_restore() {
    for layout in ["whole-disk", "last-mib"] {
        let folder = Folder::new();
        let claim = |target: &Target, more: &[&str]| {
            let line = ["claim", &target.url(0), "--state", &folder.name("initiator"), "--layout", layout];
            PROGRAMS.initiator([&line[..], more, &["--", "sh", "-c", "echo $LUNKEEP_EPOCH"]].concat())
        };
        let epoch = |outcome: Outcome| {
            outcome.expect_success().lines().find_map(|line| line.parse::<u32>().ok()).unwrap()
        };
        let target = serve(&folder, &["a.vhdx,size=4M"]);
        epoch(claim(&target, &[]));
        create(&folder, &target, "dir");
        let later = epoch(claim(&target, &[]));
        target.stop();
        let target = restored(&folder, "new", "");
        assert!(claim(&target, &[]).expect_failure().contains("--force"));
        assert!(epoch(claim(&target, &["--force"])) > later, "{layout}");
        target.stop();
    }
}

#[test]
fn restore_reproduces_running_configuration() {
    let folder = Folder::new();
    let secret = folder.write("alice.secret", "correct horse battery\n");
    folder.write("token", "0123456789abcdef");
    fs::create_dir(folder.file("other")).unwrap();
    let config = r#"
        state = "state"
        chap_algorithms = ["md5", "sha3-256"]
        portal = [{ listen = "127.0.0.1:0", group = 7 }]
        web = { listen = "127.0.0.1:0", token_file = "token" }
        limits = { queue_depth = 17, session_memory = "32M", drain_timeout = 7 }
        reservations = { cold_reset = "nobody" }
        discovery = { chap = [{ user = "finder", secret_env = "FINDER" }], allow_from = ["127.0.0.0/8"] }
        [[target]]
        name = "iqn.2026-11.org.example:a"
        alias = "First"
        portal_groups = [7]
        login = { max_burst_length = 65536 }
        chap = [{ user = "alice", secret_file = "alice.secret" }]
        lun = [{ path = "a.vhdx", size = "4M", serial = "A-0", vendor = "ACME" }, { path = "gone.vhdx", size = "4M" }]
        initiator = [{ name = "iqn.2026-11.org.example:node", luns = { 0 = 0, 5 = 1 }, read_only = [5] }]
        [[target]]
        name = "iqn.2026-11.org.example:b"
        lun = [{ same_as = "iqn.2026-11.org.example:a/0" }]
    "#;
    let target = Target::configured(
        PROGRAMS,
        &folder.write("lab.toml", config),
        &[("FINDER", "a secret for finding")],
    );
    let added = format!("{},size=8M", folder.name("other/a.vhdx"));
    PROGRAMS.ctl(&target, &["lun", "add", "--target", "iqn.2026-11.org.example:b", &added]);
    PROGRAMS.ctl(&target, &["lun", "limit", "iqn.2026-11.org.example:a/0", "--iops", "500"]);
    let created = create(&folder, &target, "dir --exclude iqn.2026-11.org.example:a/1");
    assert!(modes(&created).len() == 2 && created["notes"].to_string().contains("[web]"), "{created}");

    // `/v1/backups/capture` returns secrets, so it must be refused over TCP even with a valid token.
    let web = target.document()["web"].as_str().unwrap().trim_start_matches("http://").trim_end_matches('/');
    let (mut stream, mut reply) = (std::net::TcpStream::connect(web).unwrap(), String::new());
    let head =
        "POST /v1/backups/capture HTTP/1.0\r\nAuthorization: Bearer 0123456789abcdef\r\nContent-Length: 21";
    write!(stream, "{head}\r\n\r\n{{\"series\":\"00000000\"}}").unwrap();
    stream.read_to_string(&mut reply).unwrap();
    assert!(reply.contains(" 403 "), "{reply}");

    let copy = restored(&folder, "copy", "--new-identities --listen 127.0.0.1:0");
    for member in ["naa", "serial"] {
        assert!(lun_values(&copy, member).iter().all(|own| !lun_values(&target, member).contains(own)));
    }
    assert!(Peer::login_with(copy.portal(), "iqn.2026-11.org.example:b", 1, &[]).is_err());
    copy.stop();
    target.stop();

    let target = restored(&folder, "new", "--clear-reservations");
    let url = format!("iscsi://alice@{}/iqn.2026-11.org.example:a/0", target.portal());
    let login =
        ["--initiator-name", "iqn.2026-11.org.example:node", "--chap-secret-file", secret.to_str().unwrap()];
    let seen = PROGRAMS.info(&folder, &url, &login);
    assert!(seen["device"]["serial"] == "A-0" && seen["session"]["target_alias"] == "First", "{seen}");
    assert_eq!(lun_values(&target, "size"), [4 * MIB, 4 * MIB, 8 * MIB]);
    let text = fs::read_to_string(folder.file("new/lab.toml")).unwrap();
    for part in [
        "queue_depth = 17",
        "\"nobody\"",
        "iops = 500",
        "ACME",
        "65536",
        "127.0.0.0/8",
        "sha3-256",
        "group = 7",
    ] {
        assert!(text.contains(part) && !text.contains("horse"), "{part}: {text}");
    }
    for name in ["dir", "dir/backup-1.json", "dir/1-a.vhdx", "new", "new/lab.toml.secrets/1", "new/a.vhdx"] {
        assert_eq!(folder.file(name).metadata().unwrap().mode() & 0o77, 0, "{name}");
    }
    target.stop();
}

#[test]
fn original_and_restored_lun_cannot_be_served_together() {
    let folder = Folder::new();
    let command = |line: &str| {
        let mut command = Command::new(PROGRAMS.target);
        command
            .args(line.split(' '))
            .current_dir(folder.path())
            .env("LUNKEEP_RUNTIME_DIR", folder.file("run"));
        command
    };
    let refused = |line: &str, reason: &str| assert_fails(&process::run(&mut command(line), TIMEOUT), reason);
    fs::create_dir(folder.file("lab")).unwrap();
    let target = serve(&folder, &["lab/a.vhdx,size=4M"]);
    create(&folder, &target, "dir");
    target.stop();

    fs::rename(folder.file("lab"), folder.file("moved")).unwrap();
    let moved = Target::start(command("serve --json --listen 127.0.0.1:0 --disk moved/a.vhdx"));
    refused("backup restore dir --to one", "still being served");
    for line in ["one --force", "two --force", "copy --new-identities"] {
        process::run(&mut command(&format!("backup restore dir --to {line}")), TIMEOUT).expect_success();
    }
    refused("serve one/lab.toml", "was restored from a backup");
    Target::start(command("serve --json copy/lab.toml")).stop();
    PROGRAMS.ctl(&moved, &["lun", "remove", "0"]);

    let one = Target::start(command("serve --json one/lab.toml"));
    refused("backup restore dir --to three", "still being served");
    refused("serve two/lab.toml", "was restored from a backup");
    let add = ["lun", "add", &folder.name("moved/a.vhdx")];
    assert!(PROGRAMS.ctl_refused(&moved, &add).contains("was restored from a backup"));
    one.kill();
    PROGRAMS.ctl(&moved, &add);
    moved.stop();
}
