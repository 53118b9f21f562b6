//! A LUN number must refer to the same disk for as long as an initiator that has seen the disk is logged in.

use lunkeep_tests::loopback::own_address;
use lunkeep_tests::wire::INITIATOR;

use super::*;

const IQN: &str = "iqn.2026-11.org.example:t";

fn configure(folder: &Folder, disks: &[&str], more: &str) -> std::path::PathBuf {
    let luns: Vec<_> = disks.iter().map(|name| format!("{{ path = '{name}.raw', size = '1M' }}")).collect();
    let head = format!("control = 'sock'\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\nname = '{IQN}'");
    folder.write("lab.toml", format!("{head}\nlun = [{}]\n{more}", luns.join(", ")))
}

fn start(folder: &Folder, more: &str) -> (Target, Peer) {
    let target = Target::configured(PROGRAMS, &configure(folder, &["a", "b", "c"], more), &[]);
    let mut peer = Peer::login(target.portal(), IQN, 1);
    assert!(peer.is_ready(0));
    (target, peer)
}

#[test]
fn reload_refuses_to_renumber_luns_while_logged_in() {
    let folder = Folder::new();
    let (target, _peer) = start(&folder, "");
    configure(&folder, &["a", "c"], "");
    for line in [&["reload"][..], &["reload", "--check"]] {
        let error = PROGRAMS.ctl_refused(&target, line);
        assert!(error.contains("knows LUN 1 as") && error.contains("number = N"), "{error}");
    }
    // Replacing disk `b` with `c` is also refused if the removal and the addition are separate reloads.
    configure(&folder, &["a"], "");
    PROGRAMS.ctl(&target, &["reload"]);
    configure(&folder, &["a", "c"], "");
    PROGRAMS.ctl_refused(&target, &["reload"]);
    configure(&folder, &["a", "b"], "");
    PROGRAMS.ctl(&target, &["reload"]);
    configure(&folder, &["a", "c"], "");
    PROGRAMS.ctl(&target, &["reload", "--force"]);
}

#[test]
fn read_only_disk_takes_a_known_number_only_as_the_next_medium_of_a_drive() {
    for (old, new, is_allowed) in
        [("", "", false), ("", ",removable", false), (",removable", ",removable", true)]
    {
        let (folder, portal) = (Folder::new(), own_address().to_string());
        let image = format!("{},ro{new}", folder.write("new.raw", vec![2; 1 << 20]).display());
        let (target, peer, _) = write_at_start(&folder, &[&portal], &format!("a.raw{old}"));
        PROGRAMS.ctl(&target, &["lun", "remove", "0", "--force"]);
        assert_eq!(PROGRAMS.try_ctl(&target, &["lun", "add", "--number", "0", &image]).success(), is_allowed);
        drop(peer);
        target.stop();

        let mut command = Command::new(PROGRAMS.target);
        command.args(["serve", "--json", "--iqn", IQN, "--listen", &portal, "--disk", &image]);
        command.env("LUNKEEP_RUNTIME_DIR", folder.file("run"));
        let target = Target::start(command);
        let mut peer = Peer::login(target.portal(), IQN, 1);
        assert!(peer.is_ready(0));
        assert_eq!(peer.read_blocks(0, 0, 1, 512).status == 0, is_allowed, "{old} {new}");
        peer.attach(0);
        assert_eq!(peer.read_blocks(0, 0, 1, 512).data[0], 2);
    }
}

#[test]
fn reload_refuses_to_remap_lun_of_logged_in_initiator() {
    let folder = Folder::new();
    let mask = |lun| format!("[[target.initiator]]\nname = '{INITIATOR}'\nluns = {{ 0 = {lun} }}\n");
    let (target, _peer) = start(&folder, &mask(1));
    configure(&folder, &["a", "b", "c"], &mask(2));
    assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains("knows LUN 0 as"));
}

