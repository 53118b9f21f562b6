//! One configuration for a group of gateways.

mod joining;
mod retirement;
mod reuse;

use std::path::PathBuf;
use std::process::Command;

use lunkeep_tests::ceph::{Pool, USER};
use lunkeep_tests::foreign;
use lunkeep_tests::http::Door;
use lunkeep_tests::process::{Outcome, TIMEOUT, run};
use lunkeep_tests::releases;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{Peer, rw10};
use rustix::process::Signal;

use super::group::{PROGRAMS, iqn_of, wait_for};

const ONE: &str = "iqn.2026-11.org.example:one";
const TWO: &str = "iqn.2026-11.org.example:two";
const SECRETS: [&str; 2] = ["the first secret", "the second secret"];

struct Site {
    pool: Pool,
    folder: Folder,
    /// The TOML settings that select the Ceph user.
    user: String,
}

impl Site {
    fn new() -> Option<Self> {
        Some(Self { pool: Pool::shared()?, folder: Folder::new(), user: format!("ceph_id = '{USER}'") })
    }

    /// Uses a Ceph user with the capabilities that the manual lists for CHAP.
    fn with_key_store(mut self) -> Self {
        let (name, keyring) = (self.pool.name(), self.folder.name("keyring"));
        let allow =
            |verb| format!(r#", allow command "config-key {verb}" with key prefix lunkeep/{name}/site/"#);
        let (mon, osd) = (
            format!("profile rbd{}", ["get", "set", "rm"].map(allow).concat()),
            format!("profile rbd pool={name}"),
        );
        self.pool.ceph(&[
            "auth",
            "get-or-create",
            &format!("client.{name}"),
            "mon",
            &mon,
            "osd",
            &osd,
            "-o",
            &keyring,
        ]);
        self.user = format!("ceph_id = '{name}'\nceph_keyring = '{keyring}'");
        self
    }

    fn group(&self) -> String {
        format!("group = '{}'\n", self.pool.image("site"))
    }

    fn target(&self, keys: &str) -> String {
        let lun = format!("{{ path = '{}', size = '4M' }}", self.pool.image("d0"));
        format!("[[target]]\nname = '{}'\nlun = [{lun}]\n{keys}\n", iqn_of(&self.pool))
    }

    fn command(&self, program: impl Into<PathBuf>, name: &str, text: &str) -> Command {
        let head = format!(
            "gateway = '{name}'\nstate = '{name}'\nceph_conf = '{}'\n{}\n",
            self.pool.conf(),
            self.user
        );
        let mut command = Command::new(program.into());
        command.args(["serve", "--json", "--listen", "127.0.0.1:0"]);
        command.arg(self.folder.write(&format!("{name}.toml"), head + text));
        command
    }

    fn start(&self, name: &str, text: &str) -> Target {
        Target::start(self.command(PROGRAMS.target, name, &(self.group() + text)))
    }

    fn ctl(&self, name: &str, words: &[&str]) -> Outcome {
        PROGRAMS.target([&["ctl", "--state", &self.folder.name(name)], words].concat())
    }

    fn apply(&self, name: &str, text: &str) -> Outcome {
        self.ctl(name, &["group", "apply", self.folder.write("new.toml", text).to_str().unwrap()])
    }

    fn login(&self, gateway: &Target, initiator: &str, secret: Option<&str>) -> Option<Peer> {
        let (iqn, keys) = (iqn_of(&self.pool), [("InitiatorName", initiator)]);
        match secret {
            Some(secret) => Peer::login_as(gateway.portal(), &iqn, 1, ("user", secret), &keys).ok(),
            None => Peer::login_with(gateway.portal(), &iqn, 1, &keys).ok(),
        }
    }

    fn chap(&self, secret: &str) -> String {
        format!(
            "chap = [{{ user = 'user', secret_file = '{}' }}]",
            self.folder.write("secret", secret).display()
        )
    }
}

fn initiators(names: &[&str]) -> String {
    format!(
        "initiator = [{}]",
        names.iter().map(|name| format!("{{ name = '{name}' }},")).collect::<String>()
    )
}

fn lun_count(gateway: &Target) -> usize {
    PROGRAMS.ctl(gateway, &["status"])["targets"][0]["luns"].as_array().unwrap().len()
}

#[test]
#[ignore = "system tier"]
fn configuration_change_applies_on_every_gateway() {
    let Some(site) = Site::new().map(Site::with_key_store) else { return };
    let first = site.target(&format!("{}\n{}", site.chap(SECRETS[0]), initiators(&[ONE, TWO])));
    let (a, b) = (site.start("a", &first), site.start("b", ""));
    let mut revoked = site.login(&a, TWO, Some(SECRETS[0])).unwrap();
    let shown = site.ctl("b", &["group", "show"]).expect_success();

    // Applying the edited output of `group show` must keep the stored CHAP secret.
    site.apply("b", &shown.replace(TWO, "iqn.2026-11.org.example:three")).expect_success();
    revoked.until_closed();
    for gateway in [&a, &b] {
        assert!(site.login(gateway, TWO, Some(SECRETS[0])).is_none());
        site.login(gateway, ONE, Some(SECRETS[0])).unwrap().logout();
    }
    assert!(site.apply("a", &shown).expect_failure().contains("was made from version 1"));
    // A reload must not undo the revocation, although a's local file still allows the initiator.
    site.ctl("a", &["reload"]).expect_success();
    assert!(site.login(&a, TWO, Some(SECRETS[0])).is_none());

    a.stop();
    let second = site.target(&format!("{}\n{}", site.chap(SECRETS[1]), initiators(&[ONE])));
    assert!(site.apply("b", &second).expect_success().contains("gateway a is down"));
    site.ctl("b", &["--save", "lun", "add", &format!("{},size=4M", site.pool.image("d1"))]).expect_success();
    site.folder.write("secret", SECRETS[0]);
    let a = site.start("a", &first);
    assert!(
        site.login(&a, ONE, Some(SECRETS[0])).is_none() && site.login(&a, ONE, Some(SECRETS[1])).is_some()
    );
    assert_eq!(lun_count(&a), 2);
}

#[test]
#[ignore = "system tier"]
fn new_secret_ends_sessions_on_other_gateways_only_on_request() {
    let Some(site) = Site::new().map(Site::with_key_store) else { return };
    let _a = site.start("a", &site.target(&format!("{}\n{}", site.chap(SECRETS[0]), initiators(&[ONE]))));
    let b = site.start("b", "");
    let mut peer = site.login(&b, ONE, Some(SECRETS[0])).unwrap();
    let file = site.folder.write("new", SECRETS[1]);
    let rotate = ["access", "set-chap", "user", "--secret-file", file.to_str().unwrap()];
    site.ctl("a", &rotate).expect_success();
    assert!(site.login(&b, ONE, Some(SECRETS[0])).is_none());
    peer.ping();
    site.ctl("a", &[&rotate[..], &["--end-sessions"]].concat()).expect_success();
    peer.until_closed();
    let mut peer = site.login(&b, ONE, Some(SECRETS[1])).unwrap();
    site.ctl("a", &["access", "set-chap", "user", "--secret-file", &site.folder.name("secret")])
        .expect_success();
    peer.ping();
}

/// Each fixture admits only the initiator `ONE`, with the first secret.
fn load_group_fixture(directory: &str, group: &str) {
    let Some(mut site) = Site::new() else { return };
    // The fixture names the pool "rbd", and creates its image there.
    site.user = "ceph_id = 'admin'".into();
    let fixture = |name: &str| foreign::root().join(directory).join(name).to_str().unwrap().to_owned();
    let key = std::fs::read_to_string(fixture("key")).unwrap();
    site.pool.ceph(&["config-key", "set", key.trim(), "-i", &fixture("secrets")]);
    site.pool
        .run("rados", &["-p", "rbd", "put", &format!("lunkeep.group.{group}"), &fixture("object")])
        .expect_success();
    let a = Target::start(site.command(PROGRAMS.target, "a", &format!("group = 'rbd:rbd/{group}'")));
    let login = |name| {
        Peer::login_as(a.portal(), &a.iqn(), 1, ("user", SECRETS[0]), &[("InitiatorName", name)]).is_ok()
    };
    assert_eq!([ONE, TWO].map(login), [true, false]);
}

/// Every gateway refuses to reassign a LUN number to another image, even if no initiator is logged in.
#[test]
#[ignore = "system tier"]
fn no_gateway_gives_a_lun_number_to_another_image() {
    let Some(site) = Site::new() else { return };
    let lun = |number: u16, image| {
        format!("{{ number = {number}, path = '{}', size = '4M' }},", site.pool.image(image))
    };
    let target = |luns: &str, keys: &str| {
        format!("[[target]]\nname = '{}'\nlun = [{luns}]\n{keys}", iqn_of(&site.pool))
    };
    let both = lun(0, "x") + &lun(1, "y");
    let _a = site.start("a", &target(&both, ""));
    let masked = format!("initiator = [{{ name = '{ONE}', luns = {{ 0 = 1 }} }}]");
    for text in [target(&(lun(0, "y") + &lun(1, "x")), ""), target(&both, &masked)] {
        let said = site.apply("a", &text).expect_failure();
        assert!(said.contains("may know LUN") && said.contains("nothing was changed"), "{said}");
    }
    // A reload and a LUN removal each recreate the history of LUN numbers if its object was deleted.
    let object = format!("lunkeep.numbers.{}", iqn_of(&site.pool));
    let delete = || site.pool.run("rados", &["-p", site.pool.name(), "rm", &object]).expect_success();
    delete();
    site.ctl("a", &["reload"]).expect_success();
    delete();
    site.ctl("a", &["--save", "lun", "remove", "0"]).expect_success();

    // A gateway that has never served LUN 0 also refuses to reuse its number.
    let b = site.start("b", "");
    let new = format!("{},size=4M", site.pool.image("z"));
    assert!(
        site.ctl("b", &["lun", "add", "--number", "0", &new]).expect_failure().contains("may know LUN 0")
    );
    assert!(!site.pool.rbd(&["ls", site.pool.name()]).contains('z'), "a refused `lun add` left an image");
    assert!(PROGRAMS.ctl(&b, &["lun", "add", &new])["lun"].as_str().unwrap().ends_with("/2"));
    assert!(site.ctl("a", &["group", "show"]).expect_success().contains("number = 2"));
    site.ctl("b", &["--save", "lun", "remove", "2"]).expect_success();
    // Delete and recreate the image. It must get a new LUN number even though its name is the same.
    site.pool.rbd(&["rm", &site.pool.spec("z")]);
    assert!(PROGRAMS.ctl(&b, &["lun", "add", &new])["lun"].as_str().unwrap().ends_with("/3"));
    site.ctl("b", &["--save", "lun", "remove", "3"]).expect_success();
    site.ctl("b", &["--save", "lun", "add", "--number", "0", "--force", &new]).expect_success();
    site.apply("a", &site.ctl("a", &["group", "show"]).expect_success()).expect_success();
}

/// Gateway `b` must refuse to serve a different image as LUN 0, even while gateway `a` is down and no session
/// exists.
#[test]
#[ignore = "system tier"]
fn lun_number_reuse_is_refused_after_gateway_restart() {
    let Some(site) = Site::new() else { return };
    let config = |image: &str, options: &str| {
        let lun = format!("{{ path = '{}', size = '4M'{options} }}", site.pool.image(image));
        format!("single_path = ['{ONE}']\n[[target]]\nname = '{}'\nlun = [{lun}]", iqn_of(&site.pool))
    };
    let command = |name, text: String| site.command(PROGRAMS.target, name, &text);
    Target::start(command("a", config("x", ""))).stop();
    for text in [config("y", ""), site.group() + &config("y", ""), config("x", ", block_size = 4096")] {
        let said = run(&mut command("b", text), TIMEOUT).expect_failure();
        assert!(said.contains("may know LUN 0"), "{said}");
    }
    assert_eq!(site.pool.rbd(&["ls", site.pool.name()]).trim(), "x");

    let b = Target::start(command("b", config("y", ", optional = true")));
    let said = site.ctl("b", &["lun", "reopen", "0"]).expect_failure();
    let advised = said.split('`').find_map(|text| text.strip_prefix("lunkeep-target ")).unwrap();
    PROGRAMS.target(advised.split(' ').chain(["--ceph-conf", &site.pool.conf()])).expect_success();
    site.ctl("b", &["lun", "reopen", "0"]).expect_success();
    b.stop();
    assert!(run(&mut command("a", config("x", "")), TIMEOUT).expect_failure().contains("may know LUN 0"));
}

#[test]
#[ignore = "system tier"]
fn stored_lun_number_history_prevents_reuse() {
    let Some(site) = Site::new() else { return };
    let fixture = foreign::root().join("fixtures/gateway-numbers-1.json");
    let object = format!("lunkeep.numbers.{}", iqn_of(&site.pool));
    site.pool
        .run("rados", &["-p", site.pool.name(), "put", &object, fixture.to_str().unwrap()])
        .expect_success();
    let said = run(&mut site.command(PROGRAMS.target, "a", &site.target("")), TIMEOUT).expect_failure();
    assert!(said.contains("may know LUN 0") && said.contains("rbd:rbd/old"), "{said}");
}

#[test]
#[ignore = "system tier"]
fn lost_group_config_is_not_recreated_from_stale_local_file() {
    let Some(site) = Site::new() else { return };
    let old = site.target(&initiators(&[ONE, TWO]));
    let a = site.start("a", &old);
    site.ctl("a", &["--save", "access", "revoke", TWO]).expect_success();
    let shown = site.ctl("a", &["group", "show"]).expect_success();
    site.pool.run("rados", &["-p", site.pool.name(), "rm", "lunkeep.group.site"]).expect_success();
    let said = run(&mut site.command(PROGRAMS.target, "b", &(site.group() + &old)), TIMEOUT).expect_failure();
    assert!(said.contains("group restore"), "{said}");

    let renumbered = site.folder.write("renumbered.toml", shown.replace("/d0", "/d1"));
    let restore = ["group", "restore", renumbered.to_str().unwrap(), "--ceph-conf", &site.pool.conf()];
    assert!(PROGRAMS.target(restore).expect_failure().contains("may know LUN 0"));

    let three = "iqn.2026-11.org.example:three";
    // In UTF-16, as `>` in Windows PowerShell saves it.
    let text = format!("\u{feff}{}", shown.replace(ONE, three));
    let file =
        site.folder.write("restored.toml", Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)));
    let restore = ["group", "restore", "--json", file.to_str().unwrap(), "--ceph-conf", &site.pool.conf()];
    let restored: serde_json::Value =
        serde_json::from_str(&PROGRAMS.target(restore).expect_success()).unwrap();
    assert_eq!(restored["version"], PROGRAMS.ctl(&a, &["group", "show"])["version"]);
    let b = site.start("b", &old);
    for gateway in [&a, &b] {
        wait_for("the restored rules apply", || site.login(gateway, three, None));
        assert!(site.login(gateway, TWO, None).is_none());
    }
}

