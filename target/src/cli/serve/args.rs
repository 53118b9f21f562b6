//! The arguments of `serve`, and their conversion to a `ServeSpec`.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use clap::builder::ArgPredicate;
use clap::{ArgGroup, Parser};
use lunkeep_common::config::{ConfigError, Problem};
use lunkeep_common::login::chap::ChapAlgorithm;
use lunkeep_common::name::{IscsiName, PortalGroupTag};
use lunkeep_common::scsi::Lun;

use super::connect::windows_secret_note;
use crate::ceph::ImageName;
use crate::cli::access_flags::AccessFlags;
use crate::cli::ceph_flags::CephFlags;
use crate::image::{DiskFormat, advice};
use crate::iscsi::single_path::NamePattern;
use crate::server::config::{Announce, PortalConfig, Settings};
use crate::settings::access::AccessRules;
use crate::settings::ceph::group_name;
use crate::settings::error::SettingError;
use crate::settings::io::{self, Engine};
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, RULE_FLAGS, RULE_KEYS, ServeSpec, TargetSpec, WebSpec};
use crate::settings::paths::is_remote;
use crate::settings::replicated::Replicated;
use crate::settings::spec::{
    Authentication, Control, Credential, default_portals, parse_announce, parse_listen, parse_web,
};
use crate::settings::token::Token;
use crate::settings::{access, config, portal_addresses, secret};
use crate::store::StateLocation;
use crate::topology::sources::Sources;

/// The flags that a configuration file excludes, by their clap IDs.
const INSTEAD_OF_FILE: [&str; 12] = [
    "announce",
    "iqn",
    "no_force_aptpl",
    "single_path",
    "chap_user",
    "chap_secret_file",
    "allow_initiator",
    "allow_from",
    "allow_anyone",
    "others",
    "one_port_per_name",
    "login",
];

/// The flags of `serve`.
#[derive(Clone, Debug, Parser)]
#[command(group = ArgGroup::new("what").args(["config", "disk"]))]
#[command(group = ArgGroup::new("needed").args(["config", "disk", "state", "control"]).multiple(true).required(true))]
pub(in crate::cli) struct ServeArgs {
    /// Configuration file in TOML (docs/reference/configuration.md)
    #[arg(value_name = "CONFIG.toml", conflicts_with_all = INSTEAD_OF_FILE)]
    pub(in crate::cli) config: Option<PathBuf>,

    /// An image to serve as the next LUN, with options such as size=10G or ro (--help lists them)
    #[arg(long, value_name = "PATH[,OPTIONS]")]
    disk: Vec<LunSettings>,

    /// Address to listen on, in place of those in CONFIG.toml; port 0 picks a free one [default: port 3260
    /// of all addresses, or of loopback without an access rule; see COMMAND and --background]
    #[arg(long, value_name = "ADDR[:PORT]", value_parser = parse_listen)]
    listen: Vec<SocketAddr>,

    /// Portal address to report to initiators, for NAT and virtual machines
    #[arg(long, value_name = "HOST[:PORT]", value_parser = parse_announce)]
    announce: Option<Announce>,

    /// Target name [default: generated once, then kept]
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    iqn: Option<IscsiName>,

    /// Directory for the server's own files, and for the state of disks that cannot have IMAGE.lunkeep, such as block devices
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,

    /// Control socket, for `lunkeep-target ctl` [default: control.sock in the state directory, or in IMAGE.lunkeep of the first
    /// image]
    #[arg(long, value_name = "PATH")]
    control: Option<PathBuf>,

    /// Disable the control socket
    #[arg(long, conflicts_with = "control")]
    no_control: bool,

    /// Also serve the control API, metrics and the status page at this address; requires a token [default port: 9260]
    #[arg(long, value_name = "ADDR[:PORT]", value_parser = parse_web, requires = "web_token_file")]
    web: Option<SocketAddr>,

    /// File containing the token, at least 16 characters
    #[arg(long, value_name = "FILE", requires = "web")]
    web_token_file: Option<PathBuf>,

    /// Allow fault injection with `lunkeep-target ctl fault`, for testing
    #[arg(long)]
    allow_faults: bool,

    /// Discard persistent reservations made without APTPL when the server stops [default: keep all; see docs/reference/reservations.md]
    #[arg(long)]
    no_force_aptpl: bool,

    /// Directory that may contain parent images, in addition to the image's own; may be repeated
    #[arg(long, value_name = "DIR")]
    parent_dir: Vec<PathBuf>,

    /// Serve as the active host of a pair: every LUN is write-through, and all files must be in DIR, which is replicated.
    /// The default state directory is DIR/state
    #[arg(long, value_name = "DIR", requires = "config", conflicts_with_all = ["disk", "web"])]
    replicated: Option<PathBuf>,

