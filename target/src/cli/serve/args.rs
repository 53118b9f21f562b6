//! The arguments of `serve`, and their conversion to a `ServeSpec`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use lunkeep_common::config::{ConfigError, Problem};
use lunkeep_common::name::{IscsiName, PortalGroupTag};
use lunkeep_common::scsi::Lun;

use crate::image::{DiskFormat, advice};
use crate::server::config::Settings;
use crate::settings::access::AccessLists as _;
use crate::settings::access::AccessRules;
use crate::settings::disk_flag::DiskFlag;
use crate::settings::lun::LunSettings;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec, WebSpec};
use crate::settings::paths::is_remote;
use crate::settings::spec::{
    Announce, Authentication, Control, Credential, PortalSpec, default_portals, parse_listen, parse_web,
};
use crate::settings::token::Token;
use crate::settings::{config, name, secret};
use crate::store::StateLocation;
use crate::topology::access::Selector;

/// The flags of `serve`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("what").args(["config", "disk"]))]
#[command(group = ArgGroup::new("needed").args(["config", "disk", "state", "control"]).multiple(true).required(true))]
pub struct ServeArgs {
    /// Configuration file in TOML (docs/reference/configuration.md)
    #[arg(value_name = "CONFIG.toml")]
    pub config: Option<PathBuf>,

    /// An image to serve as the next LUN, with options such as size=10G or ro (--help lists them)
    #[arg(long, value_name = "PATH[,OPTIONS]")]
    pub disk: Vec<DiskFlag>,

    /// Address to listen on, in place of those in CONFIG.toml; port 0 picks a free one [default: port 3260
    /// of all addresses, or of loopback without an access rule]
    #[arg(long, value_name = "ADDR[:PORT]", value_parser = parse_listen)]
    pub listen: Vec<SocketAddr>,

    /// Portal address to report to initiators, for NAT and virtual machines
    #[arg(long, value_name = "HOST[:PORT]", conflicts_with = "config")]
    pub announce: Option<Announce>,

    /// Target name [default: generated once, then kept]
    #[arg(long, value_name = "NAME", conflicts_with = "config", value_parser = IscsiName::foreign)]
    pub iqn: Option<IscsiName>,

    /// Directory for the server's own files, and for the state of disks that cannot have IMAGE.lunkeep, such as block devices
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,

    /// Control socket, for `lunkeep-target ctl` [default: control.sock in the state directory, or in IMAGE.lunkeep of the first
    /// image]
    #[arg(long, value_name = "PATH")]
    pub control: Option<PathBuf>,

    /// Disable the control socket
    #[arg(long, conflicts_with = "control")]
    pub no_control: bool,

    /// Also serve the control API, metrics and the status page at this address; requires a token [default port: 9260]
    #[arg(long, value_name = "ADDR[:PORT]", value_parser = parse_web, requires = "web_token_file")]
    pub web: Option<SocketAddr>,

    /// File containing the token, at least 16 characters
    #[arg(long, value_name = "FILE", requires = "web")]
    pub web_token_file: Option<PathBuf>,

    /// Allow fault injection with `lunkeep-target ctl fault`, for testing
    #[arg(long)]
    pub allow_faults: bool,

    /// Discard persistent reservations made without APTPL when the server stops [default: keep all; see docs/reference/reservations.md]
    #[arg(long, conflicts_with = "config")]
    pub no_force_aptpl: bool,

    /// Directory that may contain parent images, in addition to the image's own; may be repeated
    #[arg(long, value_name = "DIR")]
    pub parent_dir: Vec<PathBuf>,

    /// CHAP user name that initiators log in with
    #[arg(long, value_name = "NAME", requires = "chap_secret_file", conflicts_with = "config")]
    pub chap_user: Option<String>,

    /// File containing the CHAP secret
    #[arg(long, value_name = "FILE", requires = "chap_user", conflicts_with = "config")]
    pub chap_secret_file: Option<PathBuf>,

    /// Initiator that may log in; may be repeated. Without an access rule, only this host may
    #[arg(long, value_name = "NAME", conflicts_with = "config", value_parser = IscsiName::foreign)]
    pub allow_initiator: Vec<IscsiName>,

    /// Only check the configuration, images and state
    #[arg(long)]
    pub check: bool,

    /// Print one line of JSON when ready, or the result of --check
    #[arg(long)]
    pub json: bool,

    /// error, warn, info, debug, trace, or a filter such as lunkeep_target::iscsi=debug
    #[arg(long, value_name = "LEVEL", env = "LUNKEEP_LOG", default_value = "info")]
    pub log: String,
}

