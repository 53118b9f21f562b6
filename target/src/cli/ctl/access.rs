//! `ctl access`.

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use lunkeep_common::config::encoding;

use super::client::Failure;
use super::{CtlContext, absolute, of_target, show};
use crate::cli::output;
use crate::manager::access::model::{
    AccessChanged, AccessRules, Account, ChangeAccess, Initiator, InitiatorSelector, MappedLun,
};
use crate::topology::access::Others;
use crate::topology::sources::Network;

pub(super) const ROUTE: &str = "/v1/access";

#[derive(Debug, Args)]
pub(super) struct AccessArgs {
    /// The target [default: the only one]
    #[arg(long, value_name = "NAME", global = true)]
    target: Option<String>,
    /// Apply the command to discovery sessions instead of a target
    #[arg(long, global = true, conflicts_with = "target")]
    discovery: bool,
    /// Also close the sessions that logged in with a replaced secret, or whose LUNs change
    #[arg(long, global = true)]
    end_sessions: bool,
    /// Seconds to wait for initiators to log out before their sessions are dropped [default: 2]
    #[arg(long, value_name = "SECONDS", global = true)]
    within: Option<u16>,
    /// Allow removing the last CHAP user, an entry or its restrictions, cutting off a host that the command
    /// does not name, or mapping a different disk to a LUN number that a logged-in initiator has seen
    #[arg(long, global = true)]
    force: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show who may log in
    Show,
    Allow(AllowArgs),
    /// Take all LUNs from the entry with the given initiator name and networks, and remove it
    Revoke(SelectorArgs),
    /// Set the access for initiators that match no access list entry
    Others {
        /// allow, read-only or deny
        access: Others,
    },
    /// Restrict all logins to the given source networks
    From {
        /// Addresses or networks
        #[arg(value_name = "ADDR[/BITS]", required_unless_present = "any")]
        networks: Vec<Network>,
        /// Any address
        #[arg(long, conflicts_with = "networks")]
        any: bool,
    },
    /// Make all logins of an initiator name one port, so that QEMU keeps its registration when it reconnects
    OnePortPerName {
        /// on or off
        #[arg(value_name = "STATE", action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
        is_on: bool,
    },
    /// Add a CHAP user, or change its secret
    SetChap {
        /// CHAP name
        user: String,
        /// File containing the CHAP secret; read by the server. With `-`, the secret is read from standard
        /// input
        #[arg(long, value_name = "FILE")]
        secret_file: PathBuf,
        /// Set the target's own credential, for mutual CHAP
        #[arg(long)]
        mutual: bool,
    },
    /// Remove a CHAP user
    RemoveChap {
        /// CHAP name
        #[arg(required_unless_present = "mutual")]
        user: Option<String>,
        /// Remove the target's mutual CHAP credential
        #[arg(long)]
        mutual: bool,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct SelectorArgs {
    /// Name of the initiator [default: any]
    name: Option<String>,
    /// Source address or network of the initiator; may be repeated [default: any]
    #[arg(long, value_name = "ADDR[/BITS]")]
    from: Vec<Network>,
}

/// Add an access list entry, replacing any entry with the same initiator name and networks
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("protection").args(["read_only", "read_only_lun"]))]
struct AllowArgs {
    /// Name of the initiator. Several names get one entry each [default: any]
    #[arg(value_name = "NAME", required_unless_present = "from")]
    names: Vec<String>,
    /// Source address or network of the initiator; may be repeated [default: any]
    #[arg(long, value_name = "ADDR[/BITS]")]
    from: Vec<Network>,
    /// Make LUN NUMBER visible to the initiator, optionally renumbered as SEEN; may be repeated [default:
    /// all]
    #[arg(long, value_name = "[SEEN=]NUMBER", value_parser = mapped_lun)]
    lun: Vec<(u16, u16)>,
    /// Write-protect all LUNs
    #[arg(long)]
    read_only: bool,
    /// Write-protect this LUN, numbered as the initiator sees it; may be repeated
    #[arg(long, value_name = "SEEN")]
    read_only_lun: Vec<u16>,
    /// CHAP user name for this initiator; overrides the target's CHAP users; may be repeated, with a file for each
    #[arg(long, value_name = "NAME", requires = "chap_secret_file")]
    chap_user: Vec<String>,
    /// File containing the initiator's CHAP secret; read by the server. With `-`, the secret is read from
    /// standard input
    #[arg(long, value_name = "FILE", requires = "chap_user")]
    chap_secret_file: Vec<PathBuf>,
    /// User name that the target presents to this initiator for mutual CHAP
    #[arg(long, value_name = "NAME", requires_all = ["chap_user", "mutual_secret_file"])]
    mutual_user: Option<String>,
    /// File containing the target's mutual CHAP secret. With `-`, the secret is the next line of standard
    /// input
    #[arg(long, value_name = "FILE", requires = "mutual_user")]
    mutual_secret_file: Option<PathBuf>,
}

