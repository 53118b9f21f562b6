//! Tests of initiator access rules and iSCSI login parameters, and of changing them through `ctl`, HTTP,
//! reload and save.

mod model;
mod sessions;
mod shared_port;

use std::os::unix::fs::PermissionsExt as _;

use lunkeep_common::scsi::designator::{Association, Designation, Designator};
use lunkeep_common::scsi::third_party_copy::{Cscd, CscdId, ExtendedCopyList, ListIdUsage, Segment};
use lunkeep_tests::http::{Door, Reply};
use lunkeep_tests::served::Served;
use lunkeep_tests::wire::{Refused, text_keys};
use serde_json::json;

use super::sources::connect;
use super::*;

const IQN: &str = "iqn.2026-11.org.example:access";
const A: &str = "iqn.2026-11.org.example:a";
const B: &str = "iqn.2026-11.org.example:b";
const FORBIDDEN: Option<Refused> = Some(Refused { class: 2, detail: 2 });
const PROTECTED: Option<(u8, u8, u8)> = Some((7, 0x27, 0));

fn config(keys: &str) -> String {
    format!(
        "state = 'state'\n[limits]\nmax_connections = 2\n[[target]]\nname = '{IQN}'\n\
         lun = [{{ path = 'a.raw', size = '1M' }}, {{ path = 'b.raw', size = '1M' }}]\n{keys}\n"
    )
}

fn serve(keys: &str, flags: &[&str]) -> Served {
    let folder = Folder::new();
    folder.write("lab.toml", config(keys));
    folder.write("old.secret", "the old secret");
    start(folder, flags)
}

fn start(folder: Folder, flags: &[&str]) -> Served {
    let config = folder.name("lab.toml");
    Served::start(PROGRAMS, folder, &[&[&*config], flags].concat())
}

fn post_access(served: &Served, body: &Value) -> Reply {
    Door::Socket(served.target.socket()).ask("POST", "/v1/access", Some(&body.to_string()))
}

/// Logs in from the address 127.0.0.`host`, and uses `host` as the ISID.
fn login(served: &Served, name: &str, host: u8) -> Result<Peer, Refused> {
    let mut peer = connect(&served.target, host);
    let keys = [("InitiatorName", name), ("TargetName", IQN), ("MaxConnections", "2")];
    peer.negotiate(host.into(), (0, 0), &keys).map(|()| peer)
}

fn join(served: &Served, name: &str, host: u8, isid: u16, tsih: u16) -> Result<Peer, Refused> {
    let mut peer = connect(&served.target, host);
    peer.negotiate(isid, (tsih, 1), &[("InitiatorName", name), ("TargetName", IQN)]).map(|()| peer)
}

fn accepts(served: &Served, name: &str, account: (&str, &str)) -> bool {
    Peer::login_as(served.target.portal(), IQN, 9, account, &[("InitiatorName", name)])
        .map(Peer::logout)
        .is_ok()
}

/// Asserts that all changes are saved in the configuration file: the access rules must be the same after
/// a reload, and after a restart without command-line flags.
fn assert_saved(served: Served) -> Served {
    let shown = |served: &Served| {
        ["access show", "access show --discovery", &format!("target login {IQN}")]
            .map(|line| served.ctl(line))
    };
    let before = shown(&served);
    assert_eq!(
        (&served.ctl("status")["temporary"], &served.ctl("reload")["changed"]),
        (&json!([]), &json!([]))
    );
    served.target.stop();
    let served = start(served.folder, &[]);
    assert_eq!(shown(&served), before);
    served
}

/// Writes one block, and returns the sense code if the write fails.
fn write(peer: &mut Peer, lun: u8) -> Option<(u8, u8, u8)> {
    peer.is_ready(lun);
    peer.write_blocks(lun, 0, &[7; 512], 512).sense_code()
}

#[test]
fn revocation_holds_whichever_rule_admits_the_host() {
    let tied = format!("initiator = [{{ name = '{A}', from = ['127.0.0.2'] }}, {{ name = '{B}' }}]");
    for rules in ["allow_from = ['127.0.0.0/8']", "initiator = [{ from = ['127.0.0.0/8'] }]", &tied] {
        let served = serve(rules, &[]);
        let writes = |served: &Served, name| {
            login(served, name, 2).is_ok_and(|mut peer| write(&mut peer, 0).is_none())
        };
        assert!(writes(&served, A), "{rules}");
        served.ctl(&format!("access revoke {A}"));
        let served = assert_saved(served);
        assert_eq!([A, B].map(|name| writes(&served, name)), [false, true], "{rules}");
        served.target.stop();
    }
}

