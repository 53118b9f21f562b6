//! Defines the I/O flags of `serve` that the public [`ServeArgs`](super::ServeArgs) lacks, and starts the
//! server with them.

use std::ffi::OsStr;
use std::path::PathBuf;

use clap::{ArgMatches, Args, FromArgMatches};
use lunkeep_common::login::chap::ChapAlgorithm;

use crate::ceph::ImageName;
use crate::cli::ceph_flags::CephFlags;
use crate::iscsi::single_path::NamePattern;
use crate::server::Server;
use crate::server::config::IoEngine;
use crate::settings::ceph::group_name;
use crate::settings::disk_flag::DiskFlag;
use crate::settings::io::{self, Engine};
use crate::settings::login::LoginKeys;
use crate::settings::lun::LunSettings;
use crate::settings::model::LunSource;
use crate::settings::model::ServeSpec;
use crate::settings::secret;
use crate::settings::token::Token;
use crate::store::known_disks::KnownDisks;
use crate::topology::access::Others;
use crate::topology::sources::{Network, Sources};
use crate::volume::lun::Prepared;
use crate::volume::open::server_config::server_config;

// No doc comment: clap would take it for the description of `serve`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct IoArgs {
    /// Address or network from which initiators may log in and discover; may be repeated
    #[arg(long, value_name = "ADDR[/BITS]", conflicts_with = "config")]
    allow_from: Vec<Network>,

    /// Let any host that reaches a portal read and write
    #[arg(long, conflicts_with_all = ["config", "others", "allow_initiator", "allow_from"])]
    allow_anyone: bool,

    /// Access for initiators not listed with --allow-initiator: allow, read-only or deny [default: deny if
    /// any are listed]
    #[arg(long, value_name = "ACCESS", conflicts_with = "config")]
    others: Option<Others>,

    /// Login keys to offer, such as preset=tgt,header_digest=require; see docs/reference/configuration.md
    #[arg(long, value_name = "KEY=VALUE,...", conflicts_with = "config")]
    login: Option<LoginKeys>,

    /// CHAP algorithms that initiators may choose from: md5, sha1, sha256, sha3-256 [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = io::chap_algorithm)]
    chap_algorithms: Vec<ChapAlgorithm>,

    /// Accept CHAP secrets of fewer than 12 bytes, as tgt and LIO do; for tests
    #[arg(long)]
    pub(super) allow_short_secrets: bool,

    /// File containing a second, read-only token for --web, for Prometheus and the status page
    #[arg(long, value_name = "FILE", requires = "web")]
    web_read_token_file: Option<PathBuf>,

    /// I/O engine; auto uses io_uring if it is available [default: auto]
    #[arg(long, value_name = "ENGINE", env = "LUNKEEP_IO_ENGINE")]
    io_engine: Option<Engine>,

    /// Memory for data in flight across all sessions; at least 256M [default: 1G]
    #[arg(long, value_name = "SIZE", value_parser = io::memory_budget)]
    memory_budget: Option<u64>,

    /// Run as one of several gateways that serve the same RBD images and target name. NAME must be unique
    /// among them
    #[arg(long, value_name = "NAME")]
    gateway: Option<String>,

    /// Store the target configuration in Ceph, shared with the other gateways. Locally configured targets are
    /// used only if the group has no targets yet
    #[arg(long, value_name = "rbd:POOL/NAME", value_parser = group_name)]
    group: Option<ImageName>,

    /// Initiator without multipath: redirect its logins to the gateway that owns its LUNs. NAME may end in *;
    /// may be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "config")]
    single_path: Vec<NamePattern>,

    #[command(flatten)]
    ceph: CephFlags,

    /// Each `--disk` with all its options.
    #[arg(skip)]
    disks: Vec<LunSettings>,
}

