//! The text of a pair's configuration files.

use std::net::{IpAddr, SocketAddr};

use lunkeep_common::name::IscsiName;
use toml_edit::Value;

use super::timers::Timers;
use crate::settings::spec::DEFAULT_PORT;
use crate::topology::sources::Network;

const MOUNT_POINT: &str = "/srv/lunkeep";
const DRBD_PORT: u16 = 7788;

/// The time that systemd gives a service to start, by default.
const SYSTEMD_START_SECONDS: u32 = 90;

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
    /// Its address on a second network, which only corosync uses.
    pub(super) second_address: Option<IpAddr>,
}

/// The address that moves with the target. The resource agent takes what is not given from the routing table.
#[derive(Clone, Copy, Debug)]
pub(super) struct FloatingAddress {
    pub(super) ip: IpAddr,
    pub(super) prefix_len: Option<u8>,
}

/// What the files are made from.
pub(super) struct Pair<'a> {
    /// The witness knows each of its clusters by this name.
    pub(super) name: &'a str,
    pub(super) hosts: &'a [Host; 2],
    pub(super) witness: IpAddr,
    pub(super) address: FloatingAddress,
    pub(super) interface: Option<&'a str>,
    pub(super) target: &'a IscsiName,
    pub(super) initiators: &'a [IscsiName],
    pub(super) networks: &'a [Network],
    pub(super) timers: Timers,
}

impl Pair<'_> {
    pub(super) fn drbd(&self, secret: &str) -> String {
        let [first, second] = self.hosts.each_ref().map(|Host { name, address, device, .. }| {
            let family = if address.is_ipv4() { "ipv4" } else { "ipv6" };
            let address = SocketAddr::new(*address, DRBD_PORT);
            format!("on \"{name}\" {{ address {family} {address}; disk \"{device}\"; }}")
        });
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
        # In tenths of a second. After a stall of 3 seconds, TCP may take 6.2 to repeat a packet.
        timeout 90;
        ping-timeout 70;
        rr-conflict call-pri-lost;
    }}
    disk {{
        # Without its peer, a primary holds all writes until fence-peer has succeeded.
        fencing resource-and-stonith; # If this line is refused, the host has DRBD 9. A pair needs 8.4.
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
        let name = self.name;
        let first = corosync_node(1, &self.hosts[0]);
        let second = corosync_node(2, &self.hosts[1]);
        let witness = self.witness;
        let timeout = self.timers.device_timeout_ms();
        let sync_timeout = self.timers.sync_timeout_ms();
        format!(
            "totem {{
    version: 2
    cluster_name: {name}
    crypto_cipher: aes256
    crypto_hash: sha256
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
        let watchdog = self.timers.watchdog_seconds;
        let delay = self.timers.start_delay_seconds();
        format!(
            "# Without SBD_DEVICE, the watchdog resets a host that hangs or loses quorum.
SBD_WATCHDOG_DEV=/dev/watchdog
SBD_WATCHDOG_TIMEOUT={watchdog}
# A host that was reset must not rejoin before the other has finished fencing it.
SBD_DELAY_START={delay}
SBD_PACEMAKER=yes
SBD_STARTMODE=always
SBD_SYNC_RESOURCE_STARTUP=yes
# A flush could hang on DRBD.
SBD_TIMEOUT_ACTION=noflush,reboot
"
        )
    }

    /// A drop-in for sbd's unit.
    pub(super) fn sbd_unit(&self) -> String {
        let limit = self.timers.start_delay_seconds() + SYSTEMD_START_SECONDS;
        format!("[Service]\n# The start includes SBD_DELAY_START.\nTimeoutStartSec={limit}\n")
    }

    pub(super) fn pacemaker(&self) -> String {
        let mut address = format!("ip={}", self.address.ip);
        if let Some(prefix_len) = self.address.prefix_len {
            address += &format!(" cidr_netmask={prefix_len}");
        }
        if let Some(interface) = self.interface {
            address += &format!(" nic={interface}");
        }
        let fencing = self.timers.fencing_seconds();
        let fencing_limit = self.timers.fencing_limit_seconds();
        let timeout = self.timers.operation_limit_seconds();
        format!(
            r#"# Commands for `crm configure load update`.
property stonith-enabled=true stonith-watchdog-timeout={fencing} stonith-timeout={fencing_limit} no-quorum-policy=suicide
rsc_defaults resource-stickiness=100 failure-timeout=600
# With a first score of 0, a host that starts alone waits for the other, which may have newer data.
primitive drbd ocf:lunkeep:replica \
    params drbd_resource=lunkeep adjust_master_score="0 10 1000 10000" unfence_if_all_uptodate=true \
    op start timeout=240 op stop timeout={timeout} op promote timeout={timeout} op demote timeout={timeout} \
    op notify timeout={timeout} \
    op monitor role=Promoted interval=10 timeout={timeout} op monitor role=Unpromoted interval=11 timeout={timeout}
clone replica drbd meta promotable=true notify=true clone-max=2 interleave=true
primitive storage ocf:lunkeep:target params device=/dev/drbd0 directory={MOUNT_POINT} \
    op start timeout=600 op stop timeout={timeout} op monitor interval=10 timeout=60
primitive address ocf:heartbeat:IPaddr2 params {address} \
    op start timeout={timeout} op stop timeout={timeout} op monitor interval=20 timeout={timeout}
# The address comes last and goes first, so that no initiator is refused.
group pair storage address
colocation pair-with-primary inf: pair replica:Promoted
order pair-after-primary Mandatory: replica:promote pair:start
"#
        )
    }

    pub(super) fn target(&self) -> String {
        let any = if self.address.ip.is_ipv4() { "0.0.0.0" } else { "[::]" };
        let announce = SocketAddr::new(self.address.ip, DEFAULT_PORT);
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

fn corosync_node(id: u8, host: &Host) -> String {
    let Host { name, address, .. } = host;
    let mut text =
        format!("node {{\n        name: {name}\n        nodeid: {id}\n        ring0_addr: {address}\n");
    if let Some(second) = host.second_address {
        text += &format!("        ring1_addr: {second}\n");
    }
    text + "    }"
}
