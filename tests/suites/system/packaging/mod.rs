//! Tests the packages: their content, installation, unprivileged operation, upgrade under load, and removal.

mod deb;
mod demo;
mod install;
mod python;
mod service;
mod version;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lunkeep_tests::foreign;
use lunkeep_tests::loopback::own_address;
use lunkeep_tests::manual;
use lunkeep_tests::process::{self, Outcome};
use lunkeep_tests::programs;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::{Folder, Programs, Target};

const PROGRAMS: Programs = programs!();

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn run(command: &mut Command, limit: u64) -> Outcome {
    process::run(command, Duration::from_secs(limit))
}

#[test]
#[ignore = "system tier"]
fn packaged_manual_has_no_broken_links() {
    let folder = Folder::new();
    run(Command::new(repository().join("packaging/install-docs")).arg(folder.path()), 120).expect_success();
    manual::assert_links_resolve(folder.path());
    // The messages and configuration files of releases up to 0.1.2 name these pages.
    for page in ["serve", "control", "cluster", "backup", "from-tgt", "reservations"] {
        assert!(folder.file(&format!("docs/{page}.md")).is_file(), "{page}");
    }
    if foreign::available_for("the rendered manual", &["mdbook"]) {
        assert!(folder.file("book/start/tutorial.html").is_file());
    }
}

#[test]
fn example_configs_are_valid() {
    let mut seen = 0;
    let examples = std::fs::read_dir(repository().join("packaging/examples")).unwrap();
    let configs = examples
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|end| end == "toml"));
    for path in configs.chain([repository().join("packaging/target.toml")]) {
        let folder = Folder::new();
        // Replace the package's directories with the test's.
        let text = std::fs::read_to_string(&path)
            .unwrap()
            .replace("/var/lib/lunkeep", folder.path().to_str().unwrap())
            .replace("/etc/lunkeep/first.secret", "cluster.secret");
        folder.write_cluster_secret();
        // Omit the `[[group]]` sections of the cluster example, because they need resource agents. The
        // `cluster` suite tests those sections.
        let copy = folder.write("config.toml", text.split("\n[[group]]").next().unwrap());
        let (checked, good) = if text.contains("\n[[node]]") {
            (PROGRAMS.initiator(["node", "--check", "--name", "alpha", copy.to_str().unwrap()]), ": valid")
        } else {
            (PROGRAMS.target(["serve", "--check", copy.to_str().unwrap()]), "No problems found")
        };
        assert!(checked.success() && checked.stdout.contains(good), "{}: {checked}", path.display());
        seen += 1;
    }
    assert!(seen >= 4);
}

#[test]
fn node_config_check_reports_same_errors_as_startup() {
    let folder = Folder::new();
    let config = r#"
        cluster = "lab"
        state = "state"
        node = [{ name = "not-this-machine", addresses = ["ADDRESS"] }]
    "#
    .replace("ADDRESS", &own_address().to_string());
    let config = folder.write_cluster("cluster.toml", config);
    for (name, code, problem) in [
        // Expect exit code 1, because 2 would keep systemd from restarting the node. The host may get its
        // name from the network later, so a restart can succeed.
        (&[][..], 1, "matches the host name"),
        (&["--name", "zz"], 2, "there is no node \"zz\""),
    ] {
        let run =
            |more: &[&str]| PROGRAMS.initiator([&["node", config.to_str().unwrap()], name, more].concat());
        let (check, start) = (run(&["--check"]), run(&[]));
        assert!(check.code() == Some(code) && check.stderr.contains(problem), "{check}");
        assert!(start.code() == Some(code) && start.stderr == check.stderr, "{check}\n{start}");
    }
    PROGRAMS
        .initiator(["node", "--check", "--name", "not-this-machine", config.to_str().unwrap()])
        .expect_success();
    folder.write("state", "what is no folder");
    for check in [&["--check"][..], &[]] {
        let named = ["node", "--name", "not-this-machine", config.to_str().unwrap()];
        let refused = PROGRAMS.initiator([&named, check].concat());
        assert!(refused.code() == Some(2) && refused.stderr.contains("this is a file"), "{refused}");
    }
}