#[test]
fn lun_add_does_not_reuse_number_known_to_open_session() {
    let folder = Folder::new();
    let (target, _peer) = start(&folder, "");
    let new = |name| format!("{},size=1M", folder.name(name));
    let add = |more: &[&str]| {
        PROGRAMS.ctl(&target, &[&["lun", "add"], more].concat())["lun"].as_str().unwrap().to_owned()
    };
    PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
    assert_eq!(add(&[&new("d.raw")]), format!("{IQN}/3"));
    assert!(
        PROGRAMS.ctl_refused(&target, &["lun", "add", "--number", "1", &new("e.raw")]).contains("--force")
    );
    assert!(!folder.file("e.raw").exists());
    assert_eq!(add(&[&new("b.raw")]), format!("{IQN}/1"), "a re-added disk must get its old LUN number");
    PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
    assert_eq!(add(&["--number", "1", "--force", &new("e.raw")]), format!("{IQN}/1"));
}

#[test]
fn lun_update_changes_options_of_added_and_configured_luns() {
    let folder = Folder::new();
    let (target, mut peer) = start(&folder, "");
    PROGRAMS.ctl(&target, &["lun", "add", &format!("{},size=1M", folder.name("d.raw"))]);
    let mut update = |options| {
        PROGRAMS.ctl(&target, &["lun", "update", "3", options]);
        assert!(peer.is_ready(3));
        let vendor = peer.command_in(3, &[0x12, 0, 0, 0, 36, 0], 36).data[8..16].to_vec();
        (String::from_utf8(vendor).unwrap(), peer.write_blocks(3, 0, &[7; 512], 512).status == 0)
    };
    assert_eq!(update("ro,vendor=OTHER,serial_width=30"), ("OTHER   ".into(), false));
    assert_eq!(update("ro=false"), ("OTHER   ".into(), true));
    assert_eq!(update("vendor="), ("LUNKEEP ".into(), true));
    PROGRAMS.ctl(&target, &["lun", "update", "0", "ro"]);
    assert!(peer.is_ready(0) && peer.write_blocks(0, 0, &[7; 512], 512).status != 0);
    let error = PROGRAMS.target(["ctl", "lun", "update", "3", "block=4096"]).expect_failure();
    assert!(error.contains("these can be updated: physical_block, no_unmap, ro,"), "{error}");
    PROGRAMS.ctl(&target, &["--save", "lun", "update", "3", "vendor=SAVED"]);
    assert!(std::fs::read_to_string(folder.file("lab.toml")).unwrap().contains("SAVED"));
}

#[test]
fn changed_lun_number_is_logged_at_startup() {
    let folder = Folder::new();
    for (disks, is_reported) in [(&["a", "b"][..], false), (&["b"], true), (&["b"], false)] {
        let target = Target::configured(PROGRAMS, &configure(&folder, disks, ""), &[]);
        if is_reported {
            target.wait_for_log(&format!("b.raw was LUN 1 of {IQN} and is LUN 0 now"));
        }
        assert_eq!(target.log().contains("was LUN"), is_reported);
        target.stop();
    }
}

#[test]
fn different_file_at_same_path_cannot_reuse_lun_number() {
    let folder = Folder::new();
    let (target, _peer) = start(&folder, "");
    PROGRAMS.ctl(&target, &["lun", "remove", "0"]);
    PROGRAMS.ctl(&target, &["lun", "remove", "1"]);
    std::fs::rename(folder.file("b.raw"), folder.file("a.raw")).unwrap();
    PROGRAMS.ctl_refused(&target, &["lun", "add", "--number", "0", &folder.name("a.raw")]);
    assert_eq!(PROGRAMS.ctl(&target, &["lun", "add", &folder.name("a.raw")])["lun"], format!("{IQN}/3"));
}

