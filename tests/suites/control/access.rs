//! Tests of initiator access rules and iSCSI login parameters, and of changing them through `ctl`, HTTP,
//! reload and save.

use std::os::unix::fs::PermissionsExt as _;

use lunkeep_common::scsi::designator::{Association, Designation, Designator};
use lunkeep_common::scsi::third_party_copy::{Cscd, CscdId, ExtendedCopyList, ListIdUsage, Segment};
use lunkeep_tests::http::{Door, Reply};
use lunkeep_tests::wire::{Refused, text_keys};
use serde_json::json;

use super::sources::connect;
use super::*;

const IQN: &str = "iqn.2026-11.org.example:access";
const A: &str = "iqn.2026-11.org.example:a";
const B: &str = "iqn.2026-11.org.example:b";
const FORBIDDEN: Option<Refused> = Some(Refused { class: 2, detail: 2 });
const PROTECTED: Option<(u8, u8, u8)> = Some((7, 0x27, 0));

struct Lab {
    folder: Folder,
    target: Target,
}

fn config(keys: &str) -> String {
    format!(
        "state = 'state'\n[limits]\nmax_connections = 2\n[[target]]\nname = '{IQN}'\n\
         lun = [{{ path = 'a.raw', size = '1M' }}, {{ path = 'b.raw', size = '1M' }}]\n{keys}\n"
    )
}

impl Lab {
    fn new(keys: &str, flags: &[&str]) -> Self {
        let folder = Folder::new();
        folder.write("lab.toml", config(keys));
        folder.write("old.secret", "the old secret");
        Self::start(folder, flags)
    }

    fn start(folder: Folder, flags: &[&str]) -> Self {
        Self { target: Target::serve(PROGRAMS, [&[&*folder.name("lab.toml")], flags].concat()), folder }
    }

    fn ctl(&self, line: &str) -> Value {
        PROGRAMS.ctl(&self.target, &line.split(' ').collect::<Vec<_>>())
    }

    fn refused(&self, line: &str) -> String {
        PROGRAMS.ctl_refused(&self.target, &line.split(' ').collect::<Vec<_>>())
    }

    fn change(&self, body: &Value) -> Reply {
        let socket = self.target.document()["control"].as_str().unwrap();
        Door::Socket(socket).ask("POST", "/v1/access", Some(&body.to_string()))
    }

    /// Logs in from the address 127.0.0.`host`, and uses `host` as the ISID.
    fn login(&self, name: &str, host: u8) -> Result<Peer, Refused> {
        let mut peer = connect(&self.target, host);
        let keys = [("InitiatorName", name), ("TargetName", IQN), ("MaxConnections", "2")];
        peer.negotiate(host.into(), (0, 0), &keys).map(|()| peer)
    }

    fn join(&self, name: &str, host: u8, isid: u16, tsih: u16) -> Result<Peer, Refused> {
        let mut peer = connect(&self.target, host);
        peer.negotiate(isid, (tsih, 1), &[("InitiatorName", name), ("TargetName", IQN)]).map(|()| peer)
    }

    fn accepts(&self, name: &str, account: (&str, &str)) -> bool {
        Peer::login_as(self.target.portal(), IQN, 9, account, &[("InitiatorName", name)])
            .map(Peer::logout)
            .is_ok()
    }

    /// Asserts that all changes are saved in the configuration file: the access rules must be the same after
    /// a reload, and after a restart without command-line flags.
    fn assert_saved(self) -> Self {
        let shown = |lab: &Self| {
            ["access show", "access show --discovery", &format!("target login {IQN}")]
                .map(|line| lab.ctl(line))
        };
        let before = shown(&self);
        assert_eq!(
            (&self.ctl("status")["temporary"], &self.ctl("reload")["changed"]),
            (&json!([]), &json!([]))
        );
        self.target.stop();
        let lab = Self::start(self.folder, &[]);
        assert_eq!(shown(&lab), before);
        lab
    }
}

/// Writes one block, and returns the sense code if the write fails.
fn write(peer: &mut Peer, lun: u8) -> Option<(u8, u8, u8)> {
    peer.is_ready(lun);
    peer.write_blocks(lun, 0, &[7; 512], 512).sense_code()
}