#[test]
fn node_config_check_reports_every_unreadable_secret_file() {
    let folder = Folder::new();
    let config = r#"
        cluster = "lab"
        secret_file = "common"
        node = [{ name = "a", addresses = ["ADDRESS"] }]
        [[group]]
        name = "g"
        nodes = ["a"]
        lun = [{ url = "iscsi://user@127.0.0.1/iqn.2026-11.org.example:lab/0", secret_file = "chap" }]
        resource = [{ name = "server", run = "true" }]
    "#
    .replace("ADDRESS", &own_address().to_string());
    let config = folder.write("cluster.toml", config);
    let check = || PROGRAMS.initiator(["node", "--check", "--name", "a", config.to_str().unwrap()]);
    let refused = check();
    assert!(
        refused.code() == Some(1) && ["common: ", "chap: "].iter().all(|name| refused.stderr.contains(name)),
        "{refused}"
    );
    for name in ["common", "chap"] {
        folder.write(name, "0123456789abcdef0123456789abcdef");
    }
    check().expect_success();
}

#[test]
fn bash_completes_nested_commands() {
    for (program, words, expected) in [
        (PROGRAMS.target, "lunkeep-target ser", "serve"),
        (PROGRAMS.target, "lunkeep-target serve --web-t", "--web-token-file"),
        (PROGRAMS.target, "lunkeep-target ctl fault power-cycle --only", "--only-aptpl"),
        (PROGRAMS.initiator, "lunkeep-initiator read --len", "--length"),
        (PROGRAMS.initiator, "lunkeep-initiator conformance res", "reservations"),
    ] {
        let script = format!(
            "eval \"$({program} generate completions bash)\"; COMP_WORDS=({words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             name=${{COMP_WORDS[0]}}; _${{name//-/__}} $name \"${{COMP_WORDS[-1]}}\" \"${{COMP_WORDS[-2]}}\"; echo \"${{COMPREPLY[@]}}\""
        );
        let outcome = run(Command::new("bash").args(["-c", &script]), 20);
        assert_eq!(outcome.stdout.trim_end(), expected, "{words}: {outcome}");
    }
}

#[test]
#[ignore = "system tier"]
fn target_systemd_service_drops_privileges() {
    let unit = std::fs::read_to_string(repository().join("packaging/lunkeep-target.service")).unwrap();
    for line in [
        "Type=notify",
        "WatchdogSec=60",
        "User=lunkeep",
        "NoNewPrivileges=yes",
        "CapabilityBoundingSet=",
        "ProtectSystem=strict",
        "PrivateDevices=yes",
        "MemoryDenyWriteExecute=yes",
        "SystemCallFilter=@system-service",
        "SystemCallFilter=io_uring_setup io_uring_enter io_uring_register",
        "Restart=on-failure",
    ] {
        assert!(unit.lines().any(|own| own == line), "{line}");
    }
    verify("lunkeep-target");
}

#[test]
#[ignore = "system tier"]
fn node_systemd_unit_has_no_private_mount_namespace() {
    let unit = std::fs::read_to_string(repository().join("packaging/lunkeep-node.service")).unwrap();
    let has = |line: &str| unit.lines().any(|own| own == line);
    for line in [
        "KillMode=process",
        "Delegate=yes",
        "OOMPolicy=continue",
        "StateDirectory=lunkeep-node",
        // A restart cannot fix a configuration error.
        "RestartPreventExitStatus=2",
    ] {
        assert!(has(line), "{line}");
    }
    // systemd.exec(5): each of these options gives the service a private mount namespace.
    let private =
        ["Private", "Protect", "ReadOnlyPaths", "ReadWritePaths", "InaccessiblePaths", "Bind", "Root"];
    assert!(!unit.lines().any(|line| private.iter().any(|option| line.starts_with(option))), "{unit}");
    // Run the unit's command line with `--check`.
    let command =
        unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/bin/lunkeep-initiator ")).unwrap();
    let example = std::fs::read_to_string(repository().join("packaging/examples/cluster.toml")).unwrap();
    let folder = Folder::new();
    let config = folder.write("cluster.toml", example.split("\n[[group]]").next().unwrap());
    folder.write_cluster_secret();
    let arguments = command.replace("/etc/lunkeep/cluster.toml", config.to_str().unwrap());
    let checked =
        PROGRAMS.initiator(arguments.split(' ').chain(["--check", "--name", "alpha"])).expect_success();
    assert!(checked.contains("valid for node"), "{checked}");
    verify("lunkeep-node");
}

