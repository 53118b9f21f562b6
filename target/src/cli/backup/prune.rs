//! `backup prune`, and the rules that `backup create` shares with it.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use serde::Serialize;

use super::console::{Console, time};
use crate::cli::ctl::client::Failure;
use crate::cli::output;
use crate::volume::backup::Observer;
use crate::volume::backup::directory::{Directory, Purpose};
use crate::volume::backup::prune::{self, Choice, Kept, Plan};
use crate::volume::backup::retention::{Policy, Reason};

const RULES: [&str; 4] = ["keep", "keep_daily", "keep_weekly", "keep_monthly"];

/// Remove backups. A backup stays if any --keep option keeps it
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("choice").args(RULES).arg("remove").multiple(true).required(true))]
pub(super) struct PruneArgs {
    /// The backup directory
    dir: PathBuf,
    #[command(flatten)]
    keep: KeepArgs,
    /// Remove these backups
    #[arg(long, value_name = "NUMBER", num_args = 1.., conflicts_with = "rules")]
    remove: Vec<u64>,
    /// Only show what would be removed and kept
    #[arg(long, alias = "dry-run")]
    check: bool,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rules").args(RULES).multiple(true))]
pub(super) struct KeepArgs {
    /// Keep this many of the newest backups of each LUN
    #[arg(long, value_name = "COUNT", alias = "keep-last")]
    keep: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many days that have one
    #[arg(long, value_name = "COUNT")]
    keep_daily: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many weeks that have one
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<NonZeroUsize>,
    /// Keep the last backup of each of this many months that have one
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<NonZeroUsize>,
    /// Keep the last backup of a disk that its server no longer has for at least this many days
    #[arg(long, value_name = "DAYS", default_value_t = 30, requires = "rules")]
    keep_deleted: u64,
}

impl KeepArgs {
    /// `None` if no rule was given.
    pub(super) fn policy(&self) -> Option<Policy> {
        let rules = [self.keep, self.keep_daily, self.keep_weekly, self.keep_monthly];
        let [newest, daily, weekly, monthly] = rules.map(|count| count.map_or(0, NonZeroUsize::get));
        let policy = Policy { newest, daily, weekly, monthly, deleted_days: self.keep_deleted };
        rules.iter().any(Option::is_some).then_some(policy)
    }
}

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    plan: &'a Plan,
    check: bool,
}

pub(super) fn run(args: &PruneArgs, console: &Console, observer: Observer<'_>) -> Result<(), Failure> {
    let choice = args.keep.policy().map_or(Choice::Remove(&args.remove), |policy| Choice::Keep(policy, None));
    let plan = if args.check {
        Plan::of(&Directory::open(&args.dir, Purpose::List)?, &choice)?
    } else {
        remove(&args.dir, &choice, observer)?
    };
    console.print(&Report { plan: &plan, check: args.check }, lines(&plan, args.check))?;
    plan.notes.iter().for_each(output::note);
    Ok(())
}

pub(super) fn remove(dir: &Path, choice: &Choice<'_>, observer: Observer<'_>) -> Result<Plan, Failure> {
    Ok(prune::prune(&mut Directory::open(dir, Purpose::Remove)?, choice, observer)?)
}

pub(super) fn lines(plan: &Plan, is_check: bool) -> Vec<String> {
    let would_be = if is_check { "would be " } else { "" };
    let mut lines = Vec::new();
    for number in &plan.removed {
        lines.push(format!("Backup {number} {would_be}removed"));
    }
    if plan.removed.is_empty() {
        lines.push("No backup to remove.".into());
    }
    for kept in &plan.kept {
        lines.push(format!("Backup {} of {} {would_be}kept{}", kept.number, time(kept.created), why(kept)));
    }
    lines
}

fn why(kept: &Kept) -> String {
    let disks = kept.only_for.join(", ");
    let mut rules = Vec::new();
    for reason in &kept.reasons {
        match reason {
            Reason::Newest => rules.push("newest"),
            Reason::Daily => rules.push("daily"),
            Reason::Weekly => rules.push("weekly"),
            Reason::Monthly => rules.push("monthly"),
            Reason::Oldest => rules.push("oldest"),
            Reason::Deleted => {}
        }
    }
    if rules.is_empty() {
        format!(" with only {disks}: the last backup of a deleted disk")
    } else if disks.is_empty() {
        format!(": {}", rules.join(", "))
    } else {
        format!(" for {disks}: {}", rules.join(", "))
    }
}