#[test]
fn login_is_allowed_by_name_or_by_address() {
    let lab = Lab::new("others = 'deny'", &[]);
    assert_eq!(lab.login(A, 2).err(), FORBIDDEN);
    lab.ctl(&format!("access allow {A}"));
    lab.ctl("access allow --from 127.0.0.3");
    let admitted = |lab: &Lab| {
        [(A, 2), (B, 3), (B, 2)].map(|(name, host)| lab.login(name, host).map(Peer::logout).is_ok())
    };
    assert_eq!(admitted(&lab), [true, true, false]);
    assert_eq!(lab.ctl("status")["temporary"], json!([format!("target {IQN}: access changed")]));
    assert!(lab.refused(&format!("target login {IQN} preset=lio --save")).contains("would be saved too"));
    lab.ctl("access from 127.0.0.3 --save");
    let lab = lab.assert_saved();
    assert_eq!(admitted(&lab), [false, true, false]);
    assert_eq!(
        lab.target.document()["targets"][0]["initiators"],
        json!(["any initiator from 127.0.0.3/32", A])
    );
    lab.ctl("access from --any");
    lab.ctl(&format!("access revoke {A}"));
    assert!(lab.refused(&format!("access revoke {A}")).contains("no entry"));
    lab.ctl("access revoke --from 127.0.0.3 --save");
    let lab = lab.assert_saved();
    assert_eq!(admitted(&lab), [false; 3], "the last entry is gone");
    let dropped = lunkeep_target::daemon::config::load(&lab.folder.file("lab.toml"), &|_| None).unwrap();
    assert_ne!(dropped.targets[0].access, lunkeep_target::daemon::spec::Access::Everyone);
    lab.target.stop();
}

#[test]
fn read_only_initiator_cannot_modify_lun() {
    let keys = format!(
        "others = 'read-only'\ninitiator = [{{ name = '{A}', luns = {{ 0 = 1, 1 = 0 }}, read_only = [1] }}]"
    );
    let lab = Lab::new(&keys, &[]);
    let (mut mixed, mut guest) = (lab.login(A, 2).unwrap(), lab.login(B, 3).unwrap());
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
    let naa = lab.target.document()["targets"][0]["luns"][0]["naa"].as_str().unwrap();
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
    assert!(std::fs::read(lab.folder.file("a.raw")).unwrap().iter().all(|byte| *byte == 0));

    lab.ctl(&format!("lun add {},size=1M", lab.folder.name("c.raw")));
    assert_eq!(write(&mut guest, 2), PROTECTED, "a LUN added later must be write-protected too");
    let error = lunkeep_target::daemon::config::load(&lab.folder.file("lab.toml"), &|_| None).unwrap_err();
    assert!(error.to_string().contains("`others`"), "the library must not ignore the protection: {error}");
    drop((mixed, guest));
    lab.target.stop();
}

#[test]
fn revoking_access_ends_sessions_only_with_end_sessions_flag() {
    let lab = Lab::new(&format!("initiator = [{{ name = '{A}' }}, {{ name = '{B}' }}]"), &[]);
    let (mut stays, mut revoked) = (lab.login(A, 2).unwrap(), lab.login(B, 3).unwrap());
    assert!(lab.refused(&format!("access allow {A} --lun 0=1")).contains("--force"), "another disk as LUN 0");
    assert_eq!(lab.ctl(&format!("access revoke {B}"))["kept"], 1);
    assert_eq!((lab.login(B, 4).err(), lab.join(B, 3, 3, revoked.tsih).err()), (FORBIDDEN, FORBIDDEN));
    lab.ctl(&format!("lun add {},size=1M", lab.folder.name("c.raw")));
    assert_eq!(
        [write(&mut revoked, 0), write(&mut stays, 2), write(&mut revoked, 2)],
        [None, None, Some((5, 0x25, 0))]
    );
    assert_eq!(lab.ctl("access others deny --end-sessions --within 0")["sessions"]["dropped"], 1);
    revoked.until_closed();
    assert_eq!(write(&mut stays, 0), None);
    lab.ctl(&format!("access allow {A} --read-only --end-sessions --within 0"));
    stays.until_closed();
    assert_eq!(write(&mut lab.login(A, 2).unwrap(), 0), PROTECTED);

    // A reload that changes one entry keeps the changes that `ctl` made to other entries.
    lab.folder.write(
        "lab.toml",
        config(&format!("initiator = [{{ name = '{A}' }}, {{ name = '{B}' }}, {{ name = 'c' }}]")),
    );
    lab.ctl("reload");
    assert_eq!((lab.login(B, 3).err(), write(&mut lab.login("c", 4).unwrap(), 0)), (FORBIDDEN, None));
    assert_eq!(write(&mut lab.login(A, 2).unwrap(), 0), PROTECTED);
    lab.target.stop();
}