    #[command(flatten)]
    access: AccessFlags,

    /// CHAP algorithms that initiators may choose from: md5, sha1, sha256, sha3-256 [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = io::chap_algorithm)]
    chap_algorithms: Vec<ChapAlgorithm>,

    /// Accept CHAP secrets of fewer than 12 bytes, as tgt and LIO do; for tests
    #[arg(long)]
    allow_short_secrets: bool,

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
    #[arg(long, value_name = "NAME")]
    single_path: Vec<NamePattern>,

    #[command(flatten)]
    ceph: CephFlags,

    /// Only check the configuration, images and state
    #[arg(long)]
    pub(in crate::cli) check: bool,

    /// Print the first LUN's URL when ready, and detach; `ctl stop` stops
    ///
    /// The default port is a free one, unless there is an access rule. The log goes to the runtime directory,
    /// unless standard error is a file.
    #[arg(long, conflicts_with_all = ["check", "command"])]
    pub(super) background: bool,

    /// Serve the images that exist to `backup create --config`, on other ports than those that initiators know
    #[arg(long, hide = true, requires = "config")]
    pub(super) for_backup: bool,

    /// Print one line of JSON when ready, or the result of --check
    #[arg(long)]
    pub(in crate::cli) json: bool,

    /// error, warn, info, debug, trace, or a filter such as lunkeep_target::iscsi=debug
    #[arg(long, value_name = "LEVEL", env = "LUNKEEP_LOG", default_value = "info")]
    #[arg(default_value_if("command", ArgPredicate::IsPresent, "warn"))]
    pub(in crate::cli) log: String,

    /// Serve only while this command runs, by default on a free port
    ///
    /// It gets LUNKEEP_URL, LUNKEEP_URLS, LUNKEEP_PORTAL, LUNKEEP_TARGET and LUNKEEP_CONTROL. The default log
    /// level is warn.
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "check")]
    pub(super) command: Vec<OsString>,
}

impl ServeArgs {
    /// Builds and validates the settings, at the start and at each reload.
    pub(in crate::cli) fn settings(&self) -> Result<ServeSpec, SettingError> {
        let mut spec = match &self.config {
            Some(path) => config::load(path, self.allow_short_secrets)
                .map_err(|error| mistaken_disk(path).unwrap_or(error))?,
            None => self.spec_of_flags()?,
        };
        self.override_keys(&mut spec)?;
        if self.for_backup {
            restrict_to_backup(&mut spec);
        }
        if let (Some(directory), Some(config)) = (&self.replicated, &self.config) {
            let replicated = Replicated::at(directory)?;
            if spec.state == StateLocation::BesideImage {
                spec.state = StateLocation::Folder(directory.join("state"));
            }
            replicated.check(&spec.files(config))?;
            spec.replicated = Some(replicated);
            spec.settings.force_write_through = true;
        }
        if spec.web.as_ref().is_some_and(|web| web.read_token.as_ref() == Some(&web.token)) {
            return Err(SettingError::Combination(
                "the read-only token must differ from the token that allows changes",
            ));
        }
        spec.apply_ceph()?;
        if spec.default_portals && !portal_addresses::has_ipv6() {
            spec.portals.retain(|portal| portal.listen.is_ipv4());
        }
        spec.check_addresses()?;
        // A group serves its stored targets; `launch` checks this server's own if they are the first.
        if spec.ceph.group.is_none() {
            spec.check_rules(self.rule_advice())?;
        }
        spec.images().try_for_each(|lun| spec.check_faults(lun))?;
        spec.notes.extend(windows_secret_note(&spec));
        Ok(spec)
    }

    /// Whether the default portals get a free port, so that jobs can run side by side. Other hosts do not
    /// see the URL that `--background` prints, and expect port 3260.
    pub(super) fn takes_free_port(&self, spec: &ServeSpec) -> bool {
        let is_local = !spec.targets.iter().any(|target| target.access.has_rule());
        spec.chooses_portals() && (!self.command.is_empty() || self.background && is_local)
    }

