//! The Debian package under a real systemd: a new installation, and upgrades from the last release.

use std::path::Path;
use std::process::Command;

use lunkeep_tests::target::{Folder, Programs};
use lunkeep_tests::{foreign, releases};

use crate::packaging::{PROGRAMS, repository, run, service};

const TOOLS: [&str; 6] = ["dpkg", "dpkg-deb", "deb-systemd-helper", "adduser", "setpriv", "python3"];

/// Packages `programs` with the scripts of the tree `source`, as the file `name` in `folder`.
fn package(source: &Path, programs: Programs, revision: &str, folder: &Folder, name: &str) {
    let mut build = Command::new(source.join("packaging/build-deb"));
    let links = Folder::new();
    for (program, name) in [(programs.target, "lunkeep-target"), (programs.initiator, "lunkeep-initiator")] {
        std::os::unix::fs::symlink(program, links.file(name)).unwrap();
    }
    build.args(["--revision", revision, "--programs"]).arg(links.path());
    // Neither compress nor render the manual, which would take most of the time.
    build.env("DPKG_DEB_COMPRESSOR_LEVEL", "0").env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    let built = source.join(run(&mut build, 600).expect_success().trim());
    std::fs::copy(&built, folder.file(name)).unwrap();
    std::fs::remove_file(built).unwrap();
}

#[test]
#[ignore = "system tier"]
fn new_installation_is_private_and_saves_changes() {
    if !foreign::available(&TOOLS) || !service::can_boot() {
        return;
    }
    let folder = Folder::new();
    package(repository(), PROGRAMS, "1+installation", &folder, "new.deb");
    service::boot_in(&folder, &[PRELUDE, INSTALLATION].concat());
}

/// Clears the booted overlay of what the package installs.
const PRELUDE: &str = r#"
set -eEuo pipefail
trap 'echo "FAILED in line $LINENO: $BASH_COMMAND"; systemctl status --no-pager --full lunkeep-target lunkeep-node' ERR
trap 'systemctl --force --force poweroff >/dev/null 2>&1' EXIT
cd /run/test
umount /usr/bin/lunkeep-target /usr/bin/lunkeep-initiator
mv /etc/lunkeep/cluster.* .
rm -rf /etc/lunkeep /etc/systemd/system/lunkeep-* /usr/sbin/policy-rc.d
export LUNKEEP_INITIATOR_STATE=/run/node
config=/etc/lunkeep/target.toml
fails() { ! "$@"; }
as() { setpriv --reuid="$1" --regid="$(id -g "$1")" --clear-groups env LUNKEEP_INITIATOR_STATE="/tmp/$1" "${@:2}"; }
ctl() { lunkeep-target ctl --socket /run/lunkeep/control.sock "$@"; }
add() { dpkg -i "$1" 2>&1 | tee said; }
purge() { dpkg --purge lunkeep; systemctl reset-failed; }
"#;

const INSTALLATION: &str = r#"
url=iscsi://127.0.0.1/iqn.2026-11.org.lunkeep:first/0
add new.deb
fails grep warning said
[[ -z $(dpkg-query -W -f '${Conffiles}' lunkeep) ]]
login=$(sed -n 's/^sudo \(lunkeep-initiator .*\)/\1/p' /usr/share/doc/lunkeep/docs/operating/service.md)
$login | grep LUNKEEP
as nobody lunkeep-initiator --version
fails as nobody lunkeep-initiator info $url
fails as nobody $login
for file in $config /var/lib/lunkeep-target/target.toml /var/lib/lunkeep/first.vhdx; do fails as nobody test -r $file; done
fails as lunkeep touch /etc/lunkeep/cluster.toml

# Changes survive an upgrade and its restart, and so does a secret that the server had to store.
ctl --save lun add /var/lib/lunkeep/second.vhdx,size=8M
echo 0123456789abcdef | ctl --save access set-chap second --secret-file -
secret=$(cat /etc/lunkeep/first.secret)
add new.deb
fails grep warning said
[[ -L $config && $(cat /etc/lunkeep/first.secret) == "$secret" ]]
LUNKEEP_CHAP_SECRET=0123456789abcdef lunkeep-initiator info ${url%0}1 --chap-user second

# A new cluster gets no opt-out, and a deleted configuration stays away.
sed /^secret_file/d cluster.toml >/etc/lunkeep/cluster.toml
rm $config
add new.deb
[[ ! -e /etc/lunkeep/cluster.toml.no-secret && ! -e $config ]]
rm /etc/lunkeep/cluster.toml
purge
[[ ! -e /etc/lunkeep && ! -e /var/lib/lunkeep-target && -e /var/lib/lunkeep/first.vhdx ]]

