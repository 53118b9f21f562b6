//! OCF and systemd resources, and the user, environment and working directory of resource commands.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use lunkeep_tests::agents::Agents;
use lunkeep_tests::process::{self, Daemon, TIMEOUT};
use lunkeep_tests::report::skip;
use rustix::process::Signal;

use super::site::Site;

/// A one-node cluster with Debian's resource agents.
fn with_agents(resources: &str) -> Option<Site> {
    let agents = Agents::find()?;
    let mut site = Site::new(&["a"], "", resources);
    use_agents(&mut site, &agents);
    Some(site)
}

fn use_agents(site: &mut Site, agents: &Agents) {
    site.environment = vec![
        ("OCF_ROOT", agents.ocf_root().display().to_string()),
        ("HA_BIN", agents.ha_bin().display().to_string()),
        ("HA_RSCTMP", site.folder.path().display().to_string()),
        ("HA_LOGFACILITY", "none".into()),
    ];
}

#[test]
#[ignore = "system tier"]
fn ocf_resource_starts_restarts_on_failure_and_stops() {
    let resource = "resource = [{ name = \"dummy\", ocf = \"heartbeat:Dummy\", interval = \"100ms\" }]";
    let Some(mut site) = with_agents(resource) else { return };
    site.check().expect_success();
    site.boot("a");
    site.wait_online("a");
    let state = "Dummy-data.dummy.state";
    std::fs::remove_file(site.folder.file(state)).unwrap();
    site.wait_for("the failure is logged", |site| site.events("a").contains("code 7 (not running)"));
    site.wait_for("the restart", |site| site.has(state));
    site.cluster("a", &["stop", "data"]).expect_success();
    assert!(!site.has(state));
}

#[test]
#[ignore = "system tier"]
fn config_check_validates_ocf_agent_parameters() {
    let good = r#"ocf = "heartbeat:Filesystem", params = { device = "/missing", directory = "/srv", fstype = "ext4" }"#;
    let Some(site) = with_agents(&format!("resource = [{{ name = \"r\", {good} }}]")) else { return };
    // The check must accept a missing device, because the device exists only while the group runs.
    site.check().expect_success();
    for (from, to, expected) in [
        ("fstype", "fstipe", "no parameter `fstipe`; did you mean `fstype`?"),
        ("directory = \"/srv\"", "options = \"ro\"", "requires the parameter `directory`"),
        ("\"/missing\"", "''", "code 6 (not configured): Please set OCF_RESKEY_device"),
        ("Filesystem", "Filesistem", "resource.d/heartbeat/Filesistem: No such file"),
        ("name = \"r\"", "name = \"r\", user = \"no-such-user\"", "there is no user \"no-such-user\""),
    ] {
        site.edit(from, to);
        let outcome = site.check();
        assert!(outcome.code() == Some(2) && outcome.stderr.contains(expected), "{outcome}");
        assert!(outcome.stderr.contains("resource r of data: "), "{outcome}");
        site.edit(to, from);
    }
}

/// Creates network and mount namespaces that last as long as the returned process. Also returns the command
/// prefix that enters them.
fn namespaces() -> Option<(Daemon, Vec<String>)> {
    let setup = "ip link set lo up && ip link add here type veth peer name there && ip link set here up && ip link set there up \
                 && echo ready && exec sleep 600";
    if !rustix::process::geteuid().is_root() {
        skip("", "needs root");
        return None;
    }
    let holder = Daemon::start(Command::new("unshare").args(["--mount", "--net", "sh", "-c", setup]));
    holder.wait_for_output(|lines| lines.iter().any(|line| line == "ready").then_some(()));
    let enter = ["nsenter", "--mount", "--net", "--target", &holder.id().to_string()].map(String::from);
    Some((holder, enter.into()))
}