    pub(super) const fn rule_advice(&self) -> &'static str {
        if self.config.is_some() { RULE_KEYS } else { RULE_FLAGS }
    }

    /// Applies the flags that can be combined with a configuration file.
    fn override_keys(&self, spec: &mut ServeSpec) -> Result<(), SettingError> {
        if !self.listen.is_empty() {
            spec.default_portals = false;
            spec.portals = self.listen.iter().copied().map(|listen| self.portal(listen)).collect();
        }
        if let Some(folder) = &self.state {
            spec.state = StateLocation::Folder(folder.clone());
        }
        if let (Some(listen), Some(file)) = (self.web, &self.web_token_file) {
            spec.web = Some(WebSpec { listen, token: Token::from_file(file)?, read_token: None });
        }
        if let (Some(web), Some(file)) = (&mut spec.web, &self.web_read_token_file) {
            web.read_token = Some(Token::from_file(file)?);
        }
        let files = [&self.access.chap_secret_file, &self.web_token_file, &self.web_read_token_file];
        spec.notes.extend(files.into_iter().flatten().filter_map(|file| secret::exposure(file)));
        if self.no_control {
            spec.control = Control::Absent;
        } else if let Some(path) = &self.control {
            spec.control = Control::At(path.clone());
        }
        if !self.chap_algorithms.is_empty() {
            spec.chap_algorithms = self.chap_algorithms.iter().copied().collect();
        }
        spec.faults |= self.allow_faults;
        spec.parent_dirs.extend(self.parent_dir.iter().cloned());
        spec.engine = self.io_engine.unwrap_or(spec.engine);
        spec.memory_budget = self.memory_budget.unwrap_or(spec.memory_budget);
        spec.ceph.client = self.ceph.config().or(spec.ceph.client.clone());
        spec.ceph.gateway = self.gateway.clone().or(spec.ceph.gateway.take());
        spec.ceph.group = self.group.clone().or(spec.ceph.group.take());
        Ok(())
    }

    fn portal(&self, listen: SocketAddr) -> PortalConfig {
        PortalConfig { listen, announce: self.announce.clone(), group: PortalGroupTag(1) }
    }

    fn spec_of_flags(&self) -> Result<ServeSpec, SettingError> {
        let target = self.target()?;
        Ok(ServeSpec {
            portals: default_portals().into_iter().map(|portal| self.portal(portal.listen)).collect(),
            notes: target.iter().flat_map(TargetSpec::notes).collect(),
            targets: target.into_iter().collect(),
            discovery_sources: Sources(self.access.allow_from.clone()),
            single_path: self.single_path.clone(),
            allow_short_secrets: self.allow_short_secrets,
            settings: Settings { force_aptpl: !self.no_force_aptpl, ..Settings::default() },
            ..ServeSpec::default()
        })
    }

    fn target(&self) -> Result<Option<TargetSpec>, SettingError> {
        let flags = &self.access;
        if self.disk.is_empty() && self.iqn.is_none() {
            let rule = "--chap-user, --allow-initiator, --allow-from, --allow-anyone, --others, --one-port-per-name and --login need a target: add --disk or --iqn";
            let is_needed = flags.has_rule() || flags.one_port_per_name || flags.login.is_some();
            return if is_needed { Err(SettingError::Combination(rule)) } else { Ok(None) };
        }
        if self.disk.len() > usize::from(Lun::NUMBER_MAX) + 1 {
            return Err(SettingError::TooManyLuns);
        }
        let mut users = Vec::new();
        if let (Some(name), Some(path)) = (&flags.chap_user, &flags.chap_secret_file) {
            users.push(Credential::new(name, secret::file(path, self.allow_short_secrets)?)?);
        }
        let authentication = Authentication::chap(users, None)?;
        let rules = access::rules(
            authentication,
            flags.allow_initiator.clone(),
            flags.allow_from.clone(),
            flags.others(),
        );
        Ok(Some(TargetSpec {
            name: self.iqn.clone(),
            luns: (0..).zip(self.disk.iter().cloned().map(LunSource::Image)).collect(),
            access: AccessRules { one_port_per_name: flags.one_port_per_name, ..rules },
            login: flags.login.clone().unwrap_or_default(),
            ..TargetSpec::default()
        }))
    }
}

/// Makes the server of a stopped lab create no image, and go on without those that it cannot open.
fn restrict_to_backup(spec: &mut ServeSpec) {
    spec.web = None;
    spec.notes.clear();
    if spec.control == Control::Absent {
        spec.control = Control::InState;
    }
    for source in spec.targets.iter_mut().flat_map(|target| target.luns.values_mut()) {
        if let LunSource::Image(lun) = source {
            *lun = LunSettings { optional: true, size: None, fixed: false, ..lun.clone() };
            // An existing clone needs it to find its parent.
            if !lun.path.exists() {
                lun.from = None;
                lun.from_format = None;
            }
        }
    }
}

/// Returns the error for a disk that was given without `--disk`, or `None` if `path` does not look like one.
fn mistaken_disk(path: &Path) -> Option<ConfigError> {
    let value = if path.exists() { advice::value(path) } else { path.to_string_lossy().into() };
    let image = value.parse::<LunSettings>().ok()?.path;
    let is_toml = image.extension().is_some_and(|extension| extension == "toml");
    let is_disk = is_remote(&image) || DiskFormat::of_extension(&image).is_some() || is_binary(&image);
    (is_disk && !is_toml).then(|| {
        let help = format!("serve it with {}", advice::serve(&value));
        let problem = Problem::new(None, "this is a disk, not a configuration file", help);
        ConfigError::new(&path.to_string_lossy(), "", vec![problem])
    })
}