#[test]
fn reconnected_initiator_cannot_write_swapped_lun_until_rescan() {
    for readds_target in [false, true] {
        let folder = Folder::new();
        let (target, peer) = start(&folder, "");
        if readds_target {
            PROGRAMS.ctl(&target, &["target", "remove", IQN, "--within", "0"]);
            PROGRAMS.ctl(
                &target,
                &["target", "add", IQN, "--disk", &folder.name("a.raw"), "--disk", &folder.name("c.raw")],
            );
        } else {
            PROGRAMS.ctl(&target, &["session", "logout", "--target", IQN, "--within", "0"]);
            configure(&folder, &["a", "c"], "");
            PROGRAMS.ctl(&target, &["reload"]);
        }
        drop(peer);
        let write = |peer: &mut Peer, lun| {
            assert!(peer.is_ready(lun));
            peer.write_blocks(lun, 0, &[7; 512], 512).sense_code()
        };
        let mut peer = Peer::login(target.portal(), IQN, 1);
        assert_eq!([write(&mut peer, 0), write(&mut peer, 1)], [None, Some((5, 0x25, 0))]);
        // Logging in again must not make the swapped LUN 1 writable.
        let mut peer = Peer::login(target.portal(), IQN, 1);
        assert_eq!(write(&mut peer, 1), Some((5, 0x25, 0)));
        assert_eq!(std::fs::read(folder.file("c.raw")).unwrap()[0], 0);
        assert_eq!(
            write(&mut Peer::login(target.portal(), IQN, 2), 1),
            Some((5, 0x25, 0)),
            "a new ISID, as QEMU uses on reconnect, must not make the LUN writable"
        );
        let stranger =
            Peer::login_with(target.portal(), IQN, 3, &[("InitiatorName", "iqn.2026-11.org.example:new")]);
        assert_eq!(write(&mut stranger.unwrap(), 1), None, "a new initiator must be able to write");
        assert_eq!(peer.command_in(1, &[0x12, 0, 0, 0, 36, 0], 36).status, 0);
        assert_eq!(write(&mut peer, 1), None);
    }
}

#[test]
fn writes_fail_until_rescan_if_target_restarts_with_other_disk() {
    for logs_out in [false, true] {
        let folder = Folder::new();
        let portal = own_address().to_string();
        let start = |disks: &[&str]| {
            let text = std::fs::read_to_string(configure(&folder, disks, "")).unwrap();
            let config = folder.write("lab.toml", text.replace("127.0.0.1:0", &portal));
            let target =
                Target::configured(PROGRAMS, &config, &[("LUNKEEP_RUNTIME_DIR", &folder.name("run"))]);
            let mut peer = Peer::login(target.portal(), IQN, 1);
            assert!(peer.is_ready(0));
            (target, peer)
        };
        let (target, peer) = start(&["a"]);
        if logs_out {
            peer.logout();
        } else {
            drop(peer);
        }
        target.stop();
        let (_target, mut peer) = start(&["b"]);
        assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status == 0, logs_out);
        assert_eq!(peer.command_in(0, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], 8).status, 0);
        assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, 0);
    }
}

#[test]
fn login_appends_only_its_own_entries_and_they_survive_a_kill() {
    let (folder, portal) = (Folder::new(), own_address().to_string());
    let record = folder.file(&format!("state/initiators-{}.json", portal.replace(':', "-")));
    std::fs::create_dir(folder.file("state")).unwrap();
    let start = |first: usize| {
        let mut command = Command::new(PROGRAMS.target);
        command.args([
            "serve",
            "--json",
            "--listen",
            &portal,
            "--iqn",
            IQN,
            "--state",
            &folder.name("state"),
        ]);
        for number in first..first + 16 {
            command.args(["--disk", &folder.name(&format!("{number}.raw,size=1M"))]);
        }
        // One copy, so that a login waits for this one.
        command.env("LUNKEEP_RUNTIME_DIR", "");
        Target::start(command)
    };
    let login = |target: &Target, number: usize| {
        let name = format!("iqn.2026-11.org.example:n{number}");
        let mut peer = Peer::login_with(target.portal(), IQN, 1, &[("InitiatorName", &name)]).unwrap();
        assert!(peer.is_ready(0));
        peer
    };
    let target = start(0);
    let mut before = Vec::new();
    for number in 0..40 {
        drop(login(&target, number));
        let now = std::fs::read(&record).unwrap();
        assert!(now.starts_with(&before) && now.len() < before.len() + 4096, "login {number}");
        before = now;
    }
    // Each logout leaves stale entries, which would take 300 KB.
    (0..200).for_each(|_| login(&target, 40).logout());
    let len = record.metadata().unwrap().len();
    assert!(len < 2 * before.len() as u64 + 100_000, "{len} bytes");
    wait_until("the last session has ended", || {
        PROGRAMS.ctl(&target, &["session", "list"]).to_string().find(":n40").is_none()
    });
    let _present = login(&target, 41);
    target.kill();
    let target = start(1);
    for number in 0..43 {
        let is_admitted = login(&target, number).write_blocks(0, 0, &[7; 512], 512).status == 0;
        assert_eq!(is_admitted, [40, 42].contains(&number), "initiator {number}");
    }
}

