//! The flags that say who may log in to a new target, shared by `serve` and `ctl target add`.

use std::path::PathBuf;

use clap::Args;
use lunkeep_common::name::IscsiName;

use crate::settings::login::LoginKeys;
use crate::topology::access::Others;
use crate::topology::sources::Network;

#[derive(Clone, Debug, Args)]
pub(super) struct AccessFlags {
    /// CHAP user name that initiators log in with
    #[arg(long, value_name = "NAME", requires = "chap_secret_file")]
    pub(super) chap_user: Option<String>,
    /// File containing the CHAP secret; read by the server
    #[arg(long, value_name = "FILE", requires = "chap_user")]
    pub(super) chap_secret_file: Option<PathBuf>,
    /// Initiator that may log in; may be repeated. Without an access rule, only this user and root on this host may
    #[arg(long, value_name = "NAME", value_parser = IscsiName::foreign)]
    pub(super) allow_initiator: Vec<IscsiName>,
    /// Address or network from which initiators may log in and discover; may be repeated
    #[arg(long, value_name = "ADDR[/BITS]")]
    pub(super) allow_from: Vec<Network>,
    /// Let any host that reaches a portal read and write
    #[arg(long, conflicts_with_all = ["others", "allow_initiator", "allow_from"])]
    allow_anyone: bool,
    /// Access for initiators not listed with --allow-initiator: allow, read-only or deny [default: deny if
    /// any are listed]
    #[arg(long, value_name = "ACCESS")]
    others: Option<Others>,
    /// Make all logins of an initiator name one port, so that QEMU keeps its registration when it reconnects
    #[arg(long)]
    pub(super) one_port_per_name: bool,
    /// Login keys to offer, such as preset=tgt,header_digest=require; see docs/reference/configuration.md
    #[arg(long, value_name = "KEY=VALUE,...")]
    pub(super) login: Option<LoginKeys>,
}

impl AccessFlags {
    pub(super) fn others(&self) -> Option<Others> {
        self.others.or(self.allow_anyone.then_some(Others::Allow))
    }

    pub(super) fn has_rule(&self) -> bool {
        let is_listed = !self.allow_initiator.is_empty() || !self.allow_from.is_empty();
        is_listed || self.chap_user.is_some() || self.others().is_some()
    }
}
