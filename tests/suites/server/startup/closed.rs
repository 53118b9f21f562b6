//! A target without an access rule admits only this host. The server runs on a host of its own, in a network
//! namespace, and the test's thread is the other host.

use std::net::{SocketAddr, TcpStream};

use lunkeep_tests::network::{Host, Network, Side};
use lunkeep_tests::process::run;
use lunkeep_tests::releases;

use super::*;

const IQN: &str = "iqn.2026-11.org.example:lab";
const SECOND: &str = "iqn.2026-11.org.example:second";
const NODE: &str = "iqn.2026-11.org.example:node";
const STRANGER: &str = "iqn.2026-11.org.example:stranger";
const DISK: &str = "--iqn iqn.2026-11.org.example:lab --disk disk.vhdx,size=8M";

struct Site {
    folder: Folder,
    host: Host,
    _network: Network,
}

impl Site {
    fn new() -> Option<Self> {
        let network = Network::enter()?;
        Some(Self { folder: Folder::new(), host: network.host(1), _network: network })
    }

    /// A command on the storage host.
    fn command(&self, program: &str, line: &str) -> Command {
        let mut command = self.host.command(program);
        command.args(line.split_whitespace()).current_dir(self.folder.path());
        command.env("LUNKEEP_RUNTIME_DIR", self.folder.file("run"));
        command
    }

    fn run(&self, line: &str) -> Outcome {
        run(&mut self.command(PROGRAMS.target, line), TIMEOUT)
    }

    fn serve(&self, line: &str) -> Target {
        Target::start(self.command(PROGRAMS.target, &format!("serve --json {line}")))
    }

    /// Writes `lab.toml`, with `head` before its target and `tail` after.
    fn configure(&self, head: &str, tail: &str) {
        let target = format!("[[target]]\nname = '{IQN}'\nlun = [{{ path = 'disk.vhdx', size = '8M' }}]");
        self.folder.write("lab.toml", format!("{head}\n{target}\n{tail}\n"));
    }

    fn portal(&self) -> SocketAddr {
        (self.host.address(Side::Front), 3260).into()
    }

    fn listens(&self) -> bool {
        TcpStream::connect(self.portal()).is_ok()
    }

    fn admits(&self, target: &str, initiator: &str) -> bool {
        Peer::login_with(self.portal(), target, 1, &[("InitiatorName", initiator)]).map(Peer::logout).is_ok()
    }

    #[track_caller]
    fn assert_usable_locally(&self, url: &Value) {
        let line = format!("info {} --state local", url.as_str().unwrap());
        run(&mut self.command(PROGRAMS.initiator, &line), TIMEOUT).expect_success();
    }

    /// Runs the command that the log of `target` gives in its line with `about`.
    fn follow_advice(&self, target: &Target, about: &str) {
        target.wait_for_log(about);
        let log = target.log();
        let line = log.lines().rfind(|line| line.contains(about)).unwrap();
        let (_, advice) = line.split_once("to admit it: ").expect(line);
        self.folder.shell(&advice.replace("lunkeep-target ctl", &format!("{} ctl", PROGRAMS.target)));
    }
}

fn url(target: &Target, index: usize) -> &Value {
    &target.document()["targets"][index]["luns"][0]["urls"][0]
}

