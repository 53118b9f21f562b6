//! `pair init`: checks the description of a pair, and writes its files to a new directory.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use data_encoding::HEXLOWER;
use lunkeep_common::name::IscsiName;

use super::files::{Host, Pair, STOP_ORDER};
use crate::cli::{Exit, output};
use crate::settings::paths::folder_of;
use crate::topology::sources::Network;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rule").args(["allow_initiator", "allow_from"]).multiple(true).required(true))]
pub(super) struct InitArgs {
    /// The directory to create
    directory: PathBuf,
    /// A storage host: its `uname -n`, its address, and the block device to replicate; give two
    #[arg(long, value_name = "NAME,ADDR,DEVICE", required = true, value_parser = parse_host)]
    host: Vec<Host>,
    /// Address of the third host, which runs corosync-qnetd
    #[arg(long, value_name = "ADDR")]
    witness: IpAddr,
    /// The floating address, which initiators use
    #[arg(long, value_name = "ADDR")]
    address: IpAddr,
    /// Target name
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    iqn: IscsiName,
    /// Initiator that may log in; may be repeated
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    allow_initiator: Vec<IscsiName>,
    /// Address or network from which initiators may log in; may be repeated
    #[arg(long, value_name = "ADDR[/BITS]")]
    allow_from: Vec<Network>,
    /// Seconds, 5 to 60, after which a host that hangs is reset. A failover takes about three times as long
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = clap::value_parser!(u32).range(5..=60))]
    watchdog_timeout: u32,
}

fn parse_host(text: &str) -> Result<Host, &'static str> {
    let [name, address, device] = *Vec::from_iter(text.split(',')) else {
        return Err("write NAME,ADDR,DEVICE, such as node1,192.0.2.1,/dev/sdb");
    };
    let is_plain =
        |text: &str, more: &str| text.chars().all(|it| it.is_ascii_alphanumeric() || more.contains(it));
    if name.is_empty() || !is_plain(name, "-._") {
        return Err("the name must be what `uname -n` prints on that host");
    }
    if !device.starts_with("/dev/") || !is_plain(device, "-._/:+@=") {
        return Err("the device must be a path in /dev, without spaces or quotes");
    }
    let address = address.parse().map_err(|_| "the address must be numeric, without a port")?;
    Ok(Host { name: name.into(), address, device: device.into() })
}

impl InitArgs {
    fn pair(&self) -> Result<Pair<'_>, &'static str> {
        let hosts: &[Host; 2] = self.host.as_slice().try_into().map_err(|_| "give --host exactly twice")?;
        let [first, second] = hosts;
        let addresses = BTreeSet::from([first.address, second.address, self.witness, self.address]);
        if first.name.eq_ignore_ascii_case(&second.name) {
            return Err("the two hosts need different names");
        }
        if addresses.len() < 4 {
            return Err("the two hosts, --witness and --address need four different addresses");
        }
        if addresses.iter().any(|it| it.is_loopback() || it.is_unspecified() || it.is_multicast()) {
            return Err("give addresses at which the hosts reach each other");
        }
        if first.address.is_ipv4() != second.address.is_ipv4() {
            return Err("the two hosts must both have IPv4 addresses, or both IPv6");
        }
        if BTreeSet::from_iter(&self.allow_initiator).len() < self.allow_initiator.len() {
            return Err("--allow-initiator names an initiator twice");
        }
        Ok(Pair {
            hosts,
            witness: self.witness,
            address: self.address,
            target: &self.iqn,
            initiators: &self.allow_initiator,
            networks: &self.allow_from,
            watchdog: self.watchdog_timeout,
        })
    }
}

pub(super) fn run(args: &InitArgs) -> Exit {
    let pair = match args.pair() {
        Ok(pair) => pair,
        Err(reason) => return Exit::Usage.with_error(reason),
    };
    let directory = &args.directory;
    // An existing directory may have the only copy of a running pair's keys.
    if let Err(error) = DirBuilder::new().mode(0o700).create(directory) {
        let name = directory.display();
        return Exit::Failure.with_error(format_args!("cannot create {name}: {error}; name a new directory"));
    }
    if let Err(error) = write(&pair, directory) {
        drop(fs::remove_dir_all(directory));
        return Exit::Failure.with_error(format_args!("cannot write to {}: {error}", directory.display()));
    }
    output::row("Review these files, then continue with docs/operating/pair.md.");
    Exit::Success
}

fn write(pair: &Pair<'_>, directory: &Path) -> io::Result<()> {
    let drbd = pair.drbd(&HEXLOWER.encode(&random::<24>()?));
    let files = [
        ("etc/corosync/authkey", 0o600, random::<256>()?.into()),
        ("etc/corosync/corosync.conf", 0o644, pair.corosync().into_bytes()),
        ("etc/default/sbd", 0o644, pair.sbd().into_bytes()),
        ("etc/drbd.d/lunkeep.res", 0o600, drbd.into_bytes()),
        ("etc/systemd/system/pacemaker.service.d/lunkeep.conf", 0o644, STOP_ORDER.into()),
        ("pacemaker.crm", 0o644, pair.pacemaker().into_bytes()),
        ("target.toml", 0o640, pair.target().into_bytes()),
    ];
    for (name, mode, content) in files {
        let path = directory.join(name);
        fs::create_dir_all(folder_of(&path))?;
        File::options().write(true).create_new(true).mode(mode).open(&path)?.write_all(&content)?;
        output::row(path.display());
    }
    Ok(())
}

fn random<const LEN: usize>() -> io::Result<[u8; LEN]> {
    let mut bytes = [0; LEN];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(bytes)
}