/// Checks that `systemd-analyze`, if installed, recognizes every line of a unit.
fn verify(name: &str) {
    if Command::new("systemd-analyze").arg("--version").output().is_err() {
        return skip(name, "needs systemd-analyze");
    }
    let file = format!("{name}.service");
    let unit = std::fs::read_to_string(repository().join("packaging").join(&file)).unwrap();
    let folder = Folder::new();
    let of_package = ["/usr/bin/lunkeep-target", "/usr/bin/lunkeep-initiator"];
    let copy =
        folder.write(&file, of_package.iter().fold(unit, |unit, program| unit.replace(program, "/bin/true")));
    let verified = run(Command::new("systemd-analyze").args(["verify", "--man=no"]).arg(copy), 60);
    assert!(
        !verified.stderr.contains("Unknown") && !verified.stderr.contains("Failed to parse"),
        "{verified}"
    );
}

/// Parses the exec-form (JSON array) arguments of `instruction` in the Containerfile.
fn exec_form(containerfile: &str, instruction: &str) -> Vec<String> {
    let line = containerfile.lines().find(|line| line.starts_with(instruction)).unwrap();
    serde_json::from_str(&line[line.find('[').unwrap()..]).unwrap()
}

/// Needs no container engine: runs the Containerfile's command and health check directly, as its user.
#[test]
fn container_command_serves_unprivileged() {
    let text = std::fs::read_to_string(repository().join("packaging/Containerfile")).unwrap();
    let folder = Folder::new();
    let program = folder.file("lunkeep-target");
    std::fs::copy(PROGRAMS.target, &program).unwrap();
    std::fs::create_dir(folder.file("images")).unwrap();
    let user = text.lines().find_map(|line| line.strip_prefix("USER ")).unwrap();
    let (user, group) = user.split_once(':').unwrap();
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        std::fs::set_permissions(folder.path(), PermissionsExt::from_mode(0o755)).unwrap();
        std::os::unix::fs::chown(folder.file("images"), user.parse().ok(), group.parse().ok()).unwrap();
    }
    let command = |arguments: &[String]| {
        let mut command = Command::new(if is_root { "setpriv" } else { "env" });
        if is_root {
            command.args([
                "--reuid",
                user,
                "--regid",
                group,
                "--clear-groups",
                "--no-new-privs",
                "--bounding-set=-all",
            ]);
        }
        let inside = |argument: &String| {
            let argument = argument.replace("/images", &folder.name("images"));
            argument.replace("/tmp/control.sock", &folder.name("images/control.sock"))
        };
        command.arg(&program).args(arguments.iter().map(inside)).env_clear();
        command
    };
    let entry = exec_form(&text, "ENTRYPOINT");
    assert_eq!(entry[0], "lunkeep-target");
    let mut serve = command(&[&entry[1..], &exec_form(&text, "CMD")].concat());
    let target = Target::start({
        serve.args(["--json", "--listen", "127.0.0.1:0"]);
        serve
    });
    let health = exec_form(&text, "HEALTHCHECK");
    assert_eq!(health[0], "lunkeep-target");
    run(&mut command(&health[1..]), 60).expect_success();
    target.stop();
    // Check that the program needs only the libraries of Debian's smallest image, because the container's
    // final stage has no others.
    let libraries = run(Command::new("ldd").arg(&program), 60).expect_success();
    let known = ["linux-vdso", "libc.so", "libm.so", "libgcc_s", "ld-linux"];
    for line in libraries.lines() {
        assert!(known.iter().any(|name| line.contains(name)), "{line}");
    }
}