#[test]
#[ignore = "system tier"]
fn saved_access_rules_apply_on_every_gateway() {
    let Some(site) = Site::new().map(Site::with_key_store) else { return };
    let (a, b) = (site.start("a", &site.target(&initiators(&[ONE, TWO]))), site.start("b", ""));
    let mut revoked = site.login(&b, TWO, None).unwrap();
    let file = site.folder.write("own", SECRETS[0]);
    let own = ["--read-only", "--chap-user", "user", "--chap-secret-file", file.to_str().unwrap()];
    site.ctl("a", &[&["access", "allow", ONE], &own[..]].concat()).expect_success();
    site.ctl("a", &["target", "login", &iqn_of(&site.pool), "preset=tgt"]).expect_success();
    site.ctl("a", &["access", "revoke", TWO, "--save"]).expect_success();
    revoked.until_closed();
    b.stop();
    let b = site.start("b", "");
    for gateway in [&a, &b] {
        assert!(site.login(gateway, TWO, None).is_none() && site.login(gateway, ONE, None).is_none());
        site.login(gateway, ONE, Some(SECRETS[0])).unwrap().logout();
        assert_eq!(PROGRAMS.ctl(gateway, &["access", "show"])["initiators"][0]["read_only"], true);
        assert_eq!(
            PROGRAMS.ctl(gateway, &["target", "login", &iqn_of(&site.pool)])["login"]["preset"],
            "tgt"
        );
        assert_eq!(PROGRAMS.ctl(gateway, &["status"])["temporary"].to_string(), "[]");
    }
    assert!(!site.ctl("b", &["group", "show"]).expect_success().contains(SECRETS[0]));
}

