//! The check that guards every loss, and the refusals as data.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;

use lunkeep_tests::http::Door;
use lunkeep_tests::mount::Mount;
use lunkeep_tests::process::run;
use lunkeep_tests::report::skip;
use lunkeep_tests::served::Served;
use serde_json::json;

use super::*;

const A: &str = "iqn.2026-11.org.example:a";
const B: &str = "iqn.2026-11.org.example:b";
const FIRST: &str = "iqn.2026-11.org.example:first";
const SECOND: &str = "iqn.2026-11.org.example:second";
const CONFIG: &str = "\
portal = [{ listen = '127.0.0.1:0' }]
[[target]]
name = 'iqn.2026-11.org.example:a'
lun = [{ number = 0, path = 'a.vhdx', size = '4M' }, { number = 1, path = 'b.raw', size = '1M', removable = true }]
";
const WRITE_PROTECTED: Option<(u8, u8, u8)> = Some((7, 0x27, 0));

fn serve() -> Served {
    Served::configured(PROGRAMS, Folder::new(), CONFIG)
}

/// The body of the refusal that `request` gets.
#[track_caller]
fn refusal(served: &Served, route: &str, request: &Value) -> Value {
    let reply = Door::Socket(served.target.socket()).ask("POST", route, Some(&request.to_string()));
    assert_eq!(reply.status, 409, "{}", reply.body);
    reply.json()
}

#[track_caller]
fn write(peer: &mut Peer, lun: u8) -> Option<(u8, u8, u8)> {
    assert!(peer.is_ready(lun));
    peer.write_blocks(lun, 0, &[7; 512], 512).sense_code()
}

/// Logs `name` in to `target`.
fn login(served: &Served, target: &str, name: &str) -> Peer {
    Peer::login_with(served.target.portal(), target, 1, &[("InitiatorName", name)]).unwrap()
}

/// Runs the first command that the message of `outcome` has in backquotes.
#[track_caller]
fn run_advice(served: &Served, outcome: &Outcome) {
    let command = outcome.stderr.split('`').nth(1).unwrap_or_else(|| panic!("{outcome}"));
    let programs = Path::new(PROGRAMS.target);
    served.folder.shell(&command.replacen("lunkeep-target", &programs.to_string_lossy(), 1));
}

#[test]
fn no_change_drops_the_only_copy_of_a_deleted_image() {
    let served = serve();
    let mut peer = login(&served, A, FIRST);
    assert_eq!(write(&mut peer, 0), None);
    peer.logout();
    fs::remove_file(served.folder.file("a.vhdx")).unwrap();
    served.folder.write("lab.toml", CONFIG.replace("{ number = 0, path = 'a.vhdx', size = '4M' }, ", ""));
    let changes = [
        ("/v1/luns/remove", json!({ "lun": "0" })),
        ("/v1/targets/remove", json!({ "name": A })),
        ("/v1/reload", json!({})),
        ("/v1/stop", json!({})),
    ];
    for (route, request) in changes {
        let refusal = refusal(&served, route, &request);
        assert_eq!([&refusal["code"], &refusal["overridden_by"]], ["only-copy", "force"], "{route}");
    }
    served.folder.write("lab.toml", CONFIG);
    run_advice(&served, &PROGRAMS.try_ctl(&served.target, &["lun", "remove", "0"]));
    served.ctl("lun remove 0");
    served.ctl(&format!("lun add {} --number 0", served.folder.name("a-rescued.vhdx")));
    let mut peer = login(&served, A, FIRST);
    peer.attach(0);
    assert_eq!(peer.read_blocks(0, 0, 1, 512).data, [7; 512]);
}

#[test]
fn writing_host_is_cut_off_only_by_name_or_by_force() {
    let served = serve();
    let mut peer = login(&served, A, FIRST);
    served.ctl("access others allow");
    assert_eq!(write(&mut peer, 0), None);
    let changes = [
        ("/v1/luns/remove", json!({ "lun": "0" })),
        ("/v1/targets/remove", json!({ "name": A })),
        ("/v1/luns/update", json!({ "lun": "0", "read_only": true })),
        ("/v1/access", json!({ "others": "deny" })),
        ("/v1/access", json!({ "others": "read-only" })),
        ("/v1/access", json!({ "allow_from": ["192.0.2.1"] })),
    ];
    for (route, request) in changes {
        assert_eq!(refusal(&served, route, &request)["code"], "hosts-cut-off", "{request}");
        assert_eq!(write(&mut peer, 0), None);
    }
    // It has not written to this one.
    served.ctl("lun remove 1");
    let preview = served.ctl("lun update 0 ro --force --dry-run");
    assert_eq!(
        [&preview["hosts"][0]["initiator"], &preview["hosts"][0]["has_written"]],
        [&json!(FIRST), &json!(true)]
    );
    assert_eq!(write(&mut peer, 0), None);
    served.ctl(&format!("access allow {FIRST} --read-only"));
    assert_eq!(write(&mut peer, 0), WRITE_PROTECTED);
}