#[test]
fn version_1_initiators_file_is_still_readable() {
    for fixture in ["fixtures/known-disks-1.json", "fixtures/known-disks-1-appended.json"] {
        refuses_write_after_start_with(fixture);
    }
}

fn refuses_write_after_start_with(fixture: &str) {
    let (folder, portal) = (Folder::new(), own_address().to_string());
    std::fs::create_dir(folder.file("state")).unwrap();
    let record = folder.file(&format!("state/initiators-{}.json", portal.replace(':', "-")));
    std::fs::copy(lunkeep_tests::foreign::root().join(fixture), record).unwrap();
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--listen", &portal, "--iqn", IQN, "--state", &folder.name("state")]);
    command.args(["--disk", &format!("{},size=1M", folder.name("new.raw"))]);
    let target = Target::start(command);
    let mut peer = Peer::login(target.portal(), IQN, 1);
    assert!(peer.is_ready(0));
    assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).sense_code(), Some((5, 0x25, 0)));
}

#[test]
fn changed_block_size_is_treated_as_disk_swap() {
    let folder = Folder::new();
    let (target, peer) = start(&folder, "");
    PROGRAMS.ctl(&target, &["lun", "remove", "0"]);
    let add = ["lun", "add", "--number", "0", &format!("{},block=4096", folder.name("a.raw"))];
    assert!(PROGRAMS.ctl_refused(&target, &add).contains("block size"));
    PROGRAMS.ctl(&target, &["session", "logout", "--target", IQN, "--within", "0"]);
    drop(peer);
    PROGRAMS.ctl(&target, &add);
    let mut peer = Peer::login(target.portal(), IQN, 2);
    assert!(peer.is_ready(0));
    assert_eq!(peer.write_blocks(0, 8, &[7; 4096], 4096).sense_code(), Some((5, 0x25, 0)));
}

#[test]
fn lun_rescan_applies_to_other_sessions_of_same_initiator() {
    let folder = Folder::new();
    let (target, peer) = start(&folder, "");
    let evict = || PROGRAMS.ctl(&target, &["session", "logout", "--target", IQN, "--within", "0"]);
    evict();
    drop(peer);
    configure(&folder, &["d", "e", "f"], "");
    PROGRAMS.ctl(&target, &["reload"]);
    let scan = |isid, lun| {
        let mut peer = Peer::login(target.portal(), IQN, isid);
        assert_eq!(peer.command_in(lun, &[0x12, 0, 0, 0, 36, 0], 36).status, 0);
        peer
    };
    // As QEMU does, follow the INQUIRY with MODE SENSE.
    let open = |isid, lun| {
        let mut peer = scan(isid, lun);
        assert!(peer.is_ready(lun));
        assert_eq!(peer.command_in(lun, &[0x1a, 0, 0x3f, 0, 4, 0], 4).status, 0);
        peer
    };
    let _drives = [open(2, 0), open(3, 1)];
    // The target must not conclude from these two sessions that the initiator has rescanned LUN 2. The first
    // logs out again, like `qemu-img info`. The second sends only INQUIRY, like `iscsi-ls`.
    open(4, 2).logout();
    drop(scan(6, 2));
    evict();
    let mut peer = Peer::login(target.portal(), IQN, 5);
    let writes =
        [0, 1, 2].map(|lun| peer.is_ready(lun) && peer.write_blocks(lun, 0, &[7; 512], 512).status == 0);
    assert_eq!(writes, [true, true, false]);
}