/// Runs the commands of the example CI job, with stubs for the package installation and the user's tests.
#[test]
#[ignore = "system tier"]
fn example_ci_job_runs() {
    if !Command::new("unshare").args(["--net", "true"]).status().is_ok_and(|status| status.success()) {
        return skip("the CI job", "needs `unshare --net`, and so root");
    }
    let text = std::fs::read_to_string(repository().join("packaging/examples/ci.yml")).unwrap();
    let lines: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("    - ")).collect();
    assert!(lines.len() >= 6, "{lines:?}");
    let folder = Folder::new();
    for (name, program) in [("lunkeep-target", PROGRAMS.target), ("lunkeep-initiator", PROGRAMS.initiator)] {
        std::os::unix::fs::symlink(program, folder.file(name)).unwrap();
    }
    let tests = "#!/bin/sh\nexec lunkeep-initiator info ${1:-$LUNKEEP_URL}\n";
    for name in ["run-my-tests", "run-more-tests"] {
        let path = folder.write(name, tests);
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    let script = format!(
        "set -e\nip link set lo up\napt-get() {{ :; }}\n{}\necho REACHED THE END\n",
        lines.join("\n")
    );
    let path = format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("unshare");
    command.args(["--net", "bash", "-c", &script]).current_dir(folder.path());
    let outcome = run(command.env("PATH", path).env("HOME", folder.path()), 120);
    assert!(outcome.success() && outcome.stdout.ends_with("REACHED THE END\n"), "{outcome}");
    assert!(outcome.stdout.matches("LUNKEEP Virtual Disk").count() >= 2, "{outcome}");
}

/// A `systemctl` stub for systems without systemd. It starts, stops and restarts the unit's command as the
/// unit's user, and waits for READY=1.
const SYSTEMCTL: &str = r#"#!/bin/bash
# $1: the command; the unit is the one there is.
unit=/lib/systemd/system/lunkeep-target.service pid=/run/lunkeep.pid
value() { sed -n "s/^$1=//p" $unit; }
while [[ $1 == --* ]]; do shift; done
echo "$*" >>/var/log/systemctl
wanted=/etc/systemd/system/multi-user.target.wants/${@: -1}
case $1 in
preset) install -d "${wanted%/*}"; ln -s $unit "$wanted"; exit ;;
is-enabled) [[ -L $wanted ]] && echo enabled; exit ;;
esac
[[ $* != *lunkeep-node* ]] || exit 1
running() { [[ -e $pid ]] && kill -0 "$(cat $pid)" 2>/dev/null; }
start() {
	running && return 0
	[[ -e $(value ConditionPathExists) ]] || return 0
	install -d -o "$(value User)" -g "$(value Group)" -m 0750 /run/lunkeep
	rm -f /run/notify /run/heard
	python3 -c '
import socket, os
s = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); s.bind("/run/notify"); os.chmod("/run/notify", 0o666)
open("/run/listening", "w"); s.settimeout(30)
open("/run/heard", "wb").write(s.recv(4096))' &
	until [[ -e /run/listening ]]; do sleep 0.05; done
	rm -f /run/listening
	local user=$(value User)
	NOTIFY_SOCKET=/run/notify setpriv --reuid "$user" --regid "$(value Group)" --clear-groups --bounding-set=-all --inh-caps=-all \
		--no-new-privs $(value ExecStart) >>/var/log/lunkeep.out 2>&1 </dev/null &
	echo $! >$pid
	until grep -q READY=1 /run/heard 2>/dev/null; do running || return 1; sleep 0.05; done
}
stop() {
	running || return 0
	local id=$(cat $pid)
	kill "$id"
	while kill -0 "$id" 2>/dev/null; do sleep 0.05; done
	rm -f $pid
}
case $1 in
start) start ;;
stop) stop ;;
restart) stop; start ;;
is-active) running ;;
esac
"#;

/// Runs a script as root, chrooted to `root`. It gets its own network namespace, because the default
/// configuration uses the standard port. Its remaining processes are killed when it exits.
fn run_in_chroot(root: &Path, script: &str) -> Outcome {
    let enter = "mount -t proc proc \"$0/proc\"; ip link set lo up; exec chroot \"$0\" bash -euc \"$1\"";
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "bash", "-euc", enter]);
    command.arg(root).arg(script);
    run(command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin"), 1200)
}

fn build(revision: &str) -> PathBuf {
    let built = run(
        Command::new(repository().join("packaging/build-deb")).args([
            "--revision",
            revision,
            "--profile",
            "dev",
        ]),
        1800,
    );
    repository().join(built.expect_success().trim())
}

/// Creates a clean Debian 12 with additional `packages`, as the directory or archive `name`. If that is not
/// possible, reports `what` as skipped and returns `None`.
fn debian(folder: &Folder, name: &str, packages: &str, what: &str, programs: &[&str]) -> Option<PathBuf> {
    if !rustix::process::geteuid().is_root() {
        skip(what, "needs root");
        return None;
    }
    if !foreign::available_for(what, &[programs, &["mmdebstrap"]].concat()) {
        return None;
    }
    let root = folder.file(name);
    let mut command = Command::new("mmdebstrap");
    command.args(["--variant=minbase", &format!("--include={packages}"), "bookworm"]).arg(&root);
    if !run(&mut command, 900).success() {
        skip(what, "mmdebstrap could not make a Debian");
        return None;
    }
    Some(root)
}