#[test]
#[ignore = "system tier"]
fn mount_and_address_are_removed_if_daemon_hangs_or_restarts() {
    let resources = r#"
        [[group.resource]]
        name = "files"
        ocf = "heartbeat:Filesystem"
        params = { device = "site", directory = "FOLDER/mount", fstype = "tmpfs" }
        [[group.resource]]
        name = "address"
        after = ["files"]
        ocf = "heartbeat:IPaddr2"
        params = { ip = "192.0.2.50", cidr_netmask = 24, nic = "here" }"#;
    let Some(agents) = Agents::find() else { return };
    let Some((_holder, enter)) = namespaces() else { return };
    let mut site = Site::inside(enter, &["a"], "", resources);
    use_agents(&mut site, &agents);
    let mount = site.folder.name("mount");
    std::fs::create_dir(&mount).unwrap();
    let present = |site: &Site| {
        let seen = site.shell("ip -o address show dev here; cat /proc/self/mounts");
        [seen.contains("192.0.2.50/24"), seen.contains(&mount)]
    };
    site.check().expect_success();
    site.boot("a");
    site.wait_online("a");
    assert_eq!(present(&site), [true; 2]);
    site.node("a").signal(Signal::STOP);
    site.wait_for("the mount and the address are removed", |site| present(site) == [false; 2]);
    site.node("a").signal(Signal::CONT);
    site.wait_for("the mount and the address are restored", |site| present(site) == [true; 2]);
    site.cluster("a", &["stop", "data"]).expect_success();
    assert_eq!(present(&site), [false; 2]);

    site.node("a").kill();
    site.shell(&format!("mount -t tmpfs site {mount} && ip address add 192.0.2.50/24 dev here"));
    site.boot("a");
    site.wait_for("the leftover mount and address are removed", |site| present(site) == [false; 2]);
}

/// Logs each call, and exits from `start` with the code in the file `code`.
const AGENT: &str = r#"
echo "$1 $OCF_RESKEY_CRM_meta_timeout $OCF_RESKEY_CRM_meta_interval" >> FOLDER/trace
env > FOLDER/environment.$1
case $1 in
meta-data) echo '<resource-agent><action name="start" timeout="90s"/><action name="stop" timeout="2m"/></resource-agent>' ;;
start) touch FOLDER/up; exit "$(cat FOLDER/code)" ;;
stop) rm -f FOLDER/up ;;
monitor) test -e FOLDER/up && exit 190; exit 7 ;;
esac"#;

fn with_own_agent(start_code: u8) -> Site {
    let resource = "[[group.resource]]\nname = \"r\"\nocf = \"ocf:test:Own\"\ninterval = \"100ms\"\nstop_timeout = \"30s\"\n\
                    params = { text = \"a b\", port = 80, flag = true }\nenv = { OCF_ROOT = \"FOLDER\" }\n";
    let mut site = Site::new(&["a"], "", &format!("restarts = 1\nretry_after = \"1h\"\n{resource}"));
    site.script("resource.d/test/Own", AGENT);
    site.folder.write("code", start_code.to_string());
    site.boot("a");
    site
}

#[test]
fn agent_gets_ocf_environment() {
    let site = with_own_agent(0);
    site.wait_for("two monitors", |site| site.read("trace").matches("monitor 20000 100\n").count() >= 2);
    site.cluster("a", &["stop", "data"]).expect_success();
    let trace = site.read("trace").replace("monitor 20000 100\n", "");
    assert_eq!(trace, "meta-data 20000 0\nmonitor 20000 0\nstart 90000 0\nstop 30000 0\n");
    let notes = site.check().stderr;
    assert!(notes.contains("`stop_timeout` is shorter than the 120 s"), "{notes}");
    let environment = site.read("environment.start");
    for variable in [
        "OCF_RESKEY_text=a b",
        "OCF_RESKEY_port=80",
        "OCF_RESKEY_flag=true",
        "OCF_RA_VERSION_MAJOR=1",
        "OCF_RESOURCE_INSTANCE=data.r",
        "OCF_RESOURCE_PROVIDER=test",
        "OCF_RESOURCE_TYPE=Own",
        "LUNKEEP_EPOCH=1",
    ] {
        assert!(environment.lines().any(|line| line == variable), "{variable} is not in {environment}");
    }
}