#[test]
fn admitting_a_second_host_does_not_evict_the_first() {
    let served = serve();
    let mut peer = login(&served, A, FIRST);
    assert_eq!(
        refusal(&served, "/v1/access", &json!({ "set_initiators": [{ "name": SECOND }] }))["code"],
        "hosts-cut-off"
    );
    run_advice(&served, &PROGRAMS.try_ctl(&served.target, &["access", "allow", SECOND]));
    served.ctl(&format!("access allow {SECOND}"));
    assert_eq!(write(&mut peer, 0), None);
}

#[test]
fn golden_image_with_the_name_of_a_snapshot_is_not_deleted() {
    let folder = Folder::new();
    PROGRAMS.target_in(&folder, "image create vm.base.vhdx --size 4M").expect_success();
    let disk = format!("{},from={}", folder.name("vm.vhdx"), folder.name("vm.base.vhdx"));
    let served = Served::start(PROGRAMS, folder, &["--disk", &disk]);
    served.refused("snapshot delete base");
    served.ctl("lun detach 0");
    served.ctl("lun delete 0");
    assert!(served.folder.file("vm.base.vhdx").exists());
}

#[test]
fn disk_cannot_take_a_name_of_lunkeeps_own_files() {
    let served = serve();
    for name in ["c.raw.lunkeep", "a.vhdx.lunkeep/d.raw"] {
        let path = served.folder.name(name);
        assert_eq!(
            refusal(&served, "/v1/luns", &json!({ "path": path, "size": 4096, "format": "raw" }))["code"],
            "reserved-name"
        );
        assert_eq!(
            refusal(&served, "/v1/luns/rename", &json!({ "lun": "1", "path": path }))["code"],
            "reserved-name"
        );
    }
}

#[test]
fn file_name_changes_neither_the_refusal_nor_its_command() {
    let served = serve();
    let path = served.folder.name("it's; use --force $HOME.raw");
    PROGRAMS.ctl(&served.target, &["lun", "add", &format!("{path},size=1M"), "--number", "5"]);
    let refusal = refusal(&served, "/v1/luns/snapshot", &json!({ "lun": "5" }));
    assert_eq!([&refusal["code"], &refusal["overridden_by"]], [&json!("unsupported"), &Value::Null]);
    run_advice(&served, &PROGRAMS.try_ctl(&served.target, &["lun", "snapshot", "5"]));
    served.ctl("lun snapshot 5");
}

#[test]
fn write_protection_belongs_to_one_export_and_is_saved() {
    let served = serve();
    served.ctl(&format!("target add {B}"));
    served.ctl(&format!("lun add --target {B} --same-as {A}/0 --read-only"));
    let writes = |served: &Served| {
        [A, B].map(|target| {
            let mut peer = login(served, target, FIRST);
            let result = write(&mut peer, 0);
            peer.logout();
            result
        })
    };
    assert_eq!(writes(&served), [None, WRITE_PROTECTED]);
    served.ctl(&format!("lun update {A}/0 ro"));
    served.ctl(&format!("lun update {B}/0 ro=false"));
    assert_eq!(writes(&served), [WRITE_PROTECTED, None]);
    assert_eq!(writes(&served.restart(|_| {})), [WRITE_PROTECTED, None]);
}

#[test]
fn inserted_medium_is_saved_unless_it_is_temporary() {
    let mut served = serve();
    let medium = served.folder.write("medium.raw", [0; 4096]);
    for (flag, loaded) in [(" --temporary", served.folder.file("b.raw")), ("", medium.clone())] {
        served.ctl("lun eject 1");
        served.ctl(&format!("lun insert 1 {}{flag}", medium.display()));
        served = served.restart(|_| {});
        assert_eq!(served.ctl("status")["targets"][0]["luns"][1]["path"], json!(loaded));
    }
}

#[test]
fn change_that_alters_no_saved_setting_does_not_need_the_file() {
    let served = serve();
    served.ctl(&format!("lun add {},size=1M --number 7 --temporary", served.folder.name("c.raw")));
    served.folder.write("lab.toml", "[[");
    served.ctl("lun limit 7 --iops 5");
    served.ctl("lun remove 7");
    assert_eq!(refusal(&served, "/v1/luns/remove", &json!({ "lun": "1" }))["code"], "cannot-save");
}

#[test]
fn failed_start_creates_no_image_and_keeps_the_state_of_a_missing_one() {
    let served = Served::disk(PROGRAMS, "a.raw,size=1M");
    let naa = served.ctl("status")["targets"][0]["luns"][0]["naa"].take();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let served = served.restart(|folder| {
        fs::rename(folder.file("a.raw"), folder.file("away")).unwrap();
        let failures = [
            format!("--listen {}", taken.local_addr().unwrap()),
            "--listen 127.0.0.1:0 --control nowhere/c.sock".into(),
        ];
        for flags in failures {
            assert_eq!(
                PROGRAMS.target_in(folder, &format!("serve --disk a.raw,size=1M {flags}")).code(),
                Some(1)
            );
            assert!(!folder.file("a.raw").exists());
        }
        fs::rename(folder.file("away"), folder.file("a.raw")).unwrap();
    });
    assert_eq!(served.ctl("status")["targets"][0]["luns"][0]["naa"], naa);
}