#[test]
#[ignore = "system tier"]
fn server_without_a_rule_listens_on_loopback_and_says_how_to_admit_others() {
    let Some(site) = Site::new() else { return };
    site.configure("", "");
    for (line, advice) in [(DISK, "--allow-initiator NAME"), ("lab.toml", "initiator = [")] {
        let target = site.serve(line);
        assert!(!site.listens(), "{line}");
        site.assert_usable_locally(url(&target, 0));
        target.wait_for_log(advice);
        assert!(!target.document()["targets"][0]["connect"].to_string().contains("Multipath"));
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn each_kind_of_rule_admits_whom_it_names_on_all_addresses() {
    let Some(site) = Site::new() else { return };
    site.folder.write("secret", "a long secret");
    for (flags, admitted) in [
        (&*format!("--allow-initiator {NODE} --allow-initiator {NODE}-b"), [true, false]),
        ("--allow-from 198.51.100.0/24", [true, true]),
        ("--allow-from 192.0.2.0/24", [false, false]),
        ("--chap-user alice --chap-secret-file secret", [false, false]),
        ("--allow-anyone", [true, true]),
    ] {
        let target = site.serve(&format!("{DISK} {flags}"));
        assert_eq!([NODE, STRANGER].map(|name| site.admits(IQN, name)), admitted, "{flags}");
        if flags.contains("chap") {
            assert!(Peer::login_as(site.portal(), IQN, 1, ("alice", "a long secret"), &[]).is_ok());
        }
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn network_portal_needs_a_rule() {
    let Some(site) = Site::new() else { return };
    let head = format!("portal = [{{ listen = '{}' }}]", site.portal());
    site.configure(&head, "");
    for (line, advice) in [
        (&*format!("{DISK} --listen 0.0.0.0"), "--allow-anyone"),
        (&format!("{DISK} --listen [::] --check"), "--allow-anyone"),
        (&format!("{DISK} --gateway a"), "--allow-anyone"),
        ("lab.toml", "others = \"allow\""),
    ] {
        let outcome = site.run(&format!("serve {line}"));
        assert!(outcome.code() == Some(2) && outcome.stderr.contains(advice), "{line}: {outcome}");
    }
    assert!(!site.folder.file("disk.vhdx").exists());

    site.configure(&head, "others = \"allow\"");
    let target = site.serve("lab.toml");
    assert!(PROGRAMS.ctl_refused(&target, &["target", "add", SECOND]).contains("--allow-anyone"));
    PROGRAMS.ctl(&target, &["target", "add", SECOND, "--allow-anyone"]);
    assert!(site.admits(IQN, STRANGER) && site.admits(SECOND, STRANGER));
    site.configure(&head, "");
    assert!(PROGRAMS.ctl_refused(&target, &["reload"]).contains("has no access rule"));
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn rule_of_one_target_does_not_open_another() {
    let Some(site) = Site::new() else { return };
    site.configure("", &format!("[[target]]\nname = '{SECOND}'\nothers = 'allow'"));
    let target = site.serve("lab.toml");
    let third = "iqn.2026-11.org.example:third";
    PROGRAMS.ctl(&target, &["target", "add", third]);
    assert_eq!([IQN, SECOND, third].map(|name| site.admits(name, STRANGER)), [false, true, false]);
    let found =
        PROGRAMS.initiator_in(&site.folder, &["discover", &site.portal().to_string()]).expect_success();
    assert!(found.contains(SECOND) && !found.contains(IQN), "{found}");
    site.assert_usable_locally(url(&target, 0));
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn first_rule_moves_the_default_portals_to_all_addresses() {
    let Some(site) = Site::new() else { return };
    for (change, name) in [
        (&["target", "add", SECOND, "--allow-initiator", NODE][..], SECOND),
        (&["access", "allow", NODE], IQN),
        (&["reload"], IQN),
    ] {
        site.configure("", "");
        let target = site.serve("lab.toml");
        assert!(!site.listens());
        if change == ["reload"] {
            site.configure("", &format!("initiator = [{{ name = '{NODE}' }}]"));
        }
        PROGRAMS.ctl(&target, change);
        assert!(site.listens(), "{change:?}");
        assert!(site.admits(name, NODE) && !site.admits(IQN, STRANGER), "{change:?}");
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn refusal_is_logged_with_the_command_that_admits_the_initiator() {
    let Some(site) = Site::new() else { return };
    let listed = format!("--allow-initiator {NODE}");
    for (flags, name) in [
        (&*listed, STRANGER),
        (&listed, "-x'; touch injected; '"),
        ("--allow-from 192.0.2.0/24", STRANGER),
        (&format!("{listed} --allow-from 192.0.2.0/24"), STRANGER),
    ] {
        let target = site.serve(&format!("{DISK} {flags}"));
        assert!(!site.admits(IQN, name));
        site.follow_advice(&target, "refused");
        assert!(site.admits(IQN, name), "{flags} {name}");
        target.stop();
    }
    assert!(!site.folder.file("injected").exists());

    for (flags, about) in [(&*listed, "discovery found no target"), ("--allow-from 192.0.2.0/24", "refused")]
    {
        let target = site.serve(&format!("{DISK} {flags}"));
        let discover = || PROGRAMS.initiator_in(&site.folder, &["discover", &site.portal().to_string()]);
        assert!(!discover().stdout.contains(IQN));
        site.follow_advice(&target, about);
        if about == "refused" {
            discover();
            site.follow_advice(&target, "discovery found no target");
        }
        assert!(discover().expect_success().contains(IQN), "{flags}");
        target.stop();
    }
}

#[test]
#[ignore = "system tier"]
fn import_asks_before_serving_an_open_tgt_target_to_the_network() {
    let Some(site) = Site::new() else { return };
    let disk = site.folder.write("disk.raw", vec![0; 1 << 20]);
    site.folder.write("targets.conf", format!("<target {IQN}>\nbacking-store {}\n</target>", disk.display()));
    let said = site.run("import targets.conf -o lab.toml").expect_failure();
    assert!(said.contains("--listen") && said.contains("--allow-anyone"), "{said}");
    for (flags, is_open) in [("--listen 127.0.0.1", false), ("--allow-anyone", true)] {
        site.run(&format!("import targets.conf -o lab.toml {flags}")).expect_success();
        let target = site.serve("lab.toml");
        assert_eq!(site.listens() && site.admits(IQN, STRANGER), is_open);
        target.stop();
        std::fs::remove_file(site.folder.file("lab.toml")).unwrap();
    }
}

/// Backs up a server of `programs` that has `flags`, and returns whether the restored one admits another host.
fn is_restored_open(programs: Programs, flags: &str) -> Option<bool> {
    let site = Site::new()?;
    let target = Target::start(site.command(programs.target, &format!("serve --json {DISK} {flags}")));
    run(&mut site.command(programs.target, "backup create backups --image disk.vhdx"), TIMEOUT)
        .expect_success();
    target.stop();
    let restored = site.run("backup restore backups --to restored --clear-reservations");
    let target = site.serve("restored/lab.toml");
    let is_open = site.listens() && site.admits(IQN, STRANGER);
    assert_eq!(site.listens(), is_open);
    assert_eq!(
        restored.stderr.contains("admitted anyone"),
        is_open && flags != "--allow-anyone",
        "{restored}"
    );
    target.stop();
    Some(is_open)
}

#[test]
#[ignore = "system tier"]
fn restored_target_is_as_open_as_its_original() {
    for (flags, is_open) in [("", false), ("--allow-anyone", true)] {
        let Some(found) = is_restored_open(PROGRAMS, flags) else { return };
        assert_eq!(found, is_open, "{flags}");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn restored_target_of_0_1_3_is_as_open_as_its_original() {
        let Some(old) = releases::programs("0.1.3") else { return };
        for (flags, is_open) in [("", true), ("--listen 0.0.0.0", true), ("--listen 127.0.0.1", false)] {
            let Some(found) = is_restored_open(old, flags) else { return };
            assert_eq!(found, is_open, "{flags}");
        }
    }
}
