//! The I/O flags of `serve`, which the public [`ServeArgs`](super::ServeArgs) has no fields for, and starting
//! the server with them.

use std::ffi::OsStr;

use clap::{ArgMatches, Args, FromArgMatches};
use lunkeep_common::login::chap::ChapAlgorithm;

use crate::cli::ceph_flags::CephFlags;
use crate::daemon::disk_flag::{DiskFlag, DiskOptions};
use crate::daemon::io::{self, Cache, Engine, IoSpec};
use crate::daemon::prepare::Prepared;
use crate::daemon::server_config::server_config;
use crate::daemon::spec::ServeSpec;
use crate::iscsi::sources::{Network, Sources};
use crate::server::Server;
use crate::server::config::IoEngine;

// No doc comment: clap would take it for the description of `serve`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct IoArgs {
    /// Address or network from which initiators may log in and discover; may be repeated [default: any]
    #[arg(long, value_name = "ADDR[/BITS]", conflicts_with = "config")]
    allow_from: Vec<Network>,

    /// CHAP algorithms that initiators may choose from: md5, sha1, sha256, sha3-256 [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = io::chap_algorithm)]
    chap_algorithms: Vec<ChapAlgorithm>,

    /// I/O engine; auto uses io_uring if it is available [default: auto]
    #[arg(long, value_name = "ENGINE", env = "LUNKEEP_IO_ENGINE")]
    io_engine: Option<Engine>,

    /// Memory for data in flight across all sessions; at least 256M [default: 1G]
    #[arg(long, value_name = "SIZE", value_parser = io::memory_budget)]
    memory_budget: Option<u64>,

    /// Join the other gateways that serve the same RBD images and target name; each needs its own NAME
    #[arg(long, value_name = "NAME", help_heading = "Ceph")]
    gateway: Option<String>,

    #[command(flatten)]
    ceph: CephFlags,

    /// Each `--disk` with all its options.
    #[arg(skip)]
    disks: Vec<DiskOptions>,
}

impl IoArgs {
    /// Adds the flags to `serve`, and the I/O options to its `--disk`.
    pub(crate) fn add_to(serve: clap::Command) -> clap::Command {
        let disk = |text: &str| text.parse().map(|disk: DiskOptions| DiskFlag(disk.spec));
        Self::augment_args(serve).mut_arg("disk", |arg| arg.value_parser(disk))
    }

    pub(crate) fn of(serve: &ArgMatches) -> Result<Self, clap::Error> {
        // `add_to` has checked them.
        let disks = serve.get_raw("disk").into_iter().flatten().filter_map(OsStr::to_str);
        let disks = disks.flat_map(str::parse::<DiskOptions>).collect();
        Ok(Self { disks, ..Self::from_arg_matches(serve)? })
    }

    /// Overrides the settings of the configuration file with the flags.
    pub(super) fn over(&self, mut io: IoSpec, spec: &ServeSpec) -> IoSpec {
        if !self.chap_algorithms.is_empty() {
            io.chap_algorithms = self.chap_algorithms.iter().copied().collect();
        }
        io.engine = self.io_engine.unwrap_or(io.engine);
        io.memory_budget = self.memory_budget.unwrap_or(io.memory_budget);
        let (flags, client) = (self.ceph.config(), &mut io.ceph.client);
        client.conf = flags.conf.or(client.conf.take());
        client.id = flags.id.or(client.id.take());
        client.keyring = flags.keyring.or(client.keyring.take());
        io.ceph.gateway = self.gateway.clone().or(io.ceph.gateway);
        let target = spec.targets.first().and_then(|target| target.name.as_ref());
        if !self.allow_from.is_empty() {
            io.sources.discovery = Sources(self.allow_from.clone());
            io.sources.targets.insert(target.cloned(), io.sources.discovery.clone());
        }
        for (number, disk) in (0..=u16::MAX).zip(&self.disks) {
            io.luns.insert((target.cloned(), number), disk.io);
            io.goldens.extend(disk.golden.clone().map(|golden| (disk.spec.path.clone(), golden)));
        }
        io
    }
}

/// Starts the server, with the cache mode and limits of each LUN.
pub(super) async fn start(spec: &ServeSpec, io: &IoSpec, prepared: &Prepared) -> Result<Server, String> {
    let (mut luns, mut sources) = (Vec::new(), Vec::new());
    for (wanted, target) in spec.targets.iter().zip(&prepared.targets) {
        sources.push((target.name.clone(), io.sources.of(wanted.name.as_ref())));
        for (&number, lun) in &target.luns {
            luns.extend(
                io.luns.get(&(wanted.name.clone(), number)).map(|io| (&target.name, number, lun, io)),
            );
        }
    }
    let direct = luns.iter().filter(|(.., io)| io.cache == Cache::None);
    let direct: Vec<_> = direct.map(|&(_, _, lun, _)| lun.clone()).collect();
    let switching =
        tokio::task::spawn_blocking(move || direct.iter().try_for_each(|lun| Cache::None.apply(lun)));
    switching.await.map_err(|error| error.to_string())??;

    if let Some(error) = (io.engine == Engine::Auto).then(IoEngine::io_uring_error).flatten() {
        tracing::info!(%error, "io_uring is unavailable; using threads for I/O");
    }
    let (config, discovery) = (server_config(spec, prepared), io.sources.discovery.clone());
    let server =
        Server::start_restricted(config, io.config()?, sources, discovery, io.chap_algorithms.clone()).await;
    let server = server.map_err(|error| super::explain(&error))?;
    for (target, number, _, io) in luns {
        server.handle().set_io_limits(target, number, io.limits).map_err(|error| error.to_string())?;
    }
    Ok(server)
}