#[test]
fn reset_of_a_lab_spares_the_disks_outside_its_directory() {
    let outside = Folder::new();
    let served = serve();
    served.ctl(&format!("lun add {},size=1M", outside.name("c.raw")));
    let identities =
        |served: &Served| [0, 2].map(|lun| served.ctl("status")["targets"][0]["luns"][lun]["naa"].take());
    let before = identities(&served);
    let served = served
        .restart(|folder| drop(PROGRAMS.target_in(folder, "image state reset lab.toml").expect_success()));
    let after = identities(&served);
    assert!(after[0] != before[0] && after[1] == before[1]);
}

#[test]
fn state_is_no_more_open_than_its_image() {
    let served = serve().restart(|folder| {
        folder.shell("chmod 600 a.vhdx && chmod -R a+rwX a.vhdx.lunkeep");
    });
    for name in ["a.vhdx.lunkeep", "a.vhdx.lunkeep/identity.json"] {
        assert_eq!(served.folder.file(name).metadata().unwrap().permissions().mode() & 0o077, 0, "{name}");
    }
}

#[test]
fn missing_portal_address_is_reported_while_the_others_serve() {
    // RFC 5737 reserves this address, so no host has it.
    let flags = ["--listen", "192.0.2.7:0", "--allow-from", "127.0.0.1", "--disk"];
    let folder = Folder::new();
    let disk = folder.name("a.raw,size=1M");
    let served = Served::start(PROGRAMS, folder, &[&flags[..], &[&disk]].concat());
    assert_eq!(write(&mut served.target.login(1), 0), None);
    assert!(served.ctl("status")["warnings"][0].as_str().unwrap().contains("192.0.2.7"));
}

#[test]
#[ignore = "system tier"] // Needs root, to act as another user.
fn target_without_a_rule_admits_no_other_local_user() {
    const NOBODY: u32 = 65534;
    if !rustix::process::geteuid().is_root() {
        return skip("target_without_a_rule_admits_no_other_local_user", "needs root");
    }
    let served = serve();
    let home = Folder::new();
    let initiator = home.file("lunkeep-initiator");
    fs::copy(PROGRAMS.initiator, &initiator).unwrap();
    chown(home.path(), Some(NOBODY), None).unwrap();
    let is_admitted = || {
        let mut command = Command::new(&initiator);
        command.env_clear().env("HOME", home.path()).uid(NOBODY).gid(NOBODY);
        run(command.args(["read", &served.target.url(0), "--length", "512", "-o", "-"]), TIMEOUT).success()
    };
    assert!(!is_admitted());
    assert_eq!(write(&mut served.target.login(1), 0), None);
    served.ctl("access from 127.0.0.1");
    assert!(is_admitted());
}

#[test]
fn deleted_medium_is_not_ejected_and_its_rescue_spares_the_replacement() {
    let served = serve();
    fs::rename(served.folder.write("other.raw", [1; 4096]), served.folder.file("b.raw")).unwrap();
    assert_eq!(refusal(&served, "/v1/luns/eject", &json!({ "lun": "1" }))["code"], "only-copy");
    let converted = served.ctl(&format!("lun convert 1 {}", served.folder.name("c.vhdx")));
    assert_eq!([&converted["rescued"], &converted["leftovers"]], [&json!(true), &json!([])]);
}

#[test]
#[ignore = "system tier"] // Needs root and a loop device.
fn disk_does_not_move_below_a_missing_mount() {
    let served = Served::configured(PROGRAMS, Folder::new(), &format!("state = 'state'\n{CONFIG}"));
    let Some(mount) = Mount::ext4(&served.folder, &served.folder.name("fs.img")) else { return };
    let path = mount.name("c.vhdx");
    served.ctl(&format!("lun add {path},size=4M --number 5"));
    served.ctl("lun remove 5");
    drop(mount);
    for route in ["/v1/luns/convert", "/v1/luns/rename"] {
        assert_eq!(refusal(&served, route, &json!({ "lun": "0", "path": path }))["code"], "state-conflict");
    }
}

#[test]
fn disk_that_has_become_read_only_is_still_the_only_copy() {
    let served = serve();
    served.ctl("lun update 0 ro");
    let iso = served.folder.write("c.iso", [0; 4096]);
    served.ctl(&format!("lun add {},ro --number 5", iso.display()));
    fs::remove_file(served.folder.file("a.vhdx")).unwrap();
    fs::remove_file(iso).unwrap();
    assert_eq!(refusal(&served, "/v1/luns/remove", &json!({ "lun": "0" }))["code"], "only-copy");
    // Nobody could write to this one.
    served.ctl("lun remove 5");
    run_advice(&served, &PROGRAMS.try_ctl(&served.target, &["lun", "remove", "0"]));
    served.ctl("lun remove 0");
}