/// Also checks that `ctl` can list the second connection and close it without ending the session.
#[test]
fn second_connection_needs_same_access_rights_as_session() {
    let lab = Lab::new("others = 'allow'\ninitiator = [{ from = ['127.0.0.4'], read_only = true }]", &[]);
    let (mut first, mut other) = (lab.login(A, 2).unwrap(), lab.login(B, 3).unwrap());
    assert_eq!(lab.join(A, 4, 2, first.tsih).err(), Some(Refused { class: 2, detail: 8 }));
    let mut second = lab.join(A, 3, 2, first.tsih).unwrap();
    let listed = &lab.ctl("session connections")["connections"];
    assert_eq!(
        (&listed[1]["connection"], &listed[1]["peer"]),
        (&json!(1), &json!(second.address().to_string()))
    );
    assert!(lab.refused(&format!("session kick {} --connection 5", first.tsih)).contains("no connection 5"));
    lab.ctl(&format!("session kick {} --connection 1", first.tsih));
    second.until_closed();
    assert!(first.is_ready(0) && other.is_ready(0));
    drop((first, other));
    lab.target.stop();
}

#[test]
fn chap_secrets_set_via_api_are_saved_but_not_shown() {
    let keys = "# The first user.\n[[target.chap]]\nuser = 'old'  # stays\nsecret_file = 'old.secret'";
    let lab = Lab::new(keys, &["--allow-short-secrets", "--log", "trace"]);
    let account = |user: &str, secret: &str| json!({"user": user, "secret": secret});
    let change = json!({
        "set_chap": [account("u", "hush1")],
        "mutual_chap": account("t", " hush2 ü"),
        "set_initiators": [{"name": B, "chap": [account("b", "hush3")], "mutual_chap": account("t", "hush4")}],
    });
    let mut replies = vec![
        lab.change(&change),
        lab.change(&json!({"discovery": true, "set_chap": [account("d", "hush5")]})),
    ];
    for wrong in [
        json!({"mutual_chap": account("t", "hush3")}),
        json!({"set_chap": [account("x", "hush6\n")]}),
        json!({"set_chap": ["hush7"]}),
        json!({"remove_chap": ["old", "u"], "remove_mutual_chap": true}),
    ] {
        replies.push(lab.change(&wrong));
    }
    assert_eq!(replies.iter().map(|reply| reply.status).collect::<Vec<_>>(), [200, 200, 409, 400, 400, 409]);
    let accepted = |lab: &Lab| {
        let logins = [
            (A, "old", "the old secret"),
            (A, "u", "hush1"),
            (B, "b", "hush3"),
            (B, "u", "hush1"),
            (A, "b", "hush3"),
        ];
        logins.map(|(name, user, secret)| lab.accepts(name, (user, secret)))
    };
    assert_eq!(accepted(&lab), [true, true, true, false, false]);
    lab.ctl("save");
    let text = std::fs::read_to_string(lab.folder.file("lab.toml")).unwrap();
    assert!(text.contains(keys), "{text}");
    let shown =
        ["status", "events", "access show", "access show --discovery"].map(|line| lab.ctl(line).to_string());
    for said in replies.into_iter().map(|reply| reply.body).chain(shown).chain([text, lab.target.log()]) {
        assert!(!said.contains("hush"), "{said}");
    }

    let lab = lab.assert_saved();
    assert_eq!(accepted(&lab), [true, true, true, false, false]);
    let portal = lab.target.portal().to_string();
    assert_eq!(PROGRAMS.initiator_in(&lab.folder, &["discover", &portal]).code(), Some(4));
    assert_eq!(lab.change(&json!({"set_chap": [account("u", "hush8")]})).status, 200);
    lab.ctl("save");
    let files =
        std::fs::read_dir(lab.folder.file("lab.toml.secrets")).unwrap().map(|entry| entry.unwrap().path());
    let modes: Vec<_> = files.map(|path| path.metadata().unwrap().permissions().mode() & 0o777).collect();
    assert_eq!(modes, [0o600; 5], "the replaced secret is deleted");
    let lab = lab.assert_saved();
    assert!(lab.accepts(A, ("u", "hush8")) && !lab.accepts(A, ("u", "hush1")));
    lab.target.stop();
}