#[test]
fn timeouts_default_to_ocf_agent_metadata() {
    let resource = r#"resource = [{ name = "r", ocf = "test:Own", env = { OCF_ROOT = "FOLDER" } }]"#;
    let mut site = Site::new(&["a"], "", resource);
    site.script("resource.d/test/Own", AGENT);
    site.folder.write("code", "0");
    site.boot("a");
    site.wait_online("a");
    site.cluster("a", &["stop", "data"]).expect_success();
    let trace = site.read("trace");
    assert!(trace.contains("start 90000 0\n") && trace.ends_with("stop 120000 0\n"), "{trace}");
}

#[test]
fn ocf_agent_start_is_retried_only_after_generic_error() {
    for (code, starts, reason) in
        [(1, 2, "r: it exited with code 1"), (5, 1, "r: it exited with code 5 (not installed)")]
    {
        let site = with_own_agent(code);
        assert_eq!(site.wait_failed("a"), reason);
        assert_eq!(site.read("trace").matches("start").count(), starts);
        assert!(!site.has("up"), "the failed start was not undone");
    }
}

#[test]
fn systemd_unit_starts_restarts_on_failure_and_stops() {
    let resource = "resource = [{ name = \"web\", systemd = \"web@1.service\", interval = \"100ms\" }]";
    let mut site = Site::new(&["a"], "", resource);
    let systemctl = r#"case "$*" in
        "start web@1.service") touch FOLDER/active ;;
        "stop web@1.service") rm -f FOLDER/active ;;
        "is-active --quiet web@1.service") test -e FOLDER/active || exit 3 ;;
        *) exit 1 ;;
    esac"#;
    site.script("bin/systemctl", systemctl);
    site.environment = vec![("PATH", format!("{}:/usr/bin:/bin", site.folder.name("bin")))];
    site.boot("a");
    site.wait_online("a");
    assert!(site.events("a").contains("stopped by the watchdog"), "a unit may have been enabled");
    std::fs::remove_file(site.folder.file("active")).unwrap();
    site.wait_for("the restart", |site| site.has("active"));
    site.cluster("a", &["stop", "data"]).expect_success();
    assert!(!site.has("active"));
}

#[test]
#[ignore = "system tier"]
fn resource_commands_run_with_configured_user_env_and_cwd() {
    if !rustix::process::geteuid().is_root() {
        return skip("", "needs root");
    }
    // Use /tmp, because `nobody` may lack access to the parents of the test's directory.
    let shared = tempfile::tempdir_in("/tmp").unwrap();
    std::fs::set_permissions(shared.path(), Permissions::from_mode(0o777)).unwrap();
    let show = "echo $(id -ru) $(id) $USER $HOME $GREETING";
    let resource = format!(
        "[[group.resource]]\nname = \"r\"\nuser = \"nobody\"\ndirectory = {:?}\nenv = {{ GREETING = \"hello\" }}\n\
         start = \"{show} > start\"\nstop = \"{show} > stop\"\n",
        shared.path()
    );
    let mut site = Site::new(&["a"], "", &resource);
    // Give the daemon supplementary groups, to check that resource commands do not inherit them.
    site.prefix = ["setpriv", "--groups", "1,2"].map(String::from).into();
    site.boot("a");
    site.wait_online("a");
    site.cluster("a", &["stop", "data"]).expect_success();
    let expected = "echo $(id -u nobody) $(id nobody) nobody ~nobody hello";
    let expected = process::run(Command::new("sh").args(["-c", expected]), TIMEOUT).expect_success();
    for file in ["start", "stop"] {
        assert_eq!(std::fs::read_to_string(shared.path().join(file)).unwrap(), expected);
    }
}