/// The package's lifecycle, as a script that stops at the first failure.
const LIFECYCLE_SCRIPT: &str = r#"
files() { find /etc /usr /lib /var/lib -xdev | grep -v /var/lib/dpkg | sort; }
url=iscsi://first@127.0.0.1:3260/iqn.2026-11.org.lunkeep:first/0
files >/before
mkdir -p /run/systemd/system
dpkg -i /first.deb
export LUNKEEP_CHAP_SECRET=$(cat /etc/lunkeep/first.secret)
id=$(cat /run/lunkeep.pid)
# It serves as its user, with no capability and no way to one.
grep -q "^Uid:[[:space:]]*$(id -u lunkeep)[[:space:]]" /proc/$id/status
[[ $(grep -c -E "^Cap(Prm|Eff|Bnd|Inh|Amb):[[:space:]]0000000000000000$" /proc/$id/status) == 5 ]]
grep -q "^NoNewPrivs:[[:space:]]1" /proc/$id/status
test -s /usr/share/man/man1/lunkeep-target-serve.1.gz
# What the first configuration names is there, and systemd would leave the folder of it as it is.
test -s "$(grep -o '/usr/share/doc/[a-z/]*.md' /etc/lunkeep/target.toml)"
[[ $(stat -c %a /etc/lunkeep) == 750 ]]
grep -q "^ConfigurationDirectoryMode=0750$" /lib/systemd/system/lunkeep-target.service
test -s /usr/share/man/man1/lunkeep-initiator-attach.1.gz
for agent in claim target; do /usr/lib/ocf/resource.d/lunkeep/$agent meta-data >/dev/null; done
test -x /usr/lib/lunkeep/fence-peer
test -x /usr/lib/ocf/resource.d/lunkeep/replica
for program in lunkeep-target lunkeep-initiator; do bash -n /usr/share/bash-completion/completions/$program; done
head -c 64M /dev/urandom >/data
lunkeep-initiator write $url -i /data --state /node
lunkeep-initiator pr register $url --key a --state /node
lunkeep-initiator pr reserve $url --key a --type wero --state /node
# The upgrade, while a node reads: its session is there again and it sees no error. A configuration that was changed stays, data and
# reservations are kept.
(set -o pipefail; lunkeep-initiator read $url -o - --length 64M --state /other |
	{ head -c 8M; until [[ -e /upgraded ]]; do sleep 0.1; done; cat; } >/back) &