/// Serves `disk` on `portals`, creating it if necessary, and returns the status of a write through the last
/// portal.
fn write_at_start(folder: &Folder, portals: &[&str], disk: &str) -> (Target, Peer, u8) {
    let mut command = Command::new(PROGRAMS.target);
    command.args(["serve", "--json", "--iqn", IQN, "--state", &folder.name("state")]);
    command.args(["--disk", &format!("{},size=1M", folder.name(disk))]);
    command.args(portals.iter().flat_map(|portal| ["--listen", portal]));
    command.env("LUNKEEP_RUNTIME_DIR", folder.file("run"));
    let target = Target::start(command);
    let mut peer = Peer::login(portals.last().unwrap().parse().unwrap(), IQN, 1);
    assert!(peer.is_ready(0));
    let status = peer.write_blocks(0, 0, &[7; 512], 512).status;
    (target, peer, status)
}

#[test]
fn write_to_swapped_disk_is_refused_after_server_kill() {
    let (folder, portal) = (Folder::new(), own_address().to_string());
    let (target, _peer, status) = write_at_start(&folder, &[&portal], "a.raw");
    target.kill();
    assert_eq!([status, write_at_start(&folder, &[&portal], "b.raw").2], [0, 2]);
}

/// The initiator rescans after disk `b` has replaced disk `a`. The server is then killed and restarted with
/// `a`, and must refuse writes again.
#[test]
fn swap_back_to_original_disk_is_detected() {
    let (folder, portal) = (Folder::new(), own_address().to_string());
    write_at_start(&folder, &[&portal], "a.raw").0.kill();
    let (target, mut peer, status) = write_at_start(&folder, &[&portal], "b.raw");
    assert_eq!(peer.command_in(0, &[0x12, 0, 0, 0, 36, 0], 36).status, 0);
    assert_eq!([status, peer.write_blocks(0, 0, &[7; 512], 512).status], [2, 0]);
    target.kill();
    assert_eq!(write_at_start(&folder, &[&portal], "a.raw").2, 2);
}

#[test]
fn disk_swap_is_detected_after_portal_list_changes() {
    let (folder, [first, new, kept]) = (Folder::new(), [(); 3].map(|()| own_address().to_string()));
    let (target, peer, status) = write_at_start(&folder, &[&first, &kept], "a.raw");
    drop(peer);
    target.stop();
    assert_eq!([status, write_at_start(&folder, &[&new, &kept], "b.raw").2], [0, 2]);
}

#[test]
fn files_of_past_ports_are_removed_and_a_running_server_keeps_its_own() {
    let (folder, portal) = (Folder::new(), own_address().to_string());
    std::fs::create_dir(folder.file("state")).unwrap();
    for port in 1..=40 {
        let past = std::fs::File::open(folder.write(&format!("state/initiators-127.0.0.1-{port}.json"), ""));
        past.unwrap().set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(port)).unwrap();
    }
    let _running = write_at_start(&folder, &[&portal], "a.raw");
    let is_kept = |port: &u16| folder.file(&format!("state/initiators-127.0.0.1-{port}.json")).exists();
    assert!((1..=40).filter(is_kept).eq(25..=40));
    let own = folder.file(&format!("state/initiators-{}.json", portal.replace(':', "-")));
    // The login has waited for only one of the two copies.
    wait_until("the file is written", || own.exists());
    std::fs::remove_file(&own).unwrap();
    wait_until("the file is written again", || own.exists());
}

