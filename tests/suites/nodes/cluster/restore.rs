//! Follows the manual and the error messages for restored, copied and renumbered labs and nodes.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use lunkeep_initiator::cluster::membership::Record;
use lunkeep_initiator_node::node_daemon::status::Status;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::process::{self, Daemon, Outcome, TIMEOUT};
use lunkeep_tests::target::{Folder, Target};
use rustix::process::Signal;

use super::fixture::{PROGRAMS, online, status_at};

const BACKUP_PAGE: &str = include_str!("../../../../docs/operating/backup.md");
const MOVING_PAGE: &str = include_str!("../../../../docs/operating/moving-disks.md");
const FAILOVER_PAGE: &str = include_str!("../../../../docs/operating/failover.md");

/// Returns `arguments`, which `page` must show.
#[track_caller]
fn documented<'a>(page: &str, arguments: &'a str) -> &'a str {
    assert!(page.contains(arguments), "the manual no longer has `{arguments}`");
    arguments
}

/// Serves a data LUN and a coordinator from the directory `lab`, on a port that a restore can use again.
fn new_lab(folder: &Folder) -> Target {
    fs::create_dir(folder.file("lab")).unwrap();
    let config = format!(
        r#"portal = [{{ listen = "{}" }}]
        [[target]]
        name = "iqn.2026-11.org.example:lab"
        lun = [{{ path = "data.vhdx", size = "16M" }}, {{ path = "coordinator.vhdx", size = "4M" }}]"#,
        own_address()
    );
    folder.write("lab/lab.toml", config);
    serve(folder, "lab")
}

fn serve(folder: &Folder, directory: &str) -> Target {
    Target::configured(PROGRAMS, &folder.file(directory).join("lab.toml"), &[])
}

fn back_up(folder: &Folder, target: &Target) {
    PROGRAMS
        .target_in(folder, &format!("backup create backups --socket {}", target.socket()))
        .expect_success();
}

fn claim(folder: &Folder, url: &str, more: &[&str]) -> Outcome {
    PROGRAMS.initiator([&["claim", url, "--state", &folder.name("operator")], more].concat())
}

/// Node daemons with the group `data`. Each node's state directory has the node's name.
struct Cluster {
    nodes: BTreeMap<&'static str, Daemon>,
    folder: Folder,
}

impl Cluster {
    /// Starts a and b, and waits until the group runs on a.
    fn start(name: &str, nodes: &[&str], target: &Target) -> Self {
        let folder = Folder::new();
        let node = |name| format!("[[node]]\nname = \"{name}\"\naddresses = [\"{}\"]\n", own_address());
        let config = format!(
            r#"cluster = "{name}"
            heartbeat = "100ms"
            misses = 10
            coordinator = [{{ url = "{coordinator}" }}]
            {tables}
            [[group]]
            name = "data"
            nodes = {nodes:?}
            lun = [{{ url = "{data}" }}]
            resource = [{{ name = "program", run = "echo $LUNKEEP_NODE >> {starts}; exec sleep 1000" }}]"#,
            coordinator = target.url(1),
            tables = nodes.iter().map(node).collect::<String>(),
            data = target.url(0),
            starts = folder.name("starts"),
        );
        folder.write_cluster("cluster.toml", config);
        let mut cluster = Self { nodes: BTreeMap::new(), folder };
        cluster.boot_both();
        cluster
    }

    fn node(&self, config: &str, name: &str, state: &str) -> Command {
        let mut command = Command::new(PROGRAMS.initiator);
        command.arg("node").arg(self.folder.file(config));
        command.args(["--name", name, "--state", &self.folder.name(state)]);
        command
    }

    fn boot_with(&mut self, config: &str, name: &'static str) {
        let daemon = Daemon::start(&mut self.node(config, name, name));
        self.nodes.insert(name, daemon);
    }

    fn boot(&mut self, name: &'static str) {
        self.boot_with("cluster.toml", name);
    }

    fn boot_both(&mut self) {
        self.boot("a");
        self.boot("b");
        self.wait_for_member("b");
        self.ask("b", &["move", "data", "a"]).expect_success();
        self.wait_for_owner("a");
    }