#[test]
fn new_entry_does_not_bypass_the_restrictions_of_another() {
    let served =
        serve(&format!("initiator = [{{ name = '{A}', from = ['127.0.0.2'], read_only = true }}]"), &[]);
    assert!(served.refused(&format!("access allow {A} --from 127.0.0.3")).contains("write protection"));
    assert!(served.refused(&format!("access allow {A} --read-only")).contains("addresses"));
    served.ctl(&format!("access allow {A} --from 127.0.0.3 --read-only"));
    let secret = served.folder.write("network.secret", "twelve-bytes");
    served
        .ctl(&format!("access allow --from 127.0.0.4 --chap-user a --chap-secret-file {}", secret.display()));
    assert!(served.refused(&format!("access allow {B} --lun 0")).contains("CHAP users"));
    served.ctl(&format!("access allow {B} --force"));
    served.target.stop();
}

#[test]
fn target_stays_closed_after_its_last_entry_is_deleted_from_the_file() {
    let entry = format!("initiator = [{{ name = '{A}' }}]");
    let served = serve(&format!("allow_from = ['127.0.0.0/8']\n{entry}"), &[]);
    let text = std::fs::read_to_string(served.folder.file("lab.toml")).unwrap();
    served.folder.write("lab.toml", text.replace(&entry, ""));
    served.ctl("reload");
    let served = assert_saved(served);
    assert_eq!(login(&served, B, 2).err(), FORBIDDEN);
    served.target.stop();
}

#[test]
fn login_is_allowed_by_name_or_by_address() {
    let served = serve("others = 'deny'", &[]);
    assert_eq!(login(&served, A, 2).err(), FORBIDDEN);
    served.ctl(&format!("--temporary access allow {A}"));
    served.ctl("access allow --from 127.0.0.3");
    let admitted = |served: &Served| {
        [(A, 2), (B, 3), (B, 2)].map(|(name, host)| login(served, name, host).map(Peer::logout).is_ok())
    };
    assert_eq!(admitted(&served), [true, true, false]);
    assert_eq!(served.ctl("status")["temporary"], json!([format!("target {IQN}: access changed")]));
    served.ctl("save");
    served.ctl("access from 127.0.0.3 --save");
    let served = assert_saved(served);
    assert_eq!(admitted(&served), [false, true, false]);
    assert_eq!(
        served.target.document()["targets"][0]["initiators"],
        json!(["any initiator from 127.0.0.3/32", A])
    );
    served.ctl("access from --any");
    served.ctl(&format!("access revoke {A} --force"));
    assert!(served.refused(&format!("access revoke {A} --force")).contains("no entry"));
    served.ctl("access revoke --from 127.0.0.3 --save");
    let served = assert_saved(served);
    assert_eq!(admitted(&served), [false; 3], "the last entry is gone");
    served.target.stop();
}