fn mapped_lun(text: &str) -> Result<(u16, u16), std::num::ParseIntError> {
    let (seen, own) = text.split_once('=').unwrap_or((text, text));
    Ok((seen.parse()?, own.parse()?))
}

fn texts(networks: &[Network]) -> Vec<String> {
    networks.iter().map(ToString::to_string).collect()
}

fn account(user: &str, file: &Path) -> Result<Account, Failure> {
    let mut account = Account { user: user.into(), ..Account::default() };
    if file == Path::new("-") {
        let line = std::io::stdin().lines().next().unwrap_or_else(|| Ok(String::new()));
        let line = line.map_err(Into::into).and_then(|line| encoding::decode(line.as_bytes()));
        account.secret =
            Some(line.map_err(|error| Failure::Usage(format!("cannot read the secret: {error}")))?);
    } else {
        account.secret_file = Some(absolute(file)?);
    }
    Ok(account)
}

impl AllowArgs {
    fn entries(&self) -> Result<Vec<Initiator>, Failure> {
        let mutual = self.mutual_user.as_ref().zip(self.mutual_secret_file.as_ref());
        if self.chap_user.len() != self.chap_secret_file.len() {
            return Err(Failure::Usage("give one --chap-secret-file for each --chap-user".into()));
        }
        let users = self.chap_user.iter().zip(&self.chap_secret_file);
        let luns = self.lun.iter().map(|&(number, lun)| MappedLun { number, lun });
        let entry = Initiator {
            name: None,
            from: texts(&self.from),
            luns: (!self.lun.is_empty()).then(|| luns.collect()),
            read_only: self.read_only,
            read_only_luns: self.read_only_lun.clone(),
            chap: users.map(|(user, file)| account(user, file)).collect::<Result<_, _>>()?,
            mutual_chap: mutual.map(|(user, file)| account(user, file)).transpose()?,
        };
        if self.names.is_empty() {
            return Ok(vec![entry]);
        }
        Ok(self.names.iter().map(|name| Initiator { name: Some(name.clone()), ..entry.clone() }).collect())
    }
}