#[test]
#[ignore = "system tier"]
fn access_change_has_no_effect_unless_saved_in_ceph() {
    let Some(site) = Site::new() else { return };
    let a = site.start("a", &site.target(&initiators(&[ONE, TWO])));
    let mut revoked = site.login(&a, TWO, None).unwrap();
    site.ctl("a", &["access", "revoke", TWO]).expect_success();
    assert!(!site.ctl("a", &["session", "list"]).expect_success().contains(TWO));
    revoked.until_closed();
    site.pool.run("rados", &["-p", site.pool.name(), "rm", "lunkeep.group.site"]).expect_success();
    let mut kept = site.login(&a, ONE, None).unwrap();
    site.ctl("a", &["access", "revoke", ONE]).expect_failure();
    kept.ping();
    site.ctl("a", &["access", "others", "allow"]).expect_failure();
    assert!(site.login(&a, TWO, None).is_none() && site.login(&a, ONE, None).is_some());
}

#[test]
#[ignore = "system tier"]
fn shared_config_can_change_after_one_gateway_removes_target() {
    let Some(site) = Site::new() else { return };
    let _gateways = (site.start("a", &site.target(&initiators(&[ONE]))), site.start("b", ""));
    site.ctl("b", &["--temporary", "target", "remove", &iqn_of(&site.pool)]).expect_success();
    site.ctl("a", &["access", "allow", TWO]).expect_success();
    assert!(
        site.ctl("b", &["target", "add", &iqn_of(&site.pool)])
            .expect_failure()
            .contains("the group still has")
    );
    assert!(site.apply("a", "").expect_failure().contains("no [[target]]"));
    let add = |size| site.ctl("a", &["lun", "add", &format!("{},size={size}", site.pool.image("new"))]);
    assert!(add("0").expect_failure().contains("one block"));
    add("4M").expect_success();
}

