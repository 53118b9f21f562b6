//! `ctl target`.

use clap::{ArgGroup, Args, Subcommand};
use lunkeep_common::name::IscsiName;
use lunkeep_common::text::address::TargetAddress;

use super::client::Failure;
use super::{CtlContext, absolute, list, lun, of_target, show};
use crate::cli::access_flags::AccessFlags;
use crate::cli::output;
use crate::manager::access::model::TargetLogin;
use crate::manager::model;
use crate::settings::login::LoginKeys;
use crate::settings::lun::LunSettings;
use crate::settings::name;
use crate::settings::spec::redirect_to;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List targets with the space that they use
    List,
    Add(Box<AddArgs>),
    /// Show or change the login keys that a target offers. Existing sessions keep their negotiated values
    Login {
        /// iSCSI name of the target
        name: String,
        /// Login keys to set, such as preset=tgt,header_digest=require; a preset resets the other keys. See
        /// docs/reference/configuration.md
        #[arg(value_name = "KEY=VALUE,...")]
        keys: Option<LoginKeys>,
    },
    Redirect(RedirectArgs),
    Remove(RemoveArgs),
}

/// Redirect a target's logins to another portal. Existing sessions continue; end them with
/// `session logout --target`
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("where").args(["to", "off"]).required(true))]
pub(super) struct RedirectArgs {
    /// iSCSI name of the target
    #[arg(value_parser = IscsiName::foreign)]
    name: IscsiName,
    /// The portal to redirect logins to
    #[arg(long, value_name = "HOST[:PORT]", value_parser = redirect_to)]
    to: Option<TargetAddress>,
    /// Redirect permanently (0102h) instead of temporarily (0101h)
    #[arg(long, requires = "to")]
    permanent: bool,
    /// Accept logins again
    #[arg(long)]
    off: bool,
}

/// Add a target
#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// iSCSI name of the target
    #[arg(value_parser = IscsiName::foreign)]
    name: IscsiName,
    /// An image to serve, with the options of `serve --disk`; repeat for LUN 0, 1, ...
    #[arg(long, value_name = "PATH[,OPTIONS]")]
    disk: Vec<LunSettings>,
    /// Human-readable alias
    #[arg(long, value_name = "TEXT")]
    alias: Option<String>,
    #[command(flatten)]
    access: AccessFlags,
    /// Portal group that exposes the target; may be repeated [default: all]
    #[arg(long, value_name = "TAG")]
    portal_group: Vec<u16>,
    /// Reuse a LUN number even if initiators of a gateway have seen a different disk at that number
    #[arg(long)]
    force: bool,
}

/// Remove a target. Its initiators are asked to log out, and dropped if they do not
#[derive(Debug, Args)]
pub(super) struct RemoveArgs {
    /// iSCSI name of the target
    #[arg(value_parser = IscsiName::foreign)]
    name: IscsiName,
    /// Seconds to wait for initiators to log out [default: 2]
    #[arg(long, value_name = "SECONDS")]
    within: Option<u16>,
    /// Remove it even if a logged-in initiator has written to it, or a deleted image has the only copy of its data
    #[arg(long)]
    force: bool,
}

const LOGIN: &str = "/v1/targets/login";

fn login(answer: &TargetLogin) -> String {
    answer.login.values().iter().map(|(key, value)| format!("{key} = {value}")).collect::<Vec<_>>().join("\n")
}

pub(super) fn run(context: &CtlContext, command: &Command) -> Result<(), Failure> {
    match command {
        Command::List => context.get("/v1/targets", list::targets),
        Command::Add(args) => {
            name::note(&args.name).iter().for_each(output::note);
            let luns = args.disk.iter().map(lun::new_lun);
            let request = model::AddTarget {
                name: name::shown(&args.name).into(),
                alias: args.alias.clone(),
                luns: luns.collect::<Result<_, _>>()?,
                chap_user: args.access.chap_user.clone(),
                chap_secret_file: args.access.chap_secret_file.as_deref().map(absolute).transpose()?,
                initiators: args.access.allow_initiator.iter().map(ToString::to_string).collect(),
                allow_from: args.access.allow_from.iter().map(ToString::to_string).collect(),
                others: args.access.others().map(|others| others.name().into()),
                one_port_per_name: args.access.one_port_per_name,
                login: args.access.login.clone(),
                portal_groups: args.portal_group.clone(),
                redirect: None,
                force: args.force,
            };
            context.change("/v1/targets", &request, |added: &model::TargetChanged| {
                if !args.access.has_rule() {
                    output::note("only the server's user and root on this host may log in; to admit others, use `ctl access allow NAME`");
                }
                format!("{}: served", added.name)
            })
        }
        Command::Login { name, keys: None } => context.get(&of_target(LOGIN, Some(name)), login),
        Command::Login { name, keys: Some(keys) } => {
            context.change(LOGIN, &TargetLogin { target: Some(name.clone()), login: keys.clone() }, login)
        }
        Command::Redirect(args) => {
            let to = args.to.as_ref().map(ToString::to_string);
            let redirect = to.map(|to| model::Redirect { to, permanent: args.permanent });
            let request = model::RedirectTarget { name: args.name.to_string(), redirect };
            context.change("/v1/targets/redirect", &request, show::redirected)
        }
        Command::Remove(RemoveArgs { name, within, force }) => {
            let request = model::RemoveTarget { name: name.to_string(), within: *within, force: *force };
            context.change("/v1/targets/remove", &request, |removed: &model::TargetChanged| {
                format!("{}: removed; {}", removed.name, show::ended(&removed.sessions))
            })
        }
    }
}