#[test]
fn short_chap_secret_is_refused_by_default() {
    let lab = Lab::new("", &[]);
    let file = lab.folder.write("short", "sixsix");
    assert!(
        lab.refused(&format!("access set-chap u --secret-file {}", file.display()))
            .contains("--allow-short-secrets")
    );
    assert_eq!(lab.change(&json!({"set_chap": [{"user": "u", "secret": "sixsix"}]})).status, 400);
    lab.login(A, 2).unwrap().logout();
    lab.target.stop();
}

#[test]
fn changed_login_parameters_apply_to_new_sessions() {
    let lab = Lab::new("[target.login]\npreset = 'tgt'", &[]);
    let answer = |lab: &Lab, digests: &str| {
        let keys = [
            ("InitiatorName", B),
            ("TargetName", IQN),
            ("HeaderDigest", digests),
            ("InitialR2T", "No"),
            ("MaxBurstLength", "4194304"),
            ("FirstBurstLength", "4194304"),
            ("MaxOutstandingR2T", "16"),
        ];
        let said = text_keys(&connect(&lab.target, 1).login_step(0x07, 1, (0, 0), &keys)?.data);
        Ok::<_, Refused>(said.into_iter().skip(1).map(|(_, value)| value).collect::<Vec<_>>().join(" "))
    };
    assert_eq!(answer(&lab, "CRC32C,None").unwrap(), "None Yes 262144 65536 1 8192");
    let mut before = lab.login(A, 2).unwrap();
    lab.ctl(&format!("target login {IQN} preset=lio"));
    assert_eq!(answer(&lab, "CRC32C,None").unwrap(), "CRC32C Yes 262144 65536 1 262144");
    lab.ctl(&format!(
        "target login {IQN} header_digest=require,initial_r2t=false,max_burst_length=4K --save"
    ));
    assert_eq!(write(&mut before, 0), None);
    before.logout();
    let lab = lab.assert_saved();
    assert_eq!(answer(&lab, "None,CRC32C").unwrap(), "CRC32C No 4096 4096 1 262144");
    assert!(answer(&lab, "None").is_err());
    lab.folder.write("lab.toml", config(""));
    lab.ctl("reload");
    assert_eq!(answer(&lab, "None").unwrap(), "None No 1048576 262144 8 262144");
    lab.target.stop();
}

#[test]
fn saved_deny_policy_still_applies_with_empty_initiator_list() {
    let entry = format!("initiator = [{{ name = '{A}' }}]");
    let lab = Lab::new(&entry, &[]);
    lab.ctl("--save access others deny");
    let text = std::fs::read_to_string(lab.folder.file("lab.toml")).unwrap();
    lab.folder.write("lab.toml", text.replace(&entry, ""));
    lab.ctl("reload");
    assert_eq!([A, B].map(|name| lab.login(name, 1).err()), [FORBIDDEN; 2]);
}

#[test]
fn removing_write_protection_or_lun_mask_is_refused_without_force() {
    let lab = Lab::new("", &[]);
    lab.ctl(&format!("access allow {A} --lun 1 --read-only"));
    assert!(lab.refused(&format!("access allow {A} --lun 1")).contains("write protection"));
    assert!(lab.refused(&format!("access allow {A} --read-only")).contains("LUN mask"));
    lab.ctl("lun remove 1");
    assert_eq!(lab.ctl(&format!("lun add {},size=1M", lab.folder.name("c.raw")))["lun"], format!("{IQN}/2"));
    lab.ctl(&format!("access allow {A} --force"));
}

#[test]
fn revocation_is_saved_although_a_write_hangs() {
    let (folder, mounts) = (Folder::new(), Folder::new());
    let Some(mount) = lunkeep_tests::mount::Mount::ext4(&mounts, &mounts.name("device")) else { return };
    let text = config(&format!("initiator = [{{ name = '{A}' }}, {{ name = '{B}' }}]"));
    folder.write(
        "lab.toml",
        text.replace("a.raw", &mount.name("a.raw")).replace("[limits]", "[limits]\ndrain_timeout = 1"),
    );
    let lab = Lab::start(folder, &[]);
    let mut peer = lab.login(B, 1).unwrap();
    assert!(peer.is_ready(0));
    let _frozen = mount.freeze();
    let write = peer.command_frame(0, &lunkeep_tests::wire::rw10(0x2a, 0, 1), 0xa1, 512);
    peer.send(&write);
    let r2t = peer.receive().unwrap();
    peer.give(&r2t, &[1; 512]);
    assert!(
        lab.refused(&format!("--save access revoke {B} --end-sessions --within 1"))
            .contains("applied and saved")
    );
    assert!(!std::fs::read_to_string(lab.folder.file("lab.toml")).unwrap().contains(B));
}