# A configuration that is there before the package is used as it is.
install -D -m 600 /dev/stdin $config <<<'target = []
portal = [{ listen = "127.0.0.1:3261" }]
state = "/var/lib/lunkeep"
control = "/run/lunkeep/control.sock"'
add new.deb
grep 3261 /var/lib/lunkeep-target/target.toml
ctl status
echo ALL DONE
"#;

const UPGRADE: &str = r#"
ip address add 192.0.2.1/32 dev lo
url=iscsi://192.0.2.1/iqn.2026-11.org.example:service/1
online() { until lunkeep-initiator cluster status 2>&1 | grep 'data *online *a' >/dev/null; do sleep 0.2; done; }
# Installs the release without portals. $1 are the keys of the target.
release() {
	add old.deb
	cat >$config <<-TOML
		# Kept.
		state = "/var/lib/lunkeep"
		control = "/run/lunkeep/control.sock"
		[[target]]
		name = "iqn.2026-11.org.example:service"
		lun = [{ path = "/var/lib/lunkeep/a.raw", size = "8M" }, { path = "/var/lib/lunkeep/b.raw", size = "16M" }]
		$1
	TOML
	systemctl restart lunkeep-target
}
# Upgrades in the middle of a read with the options $@.
upgrade() {
	lunkeep-initiator write $url -i data "$@"
	rm -f upgraded
	: >back
	(lunkeep-initiator read $url -o - "$@" | { head -c 1M; until [[ -e upgraded ]]; do sleep 0.1; done; cat; } >back) &
	until [[ -s back ]]; do kill -0 $!; sleep 0.1; done
	add new.deb
	touch upgraded
	wait $!
	cmp data back
	grep 'warning: Targets no longer admit everyone' said
	grep Kept $config
	[[ -L $config && -z $(dpkg-query -W -f '${Conffiles}' lunkeep) ]]
}
head -c 16M /dev/urandom >data

# An open target, and a cluster without a secret.
release ''
sed /^secret_file/d cluster.toml >/etc/lunkeep/cluster.toml
systemctl enable --now lunkeep-node
online
upgrade
grep 'others = "allow"' $config
grep 'warning: The cluster has no secret' said
systemctl stop lunkeep-node lunkeep-target
rm -r /run/lunkeep
systemctl start lunkeep-target lunkeep-node
online
systemctl reload lunkeep-node lunkeep-target
lunkeep-initiator info $url
systemctl stop lunkeep-node
# The controls: neither service starts with the files that the release had.
rm /etc/lunkeep/cluster.toml.no-secret
fails lunkeep-initiator node /etc/lunkeep/cluster.toml --state /var/lib/lunkeep-node --check
{ cat $config.dpkg-old; echo '[[portal]]'; echo 'listen = "0.0.0.0:3260"'; } >unchanged.toml
fails lunkeep-target serve unchanged.toml --check 2>refusal
grep others refusal
purge

# A closed target whose secret has a relative path, and a cluster with a secret.
echo 0123456789abcdef >/etc/lunkeep/secret
cp cluster.* /etc/lunkeep/
release 'chap = [{ user = "a", secret_file = "secret" }]'
upgrade --chap-user a --chap-secret-file /etc/lunkeep/secret
fails grep others $config
fails lunkeep-initiator info $url
[[ ! -e /etc/lunkeep/cluster.toml.no-secret ]]
purge

# A host that is only a node has deleted the target's configuration.
add old.deb
rm $config
sed -i /^secret_file/d /etc/lunkeep/cluster.toml
add new.deb
[[ ! -e $config && -e /etc/lunkeep/cluster.toml.no-secret ]]
echo ALL DONE
"#;

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn upgrade_keeps_access_and_cluster() {
        let Some(old) = releases::programs("0.1.3") else { return };
        if !foreign::available(&TOOLS) || !service::can_boot() {
            return;
        }
        let (source, folder) = (Folder::new(), Folder::new());
        if !releases::extract("0.1.3", source.path()) {
            return;
        }
        package(source.path(), old, "1", &folder, "old.deb");
        package(repository(), PROGRAMS, "1+upgrade", &folder, "new.deb");
        service::boot_in(&folder, &[PRELUDE, UPGRADE].concat());
    }
}