impl IoArgs {
    /// Adds this struct's flags to the `serve` command, and makes `--disk` accept the per-LUN I/O options.
    pub(crate) fn add_to(serve: clap::Command) -> clap::Command {
        let disk = |text: &str| text.parse().map(|disk: LunSettings| DiskFlag(disk.image().builtin()));
        super::help::arrange(Self::augment_args(serve).mut_arg("disk", |arg| arg.value_parser(disk)))
    }

    pub(crate) fn of(serve: &ArgMatches) -> Result<Self, clap::Error> {
        // `add_to` has already validated these values.
        let disks = serve.get_raw("disk").into_iter().flatten().filter_map(OsStr::to_str);
        let disks = disks.flat_map(str::parse::<LunSettings>).collect();
        Ok(Self { disks, ..Self::from_arg_matches(serve)? })
    }

    /// Overrides the settings of the configuration file with the flags.
    pub(super) fn apply(&self, spec: &mut ServeSpec) -> Result<(), String> {
        if let (Some(web), Some(file)) = (&mut spec.web, &self.web_read_token_file) {
            spec.notes.extend(secret::is_exposed(file).then(|| secret::exposed_note(file)));
            web.read_token = Some(Token::from_file(file)?);
        }
        if spec.web.as_ref().is_some_and(|web| web.read_token.as_ref() == Some(&web.token)) {
            return Err("the read-only token must differ from the token that allows changes".into());
        }
        if !self.chap_algorithms.is_empty() {
            spec.chap_algorithms = self.chap_algorithms.iter().copied().collect();
        }
        spec.engine = self.io_engine.unwrap_or(spec.engine);
        spec.memory_budget = self.memory_budget.unwrap_or(spec.memory_budget);
        let (flags, client) = (self.ceph.config(), &mut spec.ceph.client);
        client.conf = flags.conf.or(client.conf.take());
        client.id = flags.id.or(client.id.take());
        client.keyring = flags.keyring.or(client.keyring.take());
        spec.ceph.gateway = self.gateway.clone().or(spec.ceph.gateway.take());
        spec.ceph.group = self.group.clone().or(spec.ceph.group.take());
        spec.single_path.extend(self.single_path.iter().cloned());
        let others = self.others.or(self.allow_anyone.then_some(Others::Allow));
        let Some(target) = spec.targets.first_mut() else {
            return match self.allow_from.is_empty() && others.is_none() && self.login.is_none() {
                true => Ok(()),
                false => Err(
                    "--allow-from, --allow-anyone, --others and --login need a target: add --disk or --iqn"
                        .into(),
                ),
            };
        };
        if !self.allow_from.is_empty() {
            target.access.sources = Sources(self.allow_from.clone());
            spec.discovery_sources = target.access.sources.clone();
        }
        target.access.others = others.unwrap_or(target.access.others);
        self.login.iter().for_each(|keys| target.login = keys.clone());
        target.luns.extend((0..=u16::MAX).zip(self.disks.iter().cloned().map(LunSource::Image)));
        Ok(())
    }
}

/// Starts the server and applies each LUN's I/O rate limits.
pub(super) async fn start(
    spec: &ServeSpec,
    prepared: &Prepared,
    known: KnownDisks,
) -> Result<Server, String> {
    if let Some(error) = (spec.engine == Engine::Auto).then(IoEngine::io_uring_error).flatten() {
        tracing::info!(%error, "io_uring is unavailable; using threads for I/O");
    }
    let targets = || spec.targets.iter().zip(&prepared.targets);
    let mut setup = server_config(spec, prepared, known)?;
    setup.tracks_ejected = true;
    let server = Server::start_with(setup, spec.io_config()?).await;
    let server = server.map_err(|error| super::explain(&error, spec.is_tgtd))?;
    for (wanted, target) in targets() {
        for (number, lun) in wanted.images().filter(|(number, _)| target.luns.contains_key(number)) {
            server
                .handle()
                .set_io_limits(&target.name, number, lun.io().limits)
                .map_err(|error| error.to_string())?;
        }
    }
    Ok(server)
}