pub(super) fn run(context: &CtlContext, args: &AccessArgs) -> Result<(), Failure> {
    let &AccessArgs { discovery, end_sessions, within, force, .. } = args;
    let target = args.target.clone();
    let mut request =
        ChangeAccess { target, discovery, force, end_sessions, within, ..ChangeAccess::default() };
    match &args.command {
        Command::Show if discovery => return context.get(&format!("{ROUTE}?discovery=true"), rules),
        Command::Show => return context.get(&of_target(ROUTE, args.target.as_deref()), rules),
        Command::Allow(allow) => request.set_initiators = allow.entries()?,
        Command::Revoke(SelectorArgs { name, from }) => {
            request.remove_initiators.push(InitiatorSelector { name: name.clone(), from: texts(from) });
        }
        Command::Others { access } => request.others = Some(access.name().into()),
        Command::OnePortPerName { is_on } => request.one_port_per_name = Some(*is_on),
        Command::From { networks, .. } => request.allow_from = Some(texts(networks)),
        Command::SetChap { user, secret_file, mutual: false } => {
            request.set_chap.push(account(user, secret_file)?)
        }
        Command::SetChap { user, secret_file, mutual: true } => {
            request.mutual_chap = Some(account(user, secret_file)?)
        }
        Command::RemoveChap { user, mutual } => {
            (request.remove_chap, request.remove_mutual_chap) = (user.iter().cloned().collect(), *mutual);
        }
    }
    context.change(ROUTE, &request, |changed: &AccessChanged| {
        changed.notes.iter().for_each(output::note);
        let done = format!("{}: access changed", changed.target.as_deref().unwrap_or("discovery"));
        match changed.sessions.obeyed + changed.sessions.dropped {
            0 if !end_sessions => done,
            _ => format!("{done}; {}", show::ended(&changed.sessions)),
        }
    })
}

const NO_AUTHENTICATION: &str = "no authentication";

fn accounts(users: &[Account], mutual: Option<&Account>) -> Option<String> {
    let names: Vec<_> = users.iter().map(|account| format!("{:?}", account.user)).collect();
    let mutual = mutual.map(|own| format!(", mutual as {:?}", own.user)).unwrap_or_default();
    (!users.is_empty()).then(|| format!("CHAP as {}{mutual}", names.join(" or ")))
}

fn entry(entry: &Initiator) -> String {
    let lun =
        |&MappedLun { number, lun }| if number == lun { lun.to_string() } else { format!("{number}={lun}") };
    let protected: Vec<_> = entry.read_only_luns.iter().map(ToString::to_string).collect();
    let terms = [
        Some(match entry.luns.as_deref() {
            None => "all LUNs".into(),
            Some([]) => "no LUN".into(),
            Some(luns) => format!("LUNs {}", luns.iter().map(lun).collect::<Vec<_>>().join(" ")),
        }),
        entry.read_only.then(|| "read-only".into()),
        (!protected.is_empty()).then(|| format!("read-only: {}", protected.join(" "))),
        accounts(&entry.chap, entry.mutual_chap.as_ref()),
    ];
    let from = if entry.from.is_empty() { String::new() } else { format!(" from {}", entry.from.join(" ")) };
    let terms: Vec<_> = terms.into_iter().flatten().collect();
    format!("  {}{from}: {}", entry.name.as_deref().unwrap_or("Any initiator"), terms.join("; "))
}

fn rules(rules: &AccessRules) -> String {
    let from = if rules.allow_from.is_empty() { "any address".into() } else { rules.allow_from.join(" ") };
    let mut heading = format!("{}: logins from {from}", rules.target.as_deref().unwrap_or("Discovery"));
    // If only some entries ask for CHAP, no statement holds for the whole target, and each line makes its own.
    let an_entry_has_chap = rules.initiators.iter().any(|entry| !entry.chap.is_empty());
    let is_per_entry = rules.chap.is_empty() && an_entry_has_chap;
    if !is_per_entry {
        let chap = accounts(&rules.chap, rules.mutual_chap.as_ref());
        heading = format!("{heading}; {}", chap.as_deref().unwrap_or(NO_AUTHENTICATION));
    }
    let open = if is_per_entry { format!("; {NO_AUTHENTICATION}") } else { String::new() };
    let mut lines = vec![heading];
    for initiator in &rules.initiators {
        let open = if initiator.chap.is_empty() { open.as_str() } else { "" };
        lines.push(format!("{}{open}", entry(initiator)));
    }
    if rules.target.is_some() {
        let open = if rules.others == Others::Deny.name() { "" } else { open.as_str() };
        lines.push(format!("  Others: {}{open}", rules.others));
    }
    lines.extend(rules.one_port_per_name.then(|| "  All logins of a name are one port".into()));
    lines.join("\n")
}