/// Whether `path` is a block device, or a file that begins with more zeros in a row than encoded text has.
fn is_binary(path: &Path) -> bool {
    let Ok(kind) = path.metadata().map(|metadata| metadata.file_type()) else { return false };
    let mut head = Vec::new();
    kind.is_block_device()
        || kind.is_file()
            && File::open(path).and_then(|file| file.take(4096).read_to_end(&mut head)).is_ok()
            && head.windows(8).any(|bytes| bytes == [0; 8])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Result<ServeArgs, clap::Error> {
        ServeArgs::try_parse_from(["serve"].into_iter().chain(line.split_whitespace()))
    }

    fn image(lun: &LunSource) -> &LunSettings {
        let LunSource::Image(image) = lun else { panic!("a flag names an image") };
        image
    }

    #[test]
    fn disks_are_numbered_in_order() {
        let spec = args("--disk a.vhdx,size=1G --disk b.img,ro").unwrap().settings().unwrap();
        let [target] = &spec.targets[..] else { panic!("expected exactly one target") };
        let luns: Vec<_> = target
            .luns
            .iter()
            .map(|(n, lun)| (*n, image(lun).path.to_str().unwrap(), image(lun).read_only))
            .collect();
        assert_eq!(luns, [(0, "a.vhdx", false), (1, "b.img", true)]);
        assert_eq!((target.name.clone(), target.access.clone()), (None, AccessRules::default()));
        assert!(spec.default_portals);
        assert_eq!(spec.portals[0].listen.to_string(), "0.0.0.0:3260");
    }

    #[test]
    fn listen_and_state_flags_override_config_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("lab.toml");
        std::fs::write(
            &file,
            "state = \"s\"\n[[portal]]\nlisten = \"0.0.0.0\"\n[[target]]\nname = \"iqn.2026-11.org.example:a\"\nlun = [{ path = \"a.raw\" }]\n",
        )
        .unwrap();
        let spec = args(&format!("{} --listen 127.0.0.1:0 --state other", file.display()))
            .unwrap()
            .settings()
            .unwrap();
        assert_eq!(spec.portals.len(), 1);
        assert_eq!(spec.portals[0].listen.to_string(), "127.0.0.1:0");
        assert_eq!(spec.state, StateLocation::Folder("other".into()));
    }

    #[test]
    fn chap_and_allow_initiator_flags_configure_target_access() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("secret");
        std::fs::write(&file, "correct horse battery\n").unwrap();
        let line = format!(
            "--disk a --iqn iqn.2026-11.org.example:A --chap-user alice --chap-secret-file {} --allow-initiator iqn.2026-11.org.example:i \
             --announce storage.example",
            file.display()
        );
        let spec = args(&line).unwrap().settings().unwrap();
        let target = &spec.targets[0];
        assert_eq!(target.name.as_ref().unwrap().as_str(), "iqn.2026-11.org.example:a");
        assert!(
            matches!(&target.access.authentication, Authentication::Chap { users, mutual: None } if users[0].secret.bytes() == b"correct horse battery")
        );
        assert_eq!((target.access.entries.len(), target.access.others.name()), (1, "deny"));
        assert!(
            spec.portals.iter().all(|portal| portal.announce.as_ref().unwrap().host == "storage.example")
        );
    }

    #[test]
    fn only_jobs_and_local_background_servers_take_a_free_port() {
        for (flags, is_free) in [
            ("", false),
            ("-- true", true),
            ("--allow-anyone -- true", true),
            ("--listen 127.0.0.1 -- true", false),
            ("--background", true),
            ("--background --allow-anyone", false),
        ] {
            let args = args(&format!("--disk a.raw {flags}")).unwrap();
            assert_eq!(args.takes_free_port(&args.settings().unwrap()), is_free, "{flags}");
        }
    }

    #[test]
    fn wrong_command_lines_are_refused() {
        for line in [
            "",
            "--disk",
            "--disk a,size=x",
            "lab.toml --disk a",
            "lab.toml --iqn iqn.2026-11.org.example:a",
            "lab.toml --allow-anyone",
            "lab.toml --allow-from 192.0.2.0/24",
            "lab.toml --chap-user alice",
            "--disk a --iqn \x7f",
            "--listen 127.0.0.1:0",
            "--disk a --listen localhost:3260",
            "--disk a --announce a,b",
            "--disk a --chap-user alice",
            "--disk a --chap-secret-file f",
            "--disk a --allow-initiator \x7f",
            "--disk a --background -- true",
            "--disk a --background --check",
            "--disk a --check -- true",
        ] {
            assert!(args(line).is_err(), "{line}");
        }
    }
}