/// The shared state of the image d0.
fn state(site: &Site) -> serde_json::Value {
    let id = site.pool.rbd_json(&["info", &site.pool.spec("d0")])["id"].as_str().unwrap().to_owned();
    let get = ["-p", site.pool.name(), "get", &format!("lunkeep.lun.{id}"), "-"];
    let text = site.pool.run("rados", &get).expect_success();
    serde_json::from_str(text.split_once('\n').unwrap().1).unwrap()
}

fn client_of(site: &Site, gateway: &str) -> String {
    state(site)["gateways"][gateway]["instance"]["address"].as_str().unwrap().to_owned()
}

/// Runs the `ctl` command `change` on gateway `a` while the LUN's owner `b` is paused. Checks that `b` is
/// blocklisted and that a write queued in its socket never reaches the image. With `delay`, `b` already has a
/// short-lived blocklist entry, which must expire before `a` can add a long-lived entry.
fn assert_paused_owner_is_fenced(change: &[&str], delay: bool) {
    let Some(site) = Site::new() else { return };
    let limits = "[limits]\nping_interval = 300";
    let (_a, mut b) = (site.start("a", &site.target(&initiators(&[ONE, TWO]))), site.start("b", limits));
    site.ctl("a", &["gateway", "move", "0", "b"]).expect_success();
    let client = client_of(&site, "b");
    let mut peer = site.login(&b, TWO, None).unwrap();
    wait_for("the LUN is ready", || peer.is_ready(0).then_some(()));
    b.daemon().signal(Signal::STOP);
    if delay {
        site.pool.ceph(&["osd", "blocklist", "add", &client, "12"]);
    }
    site.ctl("a", change).expect_success();
    assert_eq!(state(&site)["to_blocklist"].to_string(), "[]");
    let blocklist = site.pool.ceph(&["osd", "blocklist", "ls"]);
    let mut write = peer.command_frame(0, &rw10(0x2a, 0, 1), 0xa1, 512);
    write.data = vec![7; 512];
    peer.send(&write);
    b.daemon().signal(Signal::CONT);
    assert!(blocklist.contains(&client), "{client}: {blocklist}");
    b.wait_for_log("configuration reloaded");
    assert_eq!(site.pool.export("d0")[..512], [0; 512]);
}

