//! `lunkeep-node.service` under a real systemd, booted from an overlay of this machine's root in private
//! namespaces, so that no change persists.

use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Folder;

use crate::{PROGRAMS, repository, run};

#[test]
fn systemd_restarts_and_cleans_up_node() {
    if !foreign::available(&["systemd", "systemctl", "unshare", "findmnt"]) {
        return;
    }
    if !rustix::process::geteuid().is_root() {
        return skip("", "needs root");
    }
    let folder = Folder::new();
    folder.write("life", LIFECYCLE_SCRIPT);
    let mut command = Command::new("bash");
    command.args(["-euc", CGROUP]).arg(folder.path()).arg(BOOT);
    command.arg(PROGRAMS.target).arg(PROGRAMS.initiator).arg(repository().join("packaging"));
    let booted = run(&mut command, 300);
    if booted.code() == Some(77) {
        return skip("", booted.stderr.trim());
    }
    let log = std::fs::read_to_string(folder.file("log")).unwrap_or_default();
    assert!(log.ends_with("ALL DONE\n"), "{log}\n{booted}");
}

/// Runs its arguments in a new cgroup, then kills and removes that cgroup. `$0` is the test's directory.
const CGROUP: &str = r#"
cgroups=$(findmnt -n -t cgroup2 -o TARGET | head -n 1)
own=$cgroups/lunkeep-test-$$
[[ $cgroups ]] && mkdir "$own" || { echo "needs a cgroup2 that can be changed" >&2; exit 77; }
(echo $BASHPID >"$own/cgroup.procs"
exec unshare --cgroup --pid --fork --kill-child --mount --uts --ipc --net bash -euc "$1" "$0" "${@:2}") || true
echo 1 >"$own/cgroup.kill"
while grep -q "populated 1" "$own/cgroup.events"; do sleep 0.05; done
find "$own" -depth -type d -exec rmdir {} +
"#;

/// Creates a writable overlay of this machine's root, and executes systemd in it. `$1` and `$2` are the
/// programs, and `$3` is the packaging directory.
const BOOT: &str = r#"
ip link set lo up
mkdir "$0/new"
mount -t tmpfs tmpfs "$0/new"
cd "$0/new"
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
cd root
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for folder in dev run tmp var/tmp; do mount -t tmpfs tmpfs $folder; done
for device in null zero full random urandom; do touch dev/$device; mount --bind /dev/$device dev/$device; done
ln -s /proc/self/fd dev/fd
mkdir -p run/test usr/share/doc/lunkeep
mount --bind "$0" run/test
touch usr/bin/lunkeep-target usr/bin/lunkeep-initiator
mount --bind "$1" usr/bin/lunkeep-target
mount --bind "$2" usr/bin/lunkeep-initiator

# Of the services that this machine has, none is started.
rm -rf etc/systemd/system etc/fstab var/lib/lunkeep-node
mkdir -p etc/systemd/system etc/lunkeep
cp "$3/lunkeep-node.service" etc/systemd/system/
echo a >etc/hostname
cat >etc/lunkeep/cluster.toml <<'TOML'
cluster = "service"
node = [{ name = "a", addresses = ["127.0.0.1:7411"] }]
[[group]]
name = "data"
lun = [{ url = "iscsi://127.0.0.1/iqn.2026-11.org.example:service/0" }]
[[group.resource]]
name = "program"
run = "echo $$ >> /run/started; exec sleep 10000"
[[group.resource]]
name = "runaway"
start = "setsid sh -c 'setsid sleep 10000 & echo $! >> /run/started'"
TOML
cat >etc/systemd/system/life.service <<'UNIT'
[Service]
Type=oneshot
ExecStart=/bin/bash /run/test/life
StandardOutput=append:/run/test/log
StandardError=append:/run/test/log
UNIT
cat >etc/systemd/system/life.target <<'UNIT'
[Unit]
Requires=life.service
After=life.service
AllowIsolate=yes
UNIT
exec env -i container=lunkeep PATH=/usr/sbin:/usr/bin:/sbin:/bin chroot . /lib/systemd/systemd --unit=life.target
"#;

/// The service's lifecycle, as a script that stops at the first failure.
const LIFECYCLE_SCRIPT: &str = r#"
set -eEuo pipefail
trap 'echo "FAILED: $BASH_COMMAND"; systemctl status --no-pager --full lunkeep-node; cat /var/lib/lunkeep-node/events.jsonl' ERR
trap 'systemctl --force --force poweroff >/dev/null 2>&1' EXIT
value() { systemctl show --property "$1" --value lunkeep-node; }
# Both resources have been started so many times.
started() { until [[ -e /run/started && $(wc -l </run/started) == "$1" ]]; do sleep 0.1; done; }
gone() { for id; do [[ ! -e /proc/$id ]]; done; }
systemd-run --quiet lunkeep-target serve --disk /run/disk.raw,size=64M --listen 127.0.0.1:3260 --iqn iqn.2026-11.org.example:service
until lunkeep-initiator info iscsi://127.0.0.1/iqn.2026-11.org.example:service/0 --state /run/look >/dev/null 2>&1; do sleep 0.1; done

systemctl start lunkeep-node
started 2
grep -q '"node_started".*a cgroup for each group' /var/lib/lunkeep-node/events.jsonl
for id in $(cat /run/started); do grep -q '^0::/system.slice/lunkeep-node.service/lunkeep-.*-data-' /proc/$id/cgroup; done
lunkeep-initiator cluster --socket /var/lib/lunkeep-node/control.sock status

# Its daemon dies: another one is started, and of the first nothing is left, nor of what has another cgroup, as `su -` may give it one.
mkdir /sys/fs/cgroup/login
for id in $(cat /run/started); do echo $id >/sys/fs/cgroup/login/cgroup.procs; done
first=$(cat /run/started) daemon=$(value MainPID)
systemctl kill --kill-who=main --signal=KILL lunkeep-node
started 4
gone $first $daemon
[[ $(value NRestarts) == 1 && $(value ActiveState) == active ]]

second=$(tail -n 2 /run/started) daemon=$(value MainPID)
systemctl stop lunkeep-node
[[ $(value Result) == success && $(value ActiveState) == inactive ]]
gone $second $daemon
[[ ! -e /sys/fs/cgroup/system.slice/lunkeep-node.service ]]
grep -q '"released"' /var/lib/lunkeep-node/events.jsonl
echo ALL DONE
"#;