reader=$!
until (($(stat -c %s /back) >= 8388608)); do kill -0 $reader; sleep 0.1; done
sed -i --follow-symlinks 's/size = "10G"/size = "10G" # kept/' /etc/lunkeep/target.toml
dpkg -i /second.deb
[[ $(cat /run/lunkeep.pid) != "$id" ]]
[[ $(dpkg-query -W -f '${Version}' lunkeep) == *-2 ]]
grep -q kept /etc/lunkeep/target.toml
touch /upgraded
wait $reader
cmp /data /back
lunkeep-initiator pr status $url --state /node --json | grep -q 0x000000000000000a
dpkg --remove lunkeep
[[ ! -e /run/lunkeep.pid && ! -e /usr/bin/lunkeep-target ]]
[[ -e /etc/lunkeep/target.toml && -e /var/lib/lunkeep/first.vhdx ]]
# Who installs it again finds it as it was: enabled, or not.
dpkg -i /second.deb
[[ -e /run/lunkeep.pid ]]
# What was stopped stays so through an upgrade.
systemctl stop lunkeep-target.service
dpkg -i /first.deb
[[ ! -e /run/lunkeep.pid ]]
dpkg --remove lunkeep
rm /etc/systemd/system/multi-user.target.wants/lunkeep-target.service
dpkg -i /second.deb
[[ ! -e /run/lunkeep.pid ]]
# A configuration that was deleted stays away, and nothing minds.
rm /etc/lunkeep/target.toml
dpkg -i /first.deb
[[ ! -e /etc/lunkeep/target.toml && $(dpkg-query -W -f '${Status}' lunkeep) == "install ok installed" ]]
dpkg --remove lunkeep
rm -r /var/lib/lunkeep/*
dpkg --purge lunkeep
# What adduser made of the user is the system's.
files >/after
[[ -z $(comm -13 /before /after | grep -v -E '^/etc/.*-$') ]]
echo ALL DONE
"#;

/// Builds and runs the image. `$0` is the repository and `$1` the initiator. A Debian that already has
/// `qemu-utils` replaces the registry images, and a stub `cargo` installs the prebuilt target.
const CONTAINER: &str = r#"
ip link set lo up
# crun refuses to run where both versions of cgroups are mounted. The container needs none.
if [[ -e /sys/fs/cgroup/unified ]]; then umount /sys/fs/cgroup/unified; fi
podman() { command podman --root "$PWD/storage" --runroot "$PWD/run" --storage-driver vfs "$@"; }
podman import debian.tar debian
printf '%s\n' '#!/bin/sh' '[ "$*" = "build --profile dist --locked -p lunkeep-target" ] && [ ! -e .git ] && install -D /lunkeep-target -t .build/dist' >cargo
chmod +x cargo
printf '%s\n' 'FROM debian' 'COPY cargo /usr/bin/' 'COPY lunkeep-target /' >Containerfile
printf '%s\n' debian.tar storage run >.containerignore
build() { podman build --isolation chroot --pull=never --layers=false --format docker "$@"; }
build -t rust .
build -t lunkeep --build-arg RUST=localhost/rust --build-arg DEBIAN=localhost/debian -f "$0/packaging/Containerfile" "$0"
mkdir images
qemu-img create -f qcow2 images/shared.qcow2 64M
# No network of podman's own, and limits that need no privilege.
podman run --name lunkeep --network host --cgroups=disabled --ulimit nofile=1024:1024 --ulimit nproc=1000:1000 --health-interval=disable \
	--cap-drop all --read-only -v "$PWD/images:/images:U" lunkeep --disk /images/shared.qcow2 --iqn iqn.2026-11.org.example:container >log 2>&1 </dev/null &
container=$!
until podman healthcheck run lunkeep; do kill -0 $container || { cat log; exit 1; }; sleep 0.5; done
export LUNKEEP_INITIATOR_STATE=$PWD/node
head -c 1M /dev/urandom >data
"$1" write iscsi://127.0.0.1/iqn.2026-11.org.example:container/0 -i data
"$1" read iscsi://127.0.0.1/iqn.2026-11.org.example:container/0 -o back --length 1M
cmp data back
podman stop lunkeep
wait $container
podman rm --volumes lunkeep
echo ALL DONE
"#;

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn deb_installs_upgrades_and_purges() {
        let folder = Folder::new();
        let packages = "adduser,python3-minimal,iproute2";
        let root = debian(&folder, "root", packages, "the package in a clean Debian 12", &["dpkg-deb"]);
        let Some(root) = root else { return };
        let systemctl = root.join("usr/bin/systemctl");
        std::fs::write(&systemctl, SYSTEMCTL).unwrap();
        std::fs::set_permissions(&systemctl, std::fs::Permissions::from_mode(0o755)).unwrap();
        for (revision, name) in [("1", "first.deb"), ("2", "second.deb")] {
            std::fs::copy(build(revision), root.join(name)).unwrap();
        }
        let outcome = run_in_chroot(&root, LIFECYCLE_SCRIPT);
        assert!(outcome.success() && outcome.stdout.ends_with("ALL DONE\n"), "{outcome}");
    }

    #[test]
    #[ignore = "long tier"]
    fn container_builds_serves_and_stops() {
        let folder = Folder::new();
        if debian(&folder, "debian.tar", "qemu-utils", "the container", &["podman", "qemu-img"]).is_none() {
            return;
        }
        std::fs::copy(PROGRAMS.target, folder.file("lunkeep-target")).unwrap();
        let mut command = Command::new("unshare");
        command
            .args(["--net", "--mount", "bash", "-euxc", CONTAINER])
            .arg(repository())
            .arg(PROGRAMS.initiator);
        let outcome = run(command.current_dir(folder.path()), 1800);
        assert!(outcome.success() && outcome.stdout.ends_with("ALL DONE\n"), "{outcome}");
    }
}
