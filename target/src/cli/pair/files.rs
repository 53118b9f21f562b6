//! The text of a pair's configuration files.

use std::net::{IpAddr, SocketAddr};

use lunkeep_common::name::IscsiName;
use toml_edit::Value;

use crate::settings::spec::DEFAULT_PORT;
use crate::topology::sources::Network;

const MOUNT_POINT: &str = "/srv/lunkeep";
const DRBD_PORT: u16 = 7788;

/// A drop-in for pacemaker's unit.
pub(super) const STOP_ORDER: &str = "[Unit]
# A host that shuts down alone would otherwise lose the witness's vote first, and reset itself.
After=corosync-qdevice.service
";

/// A storage host. The name and the device need no quoting.
#[derive(Clone, Debug)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) device: String,
}

/// What the files are made from.
pub(super) struct Pair<'a> {
    pub(super) hosts: &'a [Host; 2],
    pub(super) witness: IpAddr,
    pub(super) address: IpAddr,
    pub(super) target: &'a IscsiName,
    pub(super) initiators: &'a [IscsiName],
    pub(super) networks: &'a [Network],
    /// In seconds. The timers that detect a failure are derived from it.
    pub(super) watchdog: u32,
}

impl Pair<'_> {
    pub(super) fn drbd(&self, secret: &str) -> String {
        let [first, second] = self.hosts.each_ref().map(|Host { name, address, device }| {
            let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
            let address = SocketAddr::new(*address, DRBD_PORT);
            format!("on \"{name}\" {{ address {family} {address}; disk \"{device}\"; }}")
        });
        let seconds = self.watchdog;
        let tenths = self.watchdog * 8;
        let ping_tenths = self.watchdog * 4;
        format!(
            r#"resource lunkeep {{
    device minor 0;
    meta-disk internal;
    {first}
    {second}
    net {{
        protocol C;
        cram-hmac-alg sha256;
        shared-secret "{secret}";
        timeout {tenths};
        ping-timeout {ping_tenths};
        ping-int {seconds};
        connect-int {seconds};
        rr-conflict call-pri-lost;
    }}
    disk {{
        # Without its peer, a primary holds all writes until fence-peer has succeeded.
        fencing resource-and-stonith;
        # By default, a host catches up at 250 KiB/s while initiators are busy.
        c-min-rate 20M;
        c-fill-target 1M;
    }}
    handlers {{
        fence-peer "/usr/lib/lunkeep/fence-peer";
        unfence-peer "/usr/lib/drbd/crm-unfence-peer.sh --role Promoted";
        # A primary that was replaced while it was paused resets itself.
        pri-lost "echo b >/proc/sysrq-trigger";
    }}
}}
"#
        )
    }

    pub(super) fn corosync(&self) -> String {
        let [first, second] = [0, 1].map(|index| {
            let Host { name, address, .. } = &self.hosts[index];
            let id = index + 1;
            format!(
                "node {{\n        name: {name}\n        nodeid: {id}\n        ring0_addr: {address}\n    }}"
            )
        });
        let witness = self.witness;
        let [consensus, token, timeout, sync_timeout, connect_timeout] =
            [100, 400, 400, 800, 2000].map(|ms| ms * self.watchdog);
        format!(
            "totem {{
    version: 2
    cluster_name: lunkeep
    crypto_cipher: aes256
    crypto_hash: sha256
    token: {token}
    # Only a cluster of two nodes may have less than the token timeout here.
    consensus: {consensus}
}}
logging {{
    to_syslog: yes
}}
quorum {{
    provider: corosync_votequorum
    device {{
        model: net
        votes: 1
        timeout: {timeout}
        # A host that is cut off keeps its quorum this long, so this must be less than SBD_WATCHDOG_TIMEOUT.
        sync_timeout: {sync_timeout}
        net {{
            host: {witness}
            algorithm: ffsplit
            tls: required
            connect_timeout: {connect_timeout}
        }}
    }}
}}
nodelist {{
    {first}
    {second}
}}
"
        )
    }

    pub(super) fn sbd(&self) -> String {
        format!(
            "# Without SBD_DEVICE, the watchdog resets a host that hangs or loses quorum.
SBD_WATCHDOG_DEV=/dev/watchdog
SBD_WATCHDOG_TIMEOUT={}
SBD_PACEMAKER=yes
SBD_STARTMODE=always
SBD_SYNC_RESOURCE_STARTUP=yes
# A flush could hang on DRBD.
SBD_TIMEOUT_ACTION=noflush,reboot
",
            self.watchdog
        )
    }

    pub(super) fn pacemaker(&self) -> String {
        let address = self.address;
        let fencing = self.watchdog * 2;
        // An operation may have to wait for DRBD, and so for the fencing of the other host.
        let timeout = 70 + self.watchdog * 6;
        format!(
            r#"# Commands for `crm configure load update`.
property stonith-enabled=true stonith-watchdog-timeout={fencing} no-quorum-policy=suicide
rsc_defaults resource-stickiness=100 failure-timeout=600
# With a first score of 0, a host that starts alone waits for the other, which may have newer data.
primitive drbd ocf:linbit:drbd \
    params drbd_resource=lunkeep adjust_master_score="0 10 1000 10000" unfence_if_all_uptodate=true \
    op start timeout=240 op stop timeout={timeout} op promote timeout={timeout} op demote timeout={timeout} \
    op notify timeout={timeout} \
    op monitor role=Promoted interval=10 timeout={timeout} op monitor role=Unpromoted interval=11 timeout={timeout}
clone replica drbd meta promotable=true notify=true clone-max=2 interleave=true
primitive files ocf:heartbeat:Filesystem \
    params device=/dev/drbd0 directory={MOUNT_POINT} fstype=ext4 options=noatime force_unmount=safe \
    op start timeout={timeout} op stop timeout={timeout} op monitor interval=20 timeout={timeout}
primitive storage ocf:lunkeep:target params directory={MOUNT_POINT} \
    op start timeout=600 op stop timeout={timeout} op monitor interval=10 timeout=60
primitive address ocf:heartbeat:IPaddr2 params ip={address} \
    op start timeout={timeout} op stop timeout={timeout} op monitor interval=20 timeout={timeout}
# The address comes last and goes first, so that no initiator is refused.
group pair files storage address
colocation pair-with-primary inf: pair replica:Promoted
order pair-after-primary Mandatory: replica:promote pair:start
"#
        )
    }

    pub(super) fn target(&self) -> String {
        let any = if self.address.is_ipv4() { "0.0.0.0" } else { "[::]" };
        let announce = SocketAddr::new(self.address, DEFAULT_PORT);
        let mut text = format!(
            "# The server starts before its floating address, so it listens on all addresses.
[[portal]]
listen = \"{any}:{DEFAULT_PORT}\"
announce = \"{announce}\"

[[target]]
name = {}
",
            Value::from(self.target.as_str())
        );
        if !self.networks.is_empty() {
            text +=
                &format!("allow_from = {}\n", Value::from_iter(self.networks.iter().map(Network::to_string)));
        }
        for name in self.initiators {
            text += &format!("\n[[target.initiator]]\nname = {}\n", Value::from(name.as_str()));
        }
        text
    }
}