    fn stop(&mut self, name: &str) {
        let mut daemon = self.nodes.remove(name).unwrap();
        daemon.signal(Signal::TERM);
        assert!(daemon.wait(TIMEOUT).is_some_and(|status| status.success()), "{daemon}");
    }

    fn kill(&mut self, name: &str) {
        self.nodes.remove(name).unwrap().kill();
    }

    /// Starts a node that must refuse to run, and returns its message.
    fn refusal(&self, config: &str, name: &str, state: &str) -> String {
        let outcome = process::run(&mut self.node(config, name, state), TIMEOUT);
        assert_eq!(outcome.code(), Some(2), "{outcome}");
        outcome.stderr
    }

    fn ask(&self, node: &str, arguments: &[&str]) -> Outcome {
        let socket = self.folder.name(&format!("{node}/control.sock"));
        PROGRAMS.initiator([&["cluster", "--socket", &socket], arguments].concat())
    }

    fn status(&self, node: &str) -> Option<Status> {
        status_at(&self.folder.file(&format!("{node}/control.sock")))
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.folder.file(name)).unwrap_or_default()
    }

    fn logs(&self) -> String {
        self.nodes.values().map(ToString::to_string).collect()
    }

    #[track_caller]
    fn wait_for(&self, what: &str, holds: impl Fn() -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !holds() {
            assert!(Instant::now() < end, "timed out waiting until {what}\n{}", self.logs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until `node` shares a view with a, and has logged in to the group's LUN.
    #[track_caller]
    fn wait_for_member(&self, node: &str) {
        let is_ready = |status: Status| {
            ["a", node].iter().all(|&name| {
                status.nodes.iter().any(|own| own.name == name && own.state == "member")
                    && status.groups[0].nodes.iter().any(|own| own.name == name && own.fitness == "able")
            })
        };
        self.wait_for("the node has joined", || self.status(node).is_some_and(is_ready));
    }

    #[track_caller]
    fn wait_for_owner(&self, node: &str) {
        self.wait_for("the group is online", || {
            self.status(node).as_ref().and_then(online).as_deref() == Some(node)
                && self.read("starts").lines().last() == Some(node)
        });
    }

    /// Runs the recipe's last command, and then tests its verdict.
    #[track_caller]
    fn finish_recipe(&mut self) {
        let check: Vec<_> = documented(BACKUP_PAGE, "check --move").split(' ').collect();
        self.ask("a", &check).expect_success();
        self.wait_for_owner("a");
        self.assert_fails_over();
    }

    #[track_caller]
    fn assert_fails_over(&mut self) {
        self.kill("a");
        self.wait_for_owner("b");
    }

    /// The starts of the group, and the interruptions of a's claim. A busy machine can also expire its lease.
    fn disturbances(&self) -> usize {
        let events = self.read("a/events.jsonl");
        self.read("starts").lines().count() + events.matches("the target does not respond").count()
    }

    /// Copies a's state directory, as cloning its machine does.
    fn clone_a(&self, to: &str) {
        self.folder.shell(&format!("rm -rf {to}; cp -a a {to}"));
    }
}

#[test]
fn restored_lab_fails_over() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    back_up(&folder, &target);
    // The nodes' state is now newer than the backup's coordinator.
    cluster.assert_fails_over();
    cluster.stop("b");
    target.stop();

    let restore = documented(BACKUP_PAGE, "backup restore backups --to restored --clear-reservations");
    PROGRAMS.target_in(&folder, restore).expect_success();
    let _target = serve(&folder, "restored");
    cluster.boot_both();
    cluster.finish_recipe();
}

#[test]
fn lab_with_lost_reservations_fails_over_whether_or_not_its_coordinator_is_claimed() {
    let folder = Folder::new();
    let mut target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    back_up(&folder, &target);
    cluster.stop("a");
    for luns in [1, 2] {
        cluster.stop("b");
        target.stop();
        PROGRAMS.target_in(&folder, &format!("backup restore backups --to {luns}")).expect_success();
        target = serve(&folder, &luns.to_string());
        for lun in 0..luns {
            claim(&folder, &target.url(lun), &["--force", "--", "true"]).expect_success();
        }
        cluster.boot_both();
        cluster.assert_fails_over();
    }
}

#[test]
fn renamed_copy_from_a_backup_fails_over_beside_its_original() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut original = Cluster::start("lab", &["a", "b"], &target);
    back_up(&folder, &target);
    let before = original.disturbances();

    let restore = documented(BACKUP_PAGE, "backup restore backups --to restored --new-identities --listen");
    PROGRAMS.target_in(&folder, &format!("{restore} 127.0.0.1:0")).expect_success();
    let copied = serve(&folder, "restored");
    Cluster::start("copy", &["a", "b"], &copied).finish_recipe();

    assert_eq!(original.disturbances(), before, "{}", original.logs());
    original.assert_fails_over();
}