impl ServeArgs {
    /// Builds the settings from the flags and the configuration file.
    pub(crate) fn settings(&self, allow_short_secrets: bool) -> Result<ServeSpec, String> {
        let mut spec = match &self.config {
            Some(path) => {
                let variable = &|name: &str| std::env::var(name).ok();
                config::Parser { variable, allow_short_secrets }
                    .load(path)
                    .map_err(|error| mistaken_disk(path).unwrap_or(error).to_string())?
            }
            None => self.spec_of_flags(allow_short_secrets)?,
        };
        if !self.listen.is_empty() {
            spec.default_portals = false;
            spec.portals = self.listen.iter().copied().map(|listen| self.portal(listen)).collect();
        }
        if let Some(folder) = &self.state {
            spec.state = StateLocation::Folder(folder.clone());
        }
        if let (Some(listen), Some(file)) = (self.web, &self.web_token_file) {
            if secret::is_exposed(file) {
                spec.notes.push(secret::exposed_note(file));
            }
            spec.web = Some(WebSpec { listen, token: Token::from_file(file)?, read_token: None });
        }
        if self.no_control {
            spec.control = Control::Absent;
        } else if let Some(path) = &self.control {
            spec.control = Control::At(path.clone());
        }
        spec.faults |= self.allow_faults;
        spec.parent_dirs.extend(self.parent_dir.iter().cloned());
        Ok(spec)
    }

    fn portal(&self, listen: SocketAddr) -> PortalSpec {
        PortalSpec { listen, announce: self.announce.clone(), group: PortalGroupTag(1) }
    }

    fn spec_of_flags(&self, allow_short_secrets: bool) -> Result<ServeSpec, String> {
        if self.disk.len() > usize::from(Lun::NUMBER_MAX) + 1 {
            return Err(format!("a target has at most {} LUNs", u32::from(Lun::NUMBER_MAX) + 1));
        }
        let images = self.disk.iter().map(|flag| LunSource::Image(flag.0.clone().into()));
        let luns: BTreeMap<u16, _> = (0..).zip(images).collect();
        let mut notes = Vec::new();
        let mut users = Vec::new();
        if let (Some(name), Some(path)) = (&self.chap_user, &self.chap_secret_file) {
            if name.is_empty() {
                return Err("--chap-user needs a name".into());
            }
            if secret::is_exposed(path) {
                notes.push(secret::exposed_note(path));
            }
            users.push(Credential { name: name.clone(), secret: secret::file(path, allow_short_secrets)? });
        }
        notes.extend(users.iter().filter_map(Credential::note).chain(self.iqn.as_ref().and_then(name::note)));
        let has_target = !luns.is_empty() || self.iqn.is_some();
        if !has_target && (!users.is_empty() || !self.allow_initiator.is_empty()) {
            return Err("--chap-user and --allow-initiator need a target: add --disk or --iqn".into());
        }
        let access = AccessRules::of_names(Authentication::chap(users, None)?, self.allow_initiator.clone());
        notes.extend(access.entries.keys().filter_map(Selector::note));
        let target = TargetSpec { name: self.iqn.clone(), luns, access, ..TargetSpec::default() };
        Ok(ServeSpec {
            portals: default_portals().into_iter().map(|portal| self.portal(portal.listen)).collect(),
            targets: has_target.then_some(target).into_iter().collect(),
            allow_short_secrets,
            settings: Settings { force_aptpl: !self.no_force_aptpl, ..Settings::default() },
            notes,
            ..ServeSpec::default()
        })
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
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Serve {
        #[command(flatten)]
        args: ServeArgs,
    }

    fn args(line: &str) -> Result<ServeArgs, clap::Error> {
        Serve::try_parse_from(["serve"].into_iter().chain(line.split_whitespace())).map(|serve| serve.args)
    }

    fn image(lun: &LunSource) -> &LunSettings {
        let LunSource::Image(image) = lun else { panic!("a flag names an image") };
        image
    }

    #[test]
    fn disks_are_numbered_in_order() {
        let spec = args("--disk a.vhdx,size=1G --disk b.img,ro").unwrap().settings(false).unwrap();
        let [target] = &spec.targets[..] else { panic!("expected exactly one target") };
        let luns: Vec<_> = target
            .luns
            .iter()
            .map(|(n, lun)| (*n, image(lun).path.to_str().unwrap(), image(lun).read_only))
            .collect();
        assert_eq!(luns, [(0, "a.vhdx", false), (1, "b.img", true)]);
        assert_eq!((target.name.clone(), target.access.clone()), (None, AccessRules::default()));
        assert!(spec.default_portals);
        let listen: Vec<_> = spec.portals.iter().map(|portal| portal.listen.to_string()).collect();
        assert_eq!(listen, ["0.0.0.0:3260", "[::]:3260"]);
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
            .settings(false)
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
        let spec = args(&line).unwrap().settings(false).unwrap();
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
    fn wrong_command_lines_are_refused() {
        for line in [
            "",
            "--disk",
            "--disk a,size=x",
            "lab.toml --disk a",
            "lab.toml --iqn iqn.2026-11.org.example:a",
            "--disk a --iqn \x7f",
            "--listen 127.0.0.1:0",
            "--disk a --listen localhost:3260",
            "--disk a --announce a,b",
            "--disk a --chap-user alice",
            "--disk a --chap-secret-file f",
            "--disk a --allow-initiator \x7f",
        ] {
            assert!(args(line).is_err(), "{line}");
        }
    }
}