#[test]
fn read_only_initiator_cannot_modify_lun() {
    let keys = format!(
        "others = 'read-only'\ninitiator = [{{ name = '{A}', luns = {{ 0 = 1, 1 = 0 }}, read_only = [1] }}]"
    );
    let served = serve(&keys, &[]);
    let (mut mixed, mut guest) = (login(&served, A, 2).unwrap(), login(&served, B, 3).unwrap());
    assert_eq!(
        [write(&mut mixed, 0), write(&mut mixed, 1), write(&mut guest, 1)],
        [None, PROTECTED, PROTECTED]
    );
    assert_eq!(guest.read_blocks(1, 0, 1, 512).data, [7; 512]);
    let mut has_wp = |lun| mixed.command_in(lun, &[0x1a, 0, 0x3f, 0, 4, 0], 4).data[2] & 0x80 != 0;
    assert_eq!([has_wp(0), has_wp(1)], [false, true]);
    for (cdb, len) in [
        (&[0x5f, 0, 0, 0, 0, 0, 0, 0, 24, 0][..], 24),
        (&[0x15, 0x10, 0, 0, 4, 0], 4),
        (&[0x42, 0, 0, 0, 0, 0, 0, 0, 8, 0], 8),
        (&[0x41, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512),
    ] {
        assert_eq!(mixed.command_out(1, cdb, &vec![0; len]).sense_code(), PROTECTED, "{cdb:02x?}");
    }
    assert_eq!(mixed.command_in(1, &[0x16, 0, 0, 0, 0, 0], 0).sense_code(), PROTECTED, "RESERVE");

    // EXTENDED COPY is sent to the writable LUN, and copies in each direction.
    let naa = served.target.document()["targets"][0]["luns"][0]["naa"].as_str().unwrap();
    let naa = (0..naa.len()).step_by(2).map(|at| u8::from_str_radix(&naa[at..at + 2], 16).unwrap()).collect();
    let designation = Designation { association: Association::LogicalUnit, designator: Designator::Naa(naa) };
    let mut copy = |source, destination| {
        let segment = Segment {
            source,
            destination,
            counts_destination: false,
            blocks: 1,
            source_lba: 0,
            destination_lba: 0,
        };
        let cscds = vec![Cscd { device_type: 0, designation: designation.clone(), block_len: 512 }];
        let list =
            ExtendedCopyList { list_identifier: 0, usage: ListIdUsage::None, cscds, segments: vec![segment] }
                .encode();
        let mut cdb = [0; 16];
        (cdb[0], cdb[13]) = (0x83, u8::try_from(list.len()).unwrap());
        mixed.command_out(0, &cdb, &list).status
    };
    assert_eq!([copy(CscdId::OWN, CscdId(0)), copy(CscdId(0), CscdId::OWN)], [2, 0]);
    assert!(std::fs::read(served.folder.file("a.raw")).unwrap().iter().all(|byte| *byte == 0));

    served.ctl(&format!("lun add {},size=1M", served.folder.name("c.raw")));
    assert_eq!(write(&mut guest, 2), PROTECTED, "a LUN added later must be write-protected too");
    drop((mixed, guest));
    served.target.stop();
}

/// Also checks that `ctl` can list the second connection and close it without ending the session.
#[test]
fn second_connection_needs_same_access_rights_as_session() {
    let served = serve("others = 'allow'\ninitiator = [{ from = ['127.0.0.4'], read_only = true }]", &[]);
    let (mut first, mut other) = (login(&served, A, 2).unwrap(), login(&served, B, 3).unwrap());
    assert_eq!(join(&served, A, 4, 2, first.tsih).err(), Some(Refused { class: 2, detail: 8 }));
    let mut second = join(&served, A, 3, 2, first.tsih).unwrap();
    let listed = &served.ctl("session connections")["connections"];
    assert_eq!(
        (&listed[1]["connection"], &listed[1]["peer"]),
        (&json!(1), &json!(second.address().to_string()))
    );
    assert!(
        served.refused(&format!("session kick {} --connection 5", first.tsih)).contains("no connection 5")
    );
    served.ctl(&format!("session kick {} --connection 1", first.tsih));
    second.until_closed();
    assert!(first.is_ready(0) && other.is_ready(0));
    drop((first, other));
    served.target.stop();
}

#[test]
fn chap_secrets_set_via_api_are_saved_but_not_shown() {
    let keys = "# The first user.\n[[target.chap]]\nuser = 'old'  # stays\nsecret_file = 'old.secret'";
    let served = serve(&format!("others = 'allow'\n{keys}"), &["--allow-short-secrets", "--log", "trace"]);
    let account = |user: &str, secret: &str| json!({"user": user, "secret": secret});
    let change = json!({
        "set_chap": [account("u", "hush1")],
        "mutual_chap": account("t", " hush2 ü"),
        "set_initiators": [{"name": B, "chap": [account("b", "hush3")], "mutual_chap": account("t", "hush4")}],
    });
    let mut replies = vec![
        post_access(&served, &change),
        post_access(&served, &json!({"discovery": true, "set_chap": [account("d", "hush5")]})),
    ];
    for wrong in [
        json!({"mutual_chap": account("t", "hush3")}),
        json!({"set_chap": [account("x", "hush6\n")]}),
        json!({"set_chap": ["hush7"]}),
        json!({"remove_chap": ["old", "u"], "remove_mutual_chap": true}),
    ] {
        replies.push(post_access(&served, &wrong));
    }
    assert_eq!(replies.iter().map(|reply| reply.status).collect::<Vec<_>>(), [200, 200, 409, 400, 400, 409]);
    let accepted = |served: &Served| {
        let logins = [
            (A, "old", "the old secret"),
            (A, "u", "hush1"),
            (B, "b", "hush3"),
            (B, "u", "hush1"),
            (A, "b", "hush3"),
        ];
        logins.map(|(name, user, secret)| accepts(served, name, (user, secret)))
    };
    assert_eq!(accepted(&served), [true, true, true, false, false]);
    served.ctl("save");
    let text = std::fs::read_to_string(served.folder.file("lab.toml")).unwrap();
    assert!(text.contains(keys), "{text}");
    let shown = ["status", "events", "access show", "access show --discovery"]
        .map(|line| served.ctl(line).to_string());
    for said in replies.into_iter().map(|reply| reply.body).chain(shown).chain([text, served.target.log()]) {
        assert!(!said.contains("hush"), "{said}");
    }

    let served = assert_saved(served);
    assert_eq!(accepted(&served), [true, true, true, false, false]);
    let portal = served.target.portal().to_string();
    assert_eq!(PROGRAMS.initiator_in(&served.folder, &["discover", &portal]).code(), Some(4));
    assert_eq!(post_access(&served, &json!({"set_chap": [account("u", "hush8")]})).status, 200);
    served.ctl("save");
    let files =
        std::fs::read_dir(served.folder.file("lab.toml.secrets")).unwrap().map(|entry| entry.unwrap().path());
    let modes: Vec<_> = files.map(|path| path.metadata().unwrap().permissions().mode() & 0o777).collect();
    assert_eq!(modes, [0o600; 5], "the replaced secret is deleted");
    let served = assert_saved(served);
    assert!(accepts(&served, A, ("u", "hush8")) && !accepts(&served, A, ("u", "hush1")));
    served.target.stop();
}

#[test]
fn short_chap_secret_is_refused_by_default() {
    let served = serve("", &[]);
    let file = served.folder.write("short", "sixsix");
    assert!(
        served
            .refused(&format!("access set-chap u --secret-file {}", file.display()))
            .contains("--allow-short-secrets")
    );
    assert_eq!(post_access(&served, &json!({"set_chap": [{"user": "u", "secret": "sixsix"}]})).status, 400);
    login(&served, A, 2).unwrap().logout();
    served.target.stop();
}

#[test]
fn changed_login_parameters_apply_to_new_sessions() {
    let served = serve("[target.login]\npreset = 'tgt'", &[]);
    let answer = |served: &Served, digests: &str| {
        let keys = [
            ("InitiatorName", B),
            ("TargetName", IQN),
            ("HeaderDigest", digests),
            ("InitialR2T", "No"),
            ("MaxBurstLength", "4194304"),
            ("FirstBurstLength", "4194304"),
            ("MaxOutstandingR2T", "16"),
        ];
        let said = text_keys(&connect(&served.target, 1).login_step(0x07, 1, (0, 0), &keys)?.data);
        Ok::<_, Refused>(said.into_iter().skip(1).map(|(_, value)| value).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(answer(&served, "CRC32C,None").unwrap(), "None Yes 262144 65536 1");
    let mut before = login(&served, A, 2).unwrap();
    served.ctl(&format!("target login {IQN} preset=lio"));
    assert_eq!(answer(&served, "CRC32C,None").unwrap(), "CRC32C Yes 262144 65536 1 262144");
    served.ctl(&format!(
        "target login {IQN} header_digest=require,initial_r2t=false,max_burst_length=4K --save"
    ));
    assert_eq!(write(&mut before, 0), None);
    before.logout();
    let served = assert_saved(served);
    assert_eq!(answer(&served, "None,CRC32C").unwrap(), "CRC32C No 4096 4096 1 262144");
    assert!(answer(&served, "None").is_err());
    served.folder.write("lab.toml", config(""));
    served.ctl("reload");
    assert_eq!(answer(&served, "None").unwrap(), "None No 1048576 262144 8 262144");
    served.target.stop();
}

#[test]
fn saved_deny_policy_still_applies_with_empty_initiator_list() {
    let entry = format!("initiator = [{{ name = '{A}' }}]");
    let served = serve(&entry, &[]);
    served.ctl("--save access others deny");
    let text = std::fs::read_to_string(served.folder.file("lab.toml")).unwrap();
    served.folder.write("lab.toml", text.replace(&entry, ""));
    served.ctl("reload");
    assert_eq!([A, B].map(|name| login(&served, name, 1).err()), [FORBIDDEN; 2]);
}

#[test]
fn removing_write_protection_or_lun_mask_is_refused_without_force() {
    let served = serve("", &[]);
    served.ctl(&format!("access allow {A} --lun 1 --read-only"));
    assert!(served.refused(&format!("access allow {A} --lun 1")).contains("write protection"));
    assert!(served.refused(&format!("access allow {A} --read-only")).contains("LUN mask"));
    served.ctl(&format!("access allow {A} --force"));
}

#[test]
#[ignore = "system tier"]
fn revocation_is_saved_although_a_write_hangs() {
    let (folder, mounts) = (Folder::new(), Folder::new());
    let Some(mount) = lunkeep_tests::mount::Mount::ext4(&mounts, &mounts.name("device")) else { return };
    let text = config(&format!("initiator = [{{ name = '{A}' }}, {{ name = '{B}' }}]"));
    folder.write(
        "lab.toml",
        text.replace("a.raw", &mount.name("a.raw")).replace("[limits]", "[limits]\ndrain_timeout = 1"),
    );
    let served = start(folder, &[]);
    let mut peer = login(&served, B, 1).unwrap();
    assert!(peer.is_ready(0));
    let _frozen = mount.freeze();
    let write = peer.command_frame(0, &lunkeep_tests::wire::rw10(0x2a, 0, 1), 0xa1, 512);
    peer.send(&write);
    let r2t = peer.receive().unwrap();
    peer.give(&r2t, &[1; 512]);
    assert!(
        served
            .refused(&format!("--save access revoke {B} --end-sessions --within 1"))
            .contains("waiting for I/O")
    );
    assert!(!std::fs::read_to_string(served.folder.file("lab.toml")).unwrap().contains(B));
}