#[test]
fn copied_directory_fails_over_beside_its_original() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut original = Cluster::start("lab", &["a", "b"], &target);
    original.stop("b");
    original.stop("a");
    target.stop();
    folder.shell(documented(MOVING_PAGE, "cp -a lab lab2"));
    let _target = serve(&folder, "lab");
    original.boot_both();
    let before = original.disturbances();

    PROGRAMS.target_in(&folder, documented(MOVING_PAGE, "image state reset lab2/lab.toml")).expect_success();
    let copied = Target::serve(PROGRAMS, [folder.file("lab2/lab.toml")]);
    Cluster::start("lab", &["a", "b"], &copied).finish_recipe();

    assert_eq!(original.disturbances(), before, "{}", original.logs());
}

#[test]
fn lab_fails_over_after_its_coordinator_was_reverted_with_it() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    // The snapshot's coordinator lists only a.
    cluster.stop("b");
    PROGRAMS.ctl(&target, &["snapshot", "create", "alone"]);
    cluster.boot("b");
    cluster.wait_for_member("b");
    cluster.ask("a", &["stop", "data"]).expect_success();
    PROGRAMS.ctl(&target, &["snapshot", "revert", "alone", "--force"]);
    cluster.ask("a", &["start", "data"]).expect_success();
    cluster.wait_for_owner("a");
    cluster.assert_fails_over();
}

/// Restarts b with `new`, beside the owner a and whatever c runs with, and then a.
fn change_beside_the_owner(cluster: &mut Cluster, new: &str) {
    let before = cluster.disturbances();
    cluster.stop("b");
    cluster.boot_with(new, "b");
    cluster.wait_for("b explains why it waits", || {
        cluster.ask("b", &["status"]).stdout.contains("timers, and has quorum with them")
    });
    // Long enough for a view and a takeover.
    std::thread::sleep(Duration::from_secs(3));
    let quorate = ["a", "b"].map(|node| cluster.status(node).unwrap().quorate);
    assert_eq!((quorate, cluster.disturbances()), ([true, false], before), "{}", cluster.logs());
    cluster.stop("a");
    cluster.boot_with(new, "a");
}

#[test]
fn added_node_may_start_first() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    let c = format!("[[node]]\nname = \"c\"\naddresses = [\"{}\"]\n[[group]]", own_address());
    cluster.folder.write("three.toml", cluster.read("cluster.toml").replace("[[group]]", &c));
    cluster.boot_with("three.toml", "c");
    cluster.wait_for("a reports c", || {
        cluster.ask("a", &["status"]).stdout.contains("node 3 has another node list")
    });
    change_beside_the_owner(&mut cluster, "three.toml");
    cluster.wait_for("the check passes", || cluster.ask("c", &["check"]).code() == Some(0));
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn removed_node_may_stop_last() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b", "c"], &target);
    cluster.boot("c");
    cluster.wait_for_member("c");
    let config = cluster.read("cluster.toml").replace(r#", "c"]"#, "]");
    let (nodes, rest) = config.rsplit_once("[[node]]").unwrap();
    // With these votes, b would have quorum alone.
    let nodes = nodes.replace("name = \"b\"", "name = \"b\"\nvotes = 2");
    cluster.folder.write("two.toml", format!("{nodes}[[group]]{}", rest.split_once("[[group]]").unwrap().1));
    change_beside_the_owner(&mut cluster, "two.toml");
    cluster.wait_for("the group runs again, and b reports c", || {
        cluster.status("b").as_ref().and_then(online).is_some()
            && cluster.ask("b", &["status"]).stdout.contains("stop it if it was removed")
    });
}