/// The server keeps `initiators-*.json` in both its runtime and its state directory. Either copy must
/// suffice.
#[test]
fn disk_swap_is_detected_despite_one_corrupt_state_file() {
    for damaged in ["run", "state"] {
        let (folder, portal) = (Folder::new(), own_address().to_string());
        let (target, peer, status) = write_at_start(&folder, &[&portal], "a.raw");
        drop(peer);
        target.stop();
        folder.write(&format!("{damaged}/initiators-{}.json", portal.replace(':', "-")), "damaged");
        assert_eq!([status, write_at_start(&folder, &[&portal], "b.raw").2], [0, 2], "{damaged}");
    }
}

/// Replaces the medium of LUN 0 with a new image.
fn insert(target: &Target, folder: &Folder, name: &str) {
    PROGRAMS.ctl(target, &["lun", "eject", "0", "--force"]);
    folder.write(name, vec![0; 1 << 20]);
    PROGRAMS.ctl(target, &["lun", "insert", "0", &folder.name(name), "--temporary"]);
}

#[test]
fn writes_for_an_inserted_medium_are_refused_after_a_restart() {
    let (folder, portal) = (Folder::new(), own_address().to_string());
    let (target, _peer, _) = write_at_start(&folder, &[&portal], "a.raw,removable");
    insert(&target, &folder, "b.raw");
    target.kill();
    let (target, mut peer, status) = write_at_start(&folder, &[&portal], "a.raw,removable");
    assert_eq!(status, 2);
    for name in ["b.raw", "c.raw"] {
        insert(&target, &folder, name);
        assert!(peer.is_ready(0));
        assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, 0, "{name}");
    }
}

#[test]
fn reader_that_missed_an_insert_needs_no_rescan() {
    let (folder, portal) = (Folder::new(), own_address().to_string());
    let (target, writer, _) = write_at_start(&folder, &[&portal], "a.raw,removable");
    writer.logout();
    let _reader = Peer::login(target.portal(), IQN, 1);
    PROGRAMS.ctl(&target, &["session", "logout", "--target", IQN, "--within", "0"]);
    insert(&target, &folder, "b.raw");
    let mut peer = Peer::login(target.portal(), IQN, 1);
    assert!(peer.is_ready(0));
    assert_eq!(peer.write_blocks(0, 0, &[7; 512], 512).status, 0);
}

#[test]
fn reload_refuses_to_replace_an_inserted_medium() {
    let folder = Folder::new();
    let text = std::fs::read_to_string(configure(&folder, &["a"], "")).unwrap();
    let with = |options| {
        folder.write("lab.toml", text.replace("size", &format!("removable = true, {options} size")))
    };
    let target = Target::configured(PROGRAMS, &with(""), &[]);
    let _peer = Peer::login(target.portal(), IQN, 1);
    insert(&target, &folder, "b.raw");
    PROGRAMS.ctl(&target, &["reload"]);
    with("write_through = true,");
    assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains("knows LUN 0 as an inserted medium"));
    insert(&target, &folder, "a.raw");
    PROGRAMS.ctl(&target, &["reload"]);
}

#[test]
fn export_of_an_inserted_medium_gets_its_number_back() {
    let folder = Folder::new();
    let (target, _peer, _) = write_at_start(&folder, &[&own_address().to_string()], "a.raw,removable");
    insert(&target, &folder, "b.raw");
    let other = "iqn.2026-11.org.example:other";
    PROGRAMS.ctl(&target, &["target", "add", other]);
    let _other_peer = Peer::login(target.portal(), other, 2);
    for _ in 0..2 {
        let added =
            PROGRAMS.ctl(&target, &["lun", "add", "--target", other, "--same-as", &format!("{IQN}/0")]);
        assert_eq!(added["lun"], format!("{other}/0"));
        PROGRAMS.ctl(&target, &["lun", "remove", &format!("{other}/0")]);
    }
}