/// While the owner is paused, the group's configuration is lost and then restored without the owner's LUN.
#[test]
#[ignore = "system tier"]
fn revocation_fences_paused_gateway_whose_lun_is_not_in_config() {
    let Some(site) = Site::new() else { return };
    let text = site.target(&initiators(&[ONE, TWO]));
    let (a, mut b) = (site.start("a", &text), site.start("b", ""));
    site.ctl("a", &["gateway", "move", "0", "b"]).expect_success();
    let client = client_of(&site, "b");
    let rados = |words: &[&str]| {
        site.pool.run("rados", &[&["-p", site.pool.name()], words].concat()).expect_success()
    };
    let lists = || {
        let names = rados(&["listxattr", "lunkeep.founded.site"]);
        Vec::from_iter(names.lines().filter(|name| name.starts_with("luns.")).map(String::from))
    };
    let stored = format!(r#"{{"luns":[["{}",0,"{}"]]}}"#, iqn_of(&site.pool), site.pool.image("d0"));
    assert_eq!(rados(&["getxattr", "lunkeep.founded.site", &lists()[0]]).trim(), stored);
    a.stop();
    b.daemon().signal(Signal::STOP);
    rados(&["rm", "lunkeep.group.site"]);

    // Restore a configuration whose only LUN is in a nonexistent pool. The missing pool must not block the
    // `access revoke` below.
    let other = "lun = [{ number = 1, path = 'rbd:missing/d1', optional = true }]";
    let text = text.replace(text.lines().find(|line| line.starts_with("lun")).unwrap(), other);
    let file = site.folder.write("restored.toml", site.group() + &text);
    PROGRAMS
        .target(["group", "restore", file.to_str().unwrap(), "--ceph-conf", &site.pool.conf()])
        .expect_success();
    let _a = site.start("a", "");
    site.ctl("a", &["access", "revoke", TWO]).expect_success();
    assert!(site.pool.ceph(&["osd", "blocklist", "ls"]).contains(&client));
    assert_eq!(lists().len(), 1);
}

#[test]
#[ignore = "system tier"]
fn lun_removal_blocklists_a_paused_owner() {
    assert_paused_owner_is_fenced(&["--save", "lun", "remove", "0"], false);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn other_ceph_users_cannot_read_chap_secrets() {
        let Some(site) = Site::new() else { return };
        let refused = run(
            &mut site.command(PROGRAMS.target, "a", &(site.group() + &site.target(&site.chap(SECRETS[0])))),
            TIMEOUT,
        );
        assert!(refused.expect_failure().contains(r#"allow command "config-key set""#));

        let site = site.with_key_store();
        let _a = site.start("a", &site.target(&site.chap(SECRETS[0])));
        site.apply("a", &site.target(&site.chap(SECRETS[1]))).expect_success();
        let keys: Vec<String> = serde_json::from_str(&site.pool.ceph(&["config-key", "ls"])).unwrap();
        let own: Vec<_> = keys.iter().filter(|key| key.contains(site.pool.name())).collect();
        let [key] = own[..] else { panic!("the old secrets remain: {own:?}") };
        let encoded = "dGhlIHNlY29uZCBzZWNyZXQ";
        assert!(site.pool.ceph(&["config-key", "get", key]).contains(encoded));
        assert!(
            site.pool
                .run("ceph", &["--id", USER, "config-key", "get", key])
                .expect_failure()
                .contains("EACCES")
        );
        let object = site
            .pool
            .run("rados", &["-p", site.pool.name(), "get", "lunkeep.group.site", "-"])
            .expect_success();
        assert!(object.contains(key.as_str()) && !object.contains(encoded) && !object.contains(SECRETS[1]));
    }

    #[test]
    #[ignore = "long tier"]
    fn luns_and_masks_change_online() {
        let Some(site) = Site::new() else { return };
        let gateways = [site.start("a", ""), site.start("b", "")];
        site.apply("a", &site.target("")).expect_success();
        site.ctl("b", &["--save", "lun", "add", &format!("{},size=4M", site.pool.image("d1"))])
            .expect_success();
        assert_eq!(gateways.each_ref().map(lun_count), [2, 2]);
        let edit = |change: &dyn Fn(String) -> String| {
            site.apply("a", &change(site.ctl("a", &["group", "show"]).expect_success()))
        };

        edit(&|text| format!("{text}\n[[target.initiator]]\nname = '{ONE}'\nluns = [0]\n")).expect_success();
        for gateway in &gateways {
            let mut peer = site.login(gateway, ONE, None).unwrap();
            assert_eq!(peer.write16(1, 0, &[1; 512], 512).sense_code(), Some((5, 0x25, 0)));
            peer.logout();
        }
        // Make LUN 1 read-only. This must succeed even though each gateway can reopen the image only after the
        // other gateway has closed it.
        edit(&|text| text.replace("number = 1\n", "number = 1\nread_only = true\n")).expect_success();
        for gateway in &gateways {
            assert_eq!(PROGRAMS.ctl(gateway, &["status"])["targets"][0]["luns"][1]["read_only"], true);
        }
        assert!(
            edit(&|text| text.replace("/d1", "/missing")).expect_failure().contains("nothing was changed")
        );
        assert!(
            edit(&|text| text.replace(&site.pool.image("d1"), "local.raw"))
                .expect_failure()
                .contains("not an RBD image")
        );
        site.ctl("a", &["--save", "lun", "remove", "1"]).expect_success();
        assert_eq!(gateways.each_ref().map(lun_count), [1, 1]);

        edit(&|text| text.replace("[[target]]\n", "[[target]]\nallow_from = ['192.0.2.0/24']\n"))
            .expect_success();
        assert!(gateways.iter().all(|gateway| site.login(gateway, ONE, None).is_none()));
        site.command(PROGRAMS.target, "b", &(site.group() + &site.target("")));
        assert!(site.ctl("b", &["reload"]).expect_failure().contains("ctl group apply"));
    }

    #[test]
    #[ignore = "long tier"]
    fn access_is_revoked_even_if_gateway_cannot_open_an_image() {
        let (Some(site), Some(other)) = (Site::new(), Pool::shared()) else { return };
        let a = site.start("a", &site.target(&initiators(&[ONE, TWO])));
        // Give gateway b a Ceph user that cannot read the pool `other`.
        let site = site.with_key_store();
        let b = site.start("b", "");
        let more = format!("}}, {{ path = '{}', size = '4M' }}]", other.image("d1"));
        let said =
            site.apply("a", &site.target(&initiators(&[ONE])).replacen("}]", &more, 1)).expect_failure();
        assert!(said.contains("gateway b: ") && said.contains("permission denied"), "{said}");
        assert!(site.login(&b, TWO, None).is_none());
        assert_eq!(lun_count(&b), 1);

        let health = |gateway: &Target| {
            let door = Door::Socket(gateway.document()["control"].as_str().unwrap());
            let answer = door.ask("GET", "/health", None).json();
            format!(
                "{} {} {}",
                answer["status"],
                answer["group"],
                door.ask("GET", "/health?strict=true", None).status
            )
        };
        assert_eq!([&a, &b].map(health), [r#""ok" "ok" 200"#, r#""degraded" "failed" 503"#]);
        // Gateway b has failed to apply the configuration, but can still revoke access. The shared configuration
        // that b then saves must still include the LUN that b cannot open.
        assert!(site.ctl("b", &["access", "revoke", ONE]).expect_failure().contains("is stored"));
        assert!(site.login(&a, ONE, None).is_none() && site.login(&b, ONE, None).is_none());
        assert_eq!(lun_count(&a), 2);
        site.apply("a", &site.target(&initiators(&[ONE]))).expect_success();
        assert_eq!(health(&b), health(&a));
    }

    /// The old gateways run 0.1.3, without the `group` setting.
    #[test]
    #[ignore = "long tier"]
    fn gateways_can_adopt_shared_config_in_rolling_restart() {
        let Some(site) = Site::new() else { return };
        let Some(old) = releases::programs("0.1.3").map(|programs| programs.target) else { return };
        let (before, after) = (site.target(&initiators(&[ONE, TWO])), site.target(&initiators(&[ONE])));
        let [a, b] = ["a", "b"].map(|name| Target::start(site.command(old, name, &before)));
        a.stop();
        let a = site.start("a", &before);
        assert!(site.apply("a", &after).expect_failure().contains("gateway b does not follow"));
        assert!(site.login(&a, TWO, None).is_some());
        b.stop();
        let b = site.start("b", &before);
        site.apply("b", &after).expect_success();
        assert!([&a, &b].iter().all(|gateway| site.login(gateway, TWO, None).is_none()));
        b.stop();
        let said = run(&mut site.command(old, "b", &before), TIMEOUT).expect_failure();
        assert!(said.contains("`group`"), "{said}");
        let mut peer = site.login(&a, ONE, None).unwrap();
        wait_for("the LUN is ready", || peer.is_ready(0).then_some(()));
    }

    #[test]
    #[ignore = "long tier"]
    fn renamed_image_stays_served() {
        let Some(site) = Site::new() else { return };
        // Use a long ping interval, because `peer` answers no pings while the tools run.
        let a = site.start("a", &site.target("[limits]\nping_interval = 300"));
        let mut peer = site.login(&a, ONE, None).unwrap();
        wait_for("the LUN is ready", || peer.is_ready(0).then_some(()));
        site.ctl("a", &["lun", "snapshot", "0", "--name", "gold"]).expect_success();
        site.pool.rbd(&["rename", &site.pool.spec("d0"), &site.pool.spec("new")]);

        // The configuration still has the image's old name, so starting a gateway and cloning the LUN must fail.
        let said = run(&mut site.command(PROGRAMS.target, "b", &site.group()), TIMEOUT).expect_failure();
        assert!(said.contains("is no longer named"), "{said}");
        assert_eq!(site.pool.rbd(&["ls", site.pool.name()]).trim(), "new");
        let clone = ["lun", "clone", "0", &site.pool.image("clone"), "--snapshot", "gold"];
        assert!(site.ctl("a", &clone).expect_failure().contains("is no longer named"));

        site.apply("a", &site.target("").replace("/d0", "/new")).expect_success();
        // Check that the LUN was not removed and re-added, which would raise a unit attention.
        assert_eq!(peer.write16(0, 0, &[1; 512], 512).status, 0);
        site.ctl("a", &clone).expect_success();
        assert_eq!(site.pool.export("new")[..512], [1; 512]);

        // The old name can be used for a new image, even through another gateway.
        let _b = site.start("b", "");
        site.ctl("b", &["lun", "add", &format!("{},size=4M", site.pool.image("d0"))]).expect_success();
        assert_eq!(lun_count(&a), 3);
    }

    #[test]
    #[ignore = "long tier"]
    fn paused_gateway_applies_new_access_rules_before_rejoining() {
        let Some(site) = Site::new() else { return };
        let (_a, mut b) = (site.start("a", &site.target(&initiators(&[ONE, TWO]))), site.start("b", ""));
        site.ctl("a", &["gateway", "move", "0", "b"]).expect_success();
        let mut revoked = site.login(&b, TWO, None).unwrap();
        wait_for("the LUN is ready", || revoked.is_ready(0).then_some(()));
        b.daemon().signal(Signal::STOP);
        let said = site.ctl("a", &["--json", "access", "revoke", TWO, "--end-sessions"]).expect_success();
        assert!(said.contains("gateway b is down or paused"), "{said}");
        b.daemon().signal(Signal::CONT);
        b.wait_for_log("has joined again");
        let log = b.log();
        assert!(log.find("configuration reloaded").unwrap() < log.find("has joined again").unwrap(), "{log}");
        revoked.until_closed();
    }

    #[test]
    #[ignore = "long tier"]
    fn access_is_revoked_even_if_gateway_cannot_read_chap_secrets() {
        let Some(site) = Site::new() else { return };
        let b = site.start("b", &site.target(&initiators(&[ONE, TWO])));
        let site = site.with_key_store();
        let _a = site.start("a", "");
        let mut revoked = site.login(&b, TWO, None).unwrap();
        let text = site.target(&format!("{}\n{}", site.chap(SECRETS[0]), initiators(&[ONE])));
        assert!(site.apply("a", &text).expect_failure().contains("config-key get"));
        revoked.until_closed();
        assert!(site.login(&b, ONE, None).is_none());
    }

    #[test]
    #[ignore = "long tier"]
    fn lun_removal_is_incomplete_while_a_write_is_in_flight() {
        let Some(site) = Site::new() else { return };
        let image = site.pool.spec("d0");
        site.pool.rbd(&["create", "--size", "4M", &image]);
        // Throttle the image, so that librbd delays the write below for two minutes.
        site.pool.rbd(&["config", "image", "set", &image, "rbd_qos_write_bps_limit", "64"]);
        let limits = "[limits]\nping_interval = 300\ndrain_timeout = 1";
        let (_a, mut b) = (site.start("a", &site.target(&initiators(&[ONE, TWO]))), site.start("b", limits));
        site.ctl("a", &["gateway", "move", "0", "b"]).expect_success();
        let client = client_of(&site, "b");
        let mut peer = site.login(&b, TWO, None).unwrap();
        wait_for("the LUN is ready", || peer.is_ready(0).then_some(()));
        let mut write = peer.command_frame(0, &rw10(0x2a, 0, 16), 0xa1, 8192);
        write.data = vec![7; 8192];
        peer.send(&write);

        assert!(
            site.ctl("a", &["--save", "lun", "remove", "0"]).expect_failure().contains("has not completed")
        );
        for _ in 0..2 {
            assert!(site.ctl("a", &["access", "revoke", TWO]).expect_failure().contains("gateway b: "));
        }
        b.daemon().signal(Signal::STOP);
        site.ctl("a", &["access", "revoke", ONE]).expect_success();
        assert!(site.pool.ceph(&["osd", "blocklist", "ls"]).contains(&client));
    }

    #[test]
    #[ignore = "long tier"]
    fn revocation_blocklists_a_paused_owner() {
        assert_paused_owner_is_fenced(&["access", "revoke", TWO, "--end-sessions"], true);
    }

    /// Each gateway has a different image as LUN 0, in a pool that the other gateway cannot access. They share
    /// only the pool of LUN 1.
    #[test]
    #[ignore = "long tier"]
    fn lun_number_conflict_is_detected_if_gateways_share_only_one_pool() {
        let (Some(mut site), Some(own), Some(other)) = (Site::new(), Pool::shared(), Pool::shared()) else {
            return;
        };
        let mut command = |name: &str, first: &Pool| {
            let (user, keyring) =
                (format!("{}-{name}", site.pool.name()), site.folder.name(&format!("{name}.key")));
            let osd = format!("profile rbd pool={}, profile rbd pool={}", first.name(), site.pool.name());
            let client = format!("client.{user}");
            site.pool.ceph(&[
                "auth",
                "get-or-create",
                &client,
                "mon",
                "profile rbd",
                "osd",
                &osd,
                "-o",
                &keyring,
            ]);
            site.user = format!("ceph_id = '{user}'\nceph_keyring = '{keyring}'");
            let luns = format!("lun = [{{ path = '{}', size = '4M' }}, ", first.image("first"));
            let text = format!("single_path = ['{ONE}']\n{}", site.target("").replace("lun = [", &luns));
            site.command(PROGRAMS.target, name, &text)
        };
        let _a = Target::start(command("a", &own));
        let said = run(&mut command("b", &other), TIMEOUT).expect_failure();
        assert!(said.contains("may know LUN 0"), "{said}");
    }

    #[test]
    #[ignore = "long tier"]
    fn group_configuration_fixture_loads() {
        load_group_fixture("fixtures/gateway-group-1", "fixture");
    }

    #[test]
    #[ignore = "long tier"]
    fn group_configuration_that_has_ended_sessions_loads() {
        load_group_fixture("fixtures/compat/0.2.0/gateway-group", "rotated");
    }
}