#[test]
fn restored_lab_fails_over_on_new_hosts() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    back_up(&folder, &target);
    cluster.stop("b");
    cluster.stop("a");
    target.stop();
    PROGRAMS.target_in(&folder, "backup restore backups --to restored --clear-reservations").expect_success();
    Cluster::start("lab", &["a", "b"], &serve(&folder, "restored")).finish_recipe();
}

#[test]
fn node_that_the_coordinator_does_not_list_says_so() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    cluster.stop("b");
    cluster.wait_for("a has won the tie", || {
        cluster.status("a").is_some_and(|status| status.quorate && status.nodes[1].state == "absent")
    });
    cluster.kill("a");
    cluster.boot("b");
    cluster
        .wait_for("b explains", || cluster.ask("b", &["status"]).stdout.contains("does not list this node"));
    cluster.boot("a");
    cluster.wait_for("the check passes", || cluster.ask("b", &["check"]).code() == Some(0));
}

/// Gives the coordinator a far newer record than the nodes know, and leaves b alone.
fn overtakes_newer_record(restarts: bool) {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    // Both nodes read the record within the failure timeout of forming a view.
    std::thread::sleep(Duration::from_secs(2));
    if restarts {
        cluster.kill("b");
        cluster.kill("a");
    }
    let url = target.url(1);
    let file = folder.name("record");
    PROGRAMS.initiator_in(&folder, &["read", &url, "--length", "512", "-o", &file]).expect_success();
    let mut record = Record::decode(&fs::read(&file).unwrap()).unwrap().unwrap();
    // As if the nodes had been restored to a time 65,536 rounds earlier.
    record.epoch += 1 << 28;
    fs::write(&file, record.encode(512)).unwrap();
    PROGRAMS.initiator_in(&folder, &["write", &url, "-i", &file]).expect_success();
    if restarts {
        cluster.boot("b")
    } else {
        cluster.kill("a")
    }
    cluster.wait_for_owner("b");
}

#[test]
fn running_node_overtakes_a_newer_coordinator_record() {
    overtakes_newer_record(false);
}

#[test]
fn restarted_node_overtakes_a_newer_coordinator_record() {
    overtakes_newer_record(true);
}

#[test]
fn stopped_group_can_be_checked_under_the_name_of_its_cluster() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let cluster = Cluster::start("lab", &["a", "b"], &target);
    let check = || {
        let flags = documented(FAILOVER_PAGE, "--cluster lab").split(' ');
        claim(&folder, &target.url(0), &Vec::from_iter(flags.chain(["--", "true"])))
    };
    let before = cluster.disturbances();
    assert_eq!(check().code(), Some(7));
    assert_eq!(cluster.disturbances(), before, "{}", cluster.logs());

    cluster.ask("a", &["stop", "data"]).expect_success();
    check().expect_success();
    cluster.ask("a", &["start", "data"]).expect_success();
    cluster.wait_for_owner("a");
}

#[test]
fn refusing_coordinator_is_asked_calmly_and_its_advice_works() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b"], &target);
    claim(&folder, &target.url(1), &["--", "true"]).expect_success();
    let refusals =
        |cluster: &Cluster| cluster.nodes["b"].log().matches("breaks no tie: it is reserved").count();
    cluster.kill("a");
    // Each refusal is logged, up to the limit of 10. A pause is the heartbeat interval of 100 ms.
    cluster.wait_for("the limit is reached", || refusals(&cluster) >= 10);
    let log = cluster.nodes["b"].log();
    let times: Vec<_> = log.lines().filter(|line| line.contains("breaks no tie")).map(logged_at).collect();
    let elapsed = (times[times.len() - 1] - times[times.len() - 4]).rem_euclid(60.0);
    assert!(elapsed >= 0.2, "no pauses:\n{log}");
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(refusals(&cluster), 10, "{}", cluster.logs());

    assert!(log.contains("`lunkeep-initiator claim URL --release`"), "{log}");
    claim(&folder, &target.url(1), &["--release"]).expect_success();
    cluster.wait_for_owner("b");
}

/// The seconds in the timestamp of a log line.
fn logged_at(line: &str) -> f64 {
    line.split_once('Z').and_then(|(time, _)| time.rsplit(':').next()?.parse().ok()).unwrap()
}

