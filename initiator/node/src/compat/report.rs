//! The nodes' reports as release 0.1.2 exported them.

#![allow(missing_docs, reason = "frozen copies of released types")]

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::cluster::keys::NodeId;
use crate::node_daemon::policy::{self, DesiredState, Eligibility, Held, Phase, ResourceState, Standing};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "policy::Report", into = "policy::Report")]
pub struct Report {
    pub standing: Standing,
    pub config: u32,
    pub cgroups: bool,
    pub groups: BTreeMap<String, Share>,
    pub wishes: DesiredState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "policy::Share", into = "policy::Share")]
pub struct Share {
    pub phase: Phase,
    pub fitness: Eligibility,
    pub epoch: Option<u32>,
    pub wants: Option<Held>,
    pub disowns: Option<Held>,
    pub resources: Vec<ResourceState>,
    pub through: Option<u16>,
    pub trouble: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct Situation {
    pub quorate: bool,
    pub complete: bool,
    pub members: BTreeMap<NodeId, Report>,
    pub wishes: DesiredState,
    pub in_use: BTreeSet<u32>,
}

impl Report {
    /// Encodes the report.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        policy::Report::from(self.clone()).bytes()
    }

    /// The report without error texts.
    #[must_use]
    pub fn in_short(&self) -> Self {
        policy::Report::from(self.clone()).in_short().into()
    }

    /// Decodes a report; `None` if this version cannot.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Option<Self> {
        policy::Report::of(bytes).map(Self::from)
    }
}

impl Situation {
    pub(super) fn current(&self) -> policy::Situation {
        let Self { quorate, complete, members, wishes, in_use } = self.clone();
        let members = members.into_iter().map(|(node, report)| (node, report.into())).collect();
        policy::Situation { quorate, complete, members, wishes, in_use, ..policy::Situation::default() }
    }
}

impl From<Report> for policy::Report {
    fn from(Report { standing, config, cgroups, groups, wishes }: Report) -> Self {
        let groups = groups.into_iter().map(|(name, share)| (name, share.into())).collect();
        Self { standing, config, cgroups, groups, wishes, ..Self::default() }
    }
}

impl From<policy::Report> for Report {
    fn from(policy::Report { standing, config, cgroups, groups, wishes, .. }: policy::Report) -> Self {
        let groups = groups.into_iter().map(|(name, share)| (name, share.into())).collect();
        Self { standing, config, cgroups, groups, wishes }
    }
}

impl From<Share> for policy::Share {
    fn from(Share { phase, fitness, epoch, wants, disowns, resources, through, trouble }: Share) -> Self {
        Self { phase, fitness, epoch, wants, disowns, resources, through, trouble, ..Self::default() }
    }
}

impl From<policy::Share> for Share {
    fn from(share: policy::Share) -> Self {
        let policy::Share { phase, fitness, epoch, wants, disowns, resources, through, trouble, .. } = share;
        Self { phase, fitness, epoch, wants, disowns, resources, through, trouble }
    }
}
