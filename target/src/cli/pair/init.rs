//! `pair init`: checks the description of a pair, and writes its files to a new directory.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{ArgGroup, Args};
use data_encoding::HEXLOWER;
use lunkeep_common::name::IscsiName;

use super::files::{FloatingAddress, Host, Pair, STOP_ORDER};
use super::timers::{Timers, WATCHDOG_MAX, WATCHDOG_MIN};
use crate::cli::{Exit, output};
use crate::settings::paths::folder_of;
use crate::topology::sources::Network;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rule").args(["allow_initiator", "allow_from"]).multiple(true).required(true))]
pub(super) struct InitArgs {
    /// The directory to create
    directory: PathBuf,
    /// A storage host: its `uname -n`, its address, the block device to replicate, and optionally its address on a
    /// second network; give two
    #[arg(long, value_name = "NAME,ADDR,DEVICE[,ADDR]", required = true, value_parser = parse_host)]
    host: Vec<Host>,
    /// Address of the third host, which runs corosync-qnetd
    #[arg(long, value_name = "ADDR")]
    witness: IpAddr,
    /// The floating address, which initiators use, and its prefix length [default BITS: from the routing table]
    #[arg(long, value_name = "ADDR[/BITS]", value_parser = parse_floating_address)]
    address: FloatingAddress,
    /// The interface that gets the floating address, on both hosts [default: from the routing table]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    interface: Option<String>,
    /// The cluster's name, which no other cluster of the witness may have [default: lunkeep- and random digits]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    name: Option<String>,
    /// Target name
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    iqn: IscsiName,
    /// Initiator that may log in; may be repeated
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    allow_initiator: Vec<IscsiName>,
    /// Address or network from which initiators may log in; may be repeated
    #[arg(long, value_name = "ADDR[/BITS]")]
    allow_from: Vec<Network>,
    /// Seconds, 10 to 60, after which a host that hangs is reset. A failover takes twice as long, and 7 seconds more
    #[arg(long, value_name = "SECONDS", default_value = "20")]
    #[arg(value_parser = clap::value_parser!(u32).range(i64::from(WATCHDOG_MIN)..=i64::from(WATCHDOG_MAX)))]
    watchdog_timeout: u32,
}

/// Whether `text` has only letters, digits and characters of `more`, so that no file needs to quote it.
fn is_plain(text: &str, more: &str) -> bool {
    !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || more.contains(it))
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    // The cluster's name becomes the common name of a certificate, which has at most 64 characters.
    if !is_plain(text, "-._") || text.len() > 64 {
        return Err("use at most 64 letters, digits, dots, hyphens and underscores");
    }
    Ok(text.into())
}

fn parse_address(text: &str) -> Result<IpAddr, &'static str> {
    text.parse().map_err(|_| "the address must be numeric, without a port")
}

fn parse_floating_address(text: &str) -> Result<FloatingAddress, &'static str> {
    let Some((address, bits)) = text.split_once('/') else {
        return Ok(FloatingAddress { ip: parse_address(text)?, prefix_len: None });
    };
    let ip = parse_address(address)?;
    let bits_max = if ip.is_ipv4() { 32 } else { 128 };
    match bits.parse() {
        Ok(prefix_len) if (1..=bits_max).contains(&prefix_len) => {
            Ok(FloatingAddress { ip, prefix_len: Some(prefix_len) })
        }
        _ => Err("write the prefix length as a number of bits, such as 192.0.2.100/24"),
    }
}

fn parse_host(text: &str) -> Result<Host, &'static str> {
    let [name, address, device, ref more @ ..] = *Vec::from_iter(text.split(',')) else {
        return Err("write NAME,ADDR,DEVICE, such as node1,192.0.2.1,/dev/sdb");
    };
    if !is_plain(name, "-._") {
        return Err("the name must be what `uname -n` prints on that host");
    }
    if !device.starts_with("/dev/") || !is_plain(device, "-._/:+@=") {
        return Err("the device must be a path in /dev, without spaces or quotes");
    }
    let second_address = match more {
        [] => None,
        [second] => Some(parse_address(second)?),
        _ => return Err("only one more address may follow the device"),
    };
    Ok(Host { name: name.into(), address: parse_address(address)?, device: device.into(), second_address })
}

impl InitArgs {
    fn pair<'a>(&'a self, name: &'a str) -> Result<Pair<'a>, &'static str> {
        let hosts: &[Host; 2] = self.host.as_slice().try_into().map_err(|_| "give --host exactly twice")?;
        let [first, second] = hosts;
        let mut addresses = BTreeSet::from([first.address, second.address, self.witness, self.address.ip]);
        if first.name.eq_ignore_ascii_case(&second.name) {
            return Err("the two hosts need different names");
        }
        if addresses.len() < 4 {
            return Err("the two hosts, --witness and --address need four different addresses");
        }
        match (first.second_address, second.second_address) {
            (None, None) => {}
            (Some(one), Some(other)) if one.is_ipv4() == other.is_ipv4() => {
                if !addresses.insert(one) || !addresses.insert(other) {
                    return Err("each host needs an address of its own on the second network");
                }
            }
            _ => return Err("give both hosts an address on the second network, of the same IP version"),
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
            name,
            hosts,
            witness: self.witness,
            address: self.address,
            interface: self.interface.as_deref(),
            target: &self.iqn,
            initiators: &self.allow_initiator,
            networks: &self.allow_from,
            timers: Timers { watchdog_seconds: self.watchdog_timeout },
        })
    }
}

pub(super) fn run(args: &InitArgs) -> Exit {
    let name = match args.name.clone().map_or_else(random_name, Ok) {
        Ok(name) => name,
        Err(error) => {
            return Exit::Failure.with_error(format_args!("cannot choose a name: {error}; give --name"));
        }
    };
    let pair = match args.pair(&name) {
        Ok(pair) => pair,
        Err(reason) => return Exit::Usage.with_error(reason),
    };
    if has_drbd_9() {
        return Exit::Failure.with_error(
            "this host has DRBD 9, but a pair needs DRBD 8.4, which is part of Linux; remove the package drbd-dkms \
             from both hosts",
        );
    }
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

fn random_name() -> io::Result<String> {
    Ok(format!("lunkeep-{}", HEXLOWER.encode(&random::<4>()?)))
}

/// DRBD 9 has other options and calls its handlers differently. The files may also be written on a host without DRBD.
fn has_drbd_9() -> bool {
    let module = Command::new("modinfo").args(["--field", "version", "drbd"]).output();
    module.is_ok_and(|module| module.stdout.starts_with(b"9."))
}

fn write(pair: &Pair<'_>, directory: &Path) -> io::Result<()> {
    let drbd = pair.drbd(&HEXLOWER.encode(&random::<24>()?));
    let files = [
        ("etc/corosync/authkey", 0o600, random::<256>()?.into()),
        ("etc/corosync/corosync.conf", 0o644, pair.corosync().into_bytes()),
        ("etc/default/sbd", 0o644, pair.sbd().into_bytes()),
        ("etc/drbd.d/lunkeep.res", 0o600, drbd.into_bytes()),
        ("etc/systemd/system/pacemaker.service.d/lunkeep.conf", 0o644, STOP_ORDER.into()),
        ("etc/systemd/system/sbd.service.d/lunkeep.conf", 0o644, pair.sbd_unit().into_bytes()),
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
