//! The packaged units under a real systemd, booted from an overlay of this machine's root in private
//! namespaces, so that no change persists.

use std::process::Command;

use lunkeep_tests::foreign;
use lunkeep_tests::report::skip;
use lunkeep_tests::target::Folder;

use crate::packaging::{PROGRAMS, repository, run};

#[test]
#[ignore = "system tier"]
fn systemd_restarts_and_cleans_up_node() {
    boot(LIFECYCLE_SCRIPT);
}

#[test]
#[ignore = "system tier"]
fn target_service_keeps_qcow2_writes_and_identities() {
    if foreign::available(&["qemu-img", "qemu-nbd", "useradd", "setpriv", "strace", "systemd-notify"]) {
        boot(TARGET_SCRIPT);
    }
}

/// Runs `script` as a service of a new systemd.
fn boot(script: &str) {
    if can_boot() {
        boot_in(&Folder::new(), script);
    }
}

/// Reports the test as skipped if not.
pub(super) fn can_boot() -> bool {
    if !rustix::process::geteuid().is_root() {
        skip("", "needs root");
        return false;
    }
    foreign::available(&["systemd", "systemctl", "unshare", "findmnt"])
}

/// Like [`boot`], with `folder` as `/run/test`.
pub(super) fn boot_in(folder: &Folder, script: &str) {
    folder.write("life", script);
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
for folder in dev run; do mount -t tmpfs -o mode=755 tmpfs $folder; done
for folder in tmp var/tmp; do mount -t tmpfs tmpfs $folder; done
for device in null zero full random urandom; do touch dev/$device; mount --bind /dev/$device dev/$device; done
ln -s /proc/self/fd dev/fd
mkdir dev/pts dev/shm
mount -t devpts -o newinstance devpts dev/pts
ln -s pts/ptmx dev/ptmx
mkdir -p run/test usr/share/doc/lunkeep
mount --bind "$0" run/test
touch usr/bin/lunkeep-target usr/bin/lunkeep-initiator
mount --bind "$1" usr/bin/lunkeep-target
mount --bind "$2" usr/bin/lunkeep-initiator

# Of the services that this machine has, none is started.
rm -rf etc/systemd/system etc/fstab etc/lunkeep var/lib/lunkeep{,-backups,-node,-target}
mkdir -p etc/systemd/system etc/lunkeep
cp "$3/lunkeep-node.service" "$3/lunkeep-target.service" "$3"/lunkeep-backup.* etc/systemd/system/
echo a >etc/hostname
(umask 077; head -c 32 /dev/urandom | base64 >etc/lunkeep/cluster.secret)
cat >etc/lunkeep/cluster.toml <<'TOML'
cluster = "service"
secret_file = "cluster.secret"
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
TimeoutStartSec=280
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
# Not chroot, under which systemd cannot give a service its own mounts.
mkdir old
pivot_root . old
umount -l /old
exec env -i container=lunkeep PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --unit=life.target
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

/// The failures of docs/operating/qcow2.md, and the identity lock, under `lunkeep-target.service`.
const TARGET_SCRIPT: &str = r#"
set -eEuo pipefail
trap 'echo "FAILED: $BASH_COMMAND"; systemctl status --no-pager --full lunkeep-target' ERR
trap 'systemctl --force --force poweroff >/dev/null 2>&1' EXIT
value() { systemctl show --property "$1" --value lunkeep-target; }
user=(setpriv --reuid=lunkeep --regid=lunkeep --clear-groups env HOME=/var/lib/lunkeep)
qemu() { grep -vx "$(value MainPID)" /sys/fs/cgroup/system.slice/lunkeep-target.service/cgroup.procs; }
restarted() { until [[ $(value MainPID) != "$1" && $(value SubState) == running ]]; do sleep 0.1; done; }
setting() { printf '%s\n' '[Service]' RestartSec=0 StartLimitInterval=0 "$@" >/etc/systemd/system/lunkeep-target.service.d/test.conf; systemctl daemon-reload; }
export LUNKEEP_INITIATOR_STATE=/run/node
url=iscsi://127.0.0.1/iqn.2026-11.org.example:service/0
getent passwd lunkeep >/dev/null || useradd --system --user-group lunkeep
install -d -o lunkeep -g lunkeep /var/lib/lunkeep
mkdir /etc/systemd/system/lunkeep-target.service.d
cd /var/lib/lunkeep
"${user[@]}" qemu-img create -q -f qcow2 a.qcow2 8M
cat >/etc/lunkeep/target.toml <<'TOML'
state = "/var/lib/lunkeep"
control = "/run/lunkeep/control.sock"
portal = [{ listen = "127.0.0.1:3260" }]
target = [{ name = "iqn.2026-11.org.example:service", lun = [{ path = "/var/lib/lunkeep/a.qcow2" }, { path = "/var/lib/lunkeep/b.vhdx", size = "8M" }] }]
TOML

# Ends the server with the command $1 and prints QEMU's exit status. Only a QEMU that exits by itself writes out its metadata.
# Tracing slows its exit, so that systemd's signals arrive first.
end_of_qemu() {
	local server=$(value MainPID)
	rm -f /run/trace /run/attached
	strace -o /run/trace -e trace=exit_group -e inject=exit_group:delay_enter=500ms -p "$(qemu)" 2>/run/attached &
	until grep -qs attached /run/attached; do sleep 0.05; done
	$1 "$server"
	wait $!
	restarted "$server"
	tail -n 1 /run/trace
}
setting KillMode=mixed
systemctl start lunkeep-target
[[ $(end_of_qemu 'kill -KILL') == *'killed by SIGKILL'* ]] # the control
setting
[[ $(end_of_qemu 'kill -KILL') == *'exited with 0'* ]]
# As when the server hangs.
watchdog() { NOTIFY_SOCKET=/run/systemd/notify systemd-notify WATCHDOG=trigger; }
in_service() { (echo $BASHPID >/sys/fs/cgroup/system.slice/lunkeep-target.service/cgroup.procs; watchdog) || true; }
setting NotifyAccess=all LimitCORE=0
[[ $(end_of_qemu in_service) == *'exited with 0'* ]]
setting

# A killed QEMU is restarted, and the server goes on.
[[ $(value OOMPolicy) == continue ]]
server=$(value MainPID)
head -c 1M /dev/urandom >/run/data
lunkeep-initiator write $url -i /run/data
kill -KILL "$(qemu)"
until lunkeep-target ctl --socket /run/lunkeep/control.sock events | grep 'LUN 0 is ok' >/dev/null; do sleep 0.2; done
lunkeep-initiator read $url --length 1M -o /run/back
cmp /run/data /run/back
[[ $(value MainPID) == "$server" ]]

# The nightly backup.
systemctl start lunkeep-backup.timer lunkeep-backup.service
[[ -e /var/lib/lunkeep-backups/1-a.vhdx && $(systemctl show --property Triggers --value lunkeep-backup.timer) == lunkeep-backup.service ]]

# The service and the commands of its user see each other's identities.
"${user[@]}" lunkeep-target backup create backups --only 1
if "${user[@]}" lunkeep-target backup restore backups --to restored 2>/run/refusal; then false; fi
grep -q -- --new-identities /run/refusal
systemctl stop lunkeep-target
[[ $(value Result) == success ]]
"${user[@]}" lunkeep-target backup restore backups --to restored --listen 127.0.0.1:3261
"${user[@]}" lunkeep-target serve restored/lab.toml --json >/run/restored &
until [[ -s /run/restored ]]; do kill -0 $!; sleep 0.1; done
setting Restart=no StandardError=append:/run/refusal
if systemctl start lunkeep-target; then false; fi
grep -q 'same identity as a disk of another server' /run/refusal
echo ALL DONE
"#;