/// Runs `follow`, which starts c, beside a group that runs on a. Node c must join without disturbing the
/// group, and then be able to run it.
fn beside_running_group(follow: impl FnOnce(&mut Cluster)) {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b", "c"], &target);
    let before = cluster.disturbances();
    follow(&mut cluster);
    cluster.wait_for_member("c");
    // Let a report a closed session.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(cluster.disturbances(), before, "{}", cluster.logs());
    cluster.ask("a", &["move", "data", "c"]).expect_success();
    cluster.wait_for_owner("c");
}

/// Starts and stops c, which then has a state directory.
fn run_c_once(cluster: &mut Cluster) {
    cluster.boot("c");
    cluster.wait_for_member("c");
    cluster.stop("c");
}

#[test]
fn advice_for_a_renamed_clone_works() {
    beside_running_group(|cluster| {
        cluster.clone_a("c");
        let advice = cluster.refusal("cluster.toml", "c", "c");
        let directory = cluster.folder.name("c");
        assert!(
            advice.trim_end().ends_with(&format!("empty its whole state directory, {directory}")),
            "{advice}"
        );
        cluster.folder.shell("rm -r c/*");
        cluster.boot("c");
    });
}

#[test]
fn negative_control_clone_that_keeps_the_initiator_identity_disturbs_its_original() {
    let folder = Folder::new();
    let target = new_lab(&folder);
    let mut cluster = Cluster::start("lab", &["a", "b", "c"], &target);
    let before = cluster.disturbances();
    cluster.clone_a("c");
    cluster.folder.shell("rm c/membership.json");
    cluster.boot("c");
    cluster.wait_for("the group is disturbed", || cluster.disturbances() > before);
}

#[test]
fn advice_for_a_clone_with_the_name_of_its_original_works() {
    beside_running_group(|cluster| {
        cluster.clone_a("c");
        // On one machine the clone cannot bind the original's address.
        let config = cluster.read("cluster.toml");
        let address = config.lines().find(|line| line.starts_with("addresses")).unwrap();
        cluster
            .folder
            .write("clone.toml", config.replace(address, &format!("addresses = [\"{}\"]", own_address())));
        let advice = cluster.refusal("clone.toml", "a", "c");
        assert!(advice.contains("its own [[node]] and an empty state directory"), "{advice}");
        cluster.folder.shell("rm -r c/*");
        cluster.boot("c");
    });
}

#[test]
fn advice_for_a_renumbered_node_works() {
    beside_running_group(|cluster| {
        run_c_once(cluster);
        let config = cluster.read("cluster.toml");
        let tables: Vec<_> = config.split("[[node]]").collect();
        let (last, group) = tables[3].split_once("[[group]]").unwrap();
        let mut config =
            format!("{}[[node]]{last}[[node]]{}[[node]]{}[[group]]{group}", tables[0], tables[1], tables[2]);
        cluster.folder.write("reordered.toml", &config);
        let advice = cluster.refusal("reordered.toml", "c", "c");
        assert!(advice.contains("write `id = 3` in its [[node]], and likewise for the others"), "{advice}");
        for (name, id) in [("a", 1), ("b", 2), ("c", 3)] {
            config = config.replace(&format!("name = \"{name}\""), &format!("name = \"{name}\"\nid = {id}"));
        }
        cluster.folder.write("reordered.toml", config);
        cluster.boot_with("reordered.toml", "c");
    });
}

#[test]
fn advice_for_a_restored_node_works() {
    beside_running_group(|cluster| {
        run_c_once(cluster);
        cluster.folder.shell("cp -a c saved");
        run_c_once(cluster);
        cluster.folder.shell("rm -r c; mv saved c; rm c/membership.json");
        cluster.boot("c");
    });
}

#[test]
fn advice_for_damaged_state_files_works() {
    beside_running_group(|cluster| {
        for (file, advice) in
            [("c/membership.json", "remove the file"), ("c/initiator/identity.json", "delete it")]
        {
            run_c_once(cluster);
            let path = cluster.folder.write(file, "");
            let refusal = cluster.refusal("cluster.toml", "c", "c");
            assert!(refusal.contains(file) && refusal.contains(advice), "{refusal}");
            fs::remove_file(path).unwrap();
        }
        cluster.boot("c");
    });
}
