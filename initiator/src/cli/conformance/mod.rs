//! `conformance`: tests a target against the standards.

mod table;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde::Serialize;

use super::connection::ConnectionArguments;
use super::failure::{Exit, Failure};
use super::output;
use super::url::{self, Url};
use crate::cli::argument::RedactingParser;
use crate::conformance::{self, Case, CaseReport, Portal, Report, Settings, Totals, Verdict};

/// Cap on the suite's command timeout, since a case may wait for several commands.
const LIMIT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Test persistent reservations: every service action, type, role and command, with up to five initiator
    /// ports. Clears all reservations and overwrites data on the LUN. May crash the target, as it does tgt.
    Reservations(Box<Reservations>),
    /// Print reports saved with --json as a Markdown table, one column per report.
    Table {
        /// Column heading and JSON report file, for example tgt=tgt.json.
        #[arg(required = true, value_name = "HEADING=FILE", value_parser = heading)]
        reports: Vec<(String, PathBuf)>,
    },
}

#[derive(Debug, Args)]
struct Reservations {
    /// iscsi://[user[%password]@]host[:port]/target/lun
    #[arg(value_parser = RedactingParser(url::parse), required_unless_present = "list")]
    url: Option<Url>,
    #[command(flatten)]
    connection: ConnectionArguments,
    /// Allow the suite to clear the LUN's reservations, overwrite its data and reset the target. A target
    /// with bugs may crash, which affects all its LUNs.
    #[arg(long, required_unless_present = "list")]
    destructive: bool,
    /// The same LUN through another target port.
    #[arg(long, value_name = "URL", value_parser = RedactingParser(url::parse))]
    second_portal: Option<Url>,
    /// Run only the test case NAME, or the cases whose names start with NAME/; may be repeated.
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// List the cases with their requirements and clauses, without running them.
    #[arg(long)]
    list: bool,
    /// Shell command that restarts the target as after a power loss, and exits when done. Without it, cases
    /// that need a restart are skipped.
    #[arg(long, value_name = "COMMAND")]
    restart_command: Option<String>,
    /// Use the same initiator name for all ports, with different ISIDs. For targets that allow few initiator
    /// names.
    #[arg(long)]
    one_name: bool,
    /// Print each case as it finishes.
    #[arg(long)]
    verbose: bool,
}

#[derive(Serialize)]
struct Listed<'a> {
    name: &'a str,
    clause: &'static str,
    requirement: &'a str,
    steps: Option<String>,
}

fn heading(text: &str) -> Result<(String, PathBuf), &'static str> {
    let (heading, file) = text.split_once('=').ok_or("not of the form HEADING=FILE")?;
    Ok((heading.to_owned(), file.into()))
}

pub(super) async fn run(arguments: &Arguments) -> Result<(), Failure> {
    match &arguments.action {
        Action::Table { reports } => table::print(reports),
        Action::Reservations(reservations) => reservations.run().await,
    }
}

impl Reservations {
    async fn run(&self) -> Result<(), Failure> {
        let cases = self.cases()?;
        let url = match &self.url {
            Some(url) if !self.list => url,
            _ => return self.print_list(&cases),
        };
        let settings = self.settings(url)?;
        let verbose = self.verbose;
        let progress = output::progress_of(cases.len(), !verbose && !self.connection.json);
        let report = conformance::run(settings, &cases, |case| {
            progress.inc(1);
            if verbose {
                output::note(line(case));
            }
        })
        .await
        .map_err(|error| Failure { exit: Exit::Unreachable, message: error })?;
        progress.finish_and_clear();
        if self.connection.json {
            output::json(&report);
        } else {
            output::lines(text(&report));
        }
        let Totals { failed, .. } = report.totals;
        if failed == 0 {
            return Ok(());
        }
        let mut message = format!("the target failed {failed} of {} cases", cases.len());
        let mut outages =
            report.cases.iter().filter(|case| case.verdict == Verdict::Failed).filter_map(CaseReport::outage);
        if let Some(first) = outages.next() {
            message += &match outages.count() {
                0 => format!("; {first}"),
                more => format!("; {first} (and {more} more times)"),
            };
        }
        Err(Failure { exit: Exit::Nonconforming, message })
    }

    /// The cases selected by `--only`.
    fn cases(&self) -> Result<Vec<Case>, Failure> {
        let mut cases = conformance::cases();
        for only in &self.only {
            if !cases.iter().any(|case| matches(&case.name, only)) {
                return Err(Failure::usage(format!("there is no case {only:?}; --list shows them")));
            }
        }
        if !self.only.is_empty() {
            cases.retain(|case| self.only.iter().any(|only| matches(&case.name, only)));
        }
        Ok(cases)
    }

    fn settings(&self, url: &Url) -> Result<Settings, Failure> {
        let mut seed = [0; 3];
        getrandom::fill(&mut seed)?;
        let portal =
            |url: &Url| Portal { address: url.portal.clone(), target: url.target.clone(), lun: url.lun };
        let login = self.connection.login().for_url(url);
        Ok(Settings {
            portal: portal(url),
            second: self.second_portal.as_ref().map(portal),
            name: self.connection.name()?,
            one_name: self.one_name,
            authentication: login.authentication()?,
            offer: login.offer()?,
            command_limit: self.connection.limit().min(LIMIT_MAX),
            restart: self.restart_command.clone(),
            seed,
        })
    }

    fn print_list(&self, cases: &[Case]) -> Result<(), Failure> {
        if self.connection.json {
            fn listed(case: &Case) -> Listed<'_> {
                let Case { name, clause, requirement, .. } = case;
                Listed { name, clause, requirement, steps: case.steps() }
            }
            output::json(&cases.iter().map(listed).collect::<Vec<_>>());
            return Ok(());
        }
        for case in cases {
            output::lines(format_args!("{}\n    {} ({})", case.name, case.requirement, case.clause));
        }
        output::line(format_args!("{} cases", cases.len()));
        Ok(())
    }
}

fn matches(name: &str, only: &str) -> bool {
    name.strip_prefix(only).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn line(case: &CaseReport) -> String {
    let reason = case.explanation().map_or_else(String::new, |reason| format!(": {reason}"));
    format!("{:<14} {}{reason}", case.verdict.text(), case.name)
}

/// Formats the report: the cases that did not pass, a line per group, and the totals.
fn text(report: &Report) -> String {
    let mut lines = vec![format!("{} of {}", report.suite, report.target.device)];
    // Merge cases that differ only in reservation type and initiator role into one line, because a missing
    // feature usually affects all of them.
    for verdict in [Verdict::NotRun, Verdict::NotSupported] {
        let mut folded: Vec<(String, &CaseReport, usize)> = Vec::new();
        for case in report.cases.iter().filter(|case| case.verdict == verdict) {
            let name = if case.outage().is_some() { "the rest".into() } else { table::case_of(&case.name) };
            match folded.iter_mut().find(|(known, first, _)| *known == name && first.reason == case.reason) {
                Some((_, _, count)) => *count += 1,
                None => folded.push((name, case, 1)),
            }
        }
        for (name, case, count) in folded {
            let reason = case.explanation().unwrap_or_default();
            let count = if count == 1 { String::new() } else { format!(" ({count} cases)") };
            lines.push(format!("{:<14} {name}{count}: {reason}", verdict.text()));
        }
    }
    for case in report.cases.iter().filter(|case| case.verdict == Verdict::Failed) {
        lines.push(format!("{:<14} {}", case.verdict.text(), case.name));
        lines.push(format!("{:15}Required: {} ({})", "", case.requirement, case.clause));
        lines.push(format!("{:15}Found: {}", "", case.reason.as_deref().unwrap_or_default()));
    }
    lines.push(String::new());
    lines.push(format!(
        "{:<20}{:>8}{:>8}{:>15}{:>9}",
        "group", "passed", "failed", "not supported", "not run"
    ));
    let mut groups: Vec<&str> = Vec::new();
    for case in &report.cases {
        if !groups.contains(&case.group()) {
            groups.push(case.group());
        }
    }
    for group in groups {
        lines.push(row(group, Totals::of(report.cases.iter().filter(|case| case.group() == group))));
    }
    lines.push(row("all", report.totals));
    lines.iter().map(lunkeep_common::text::escape).collect::<Vec<_>>().join("\n")
}

fn row(name: &str, totals: Totals) -> String {
    let Totals { passed, failed, not_supported, not_run } = totals;
    format!("{name:<20}{passed:>8}{failed:>8}{not_supported:>15}{not_run:>9}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_names_the_missing_service_action_and_json_keeps_its_number() {
        let reason = "PERSISTENT RESERVE IN 03h: CHECK CONDITION 05/24/00";
        let case = CaseReport {
            name: "register/new".into(),
            clause: "",
            requirement: String::new(),
            verdict: Verdict::NotSupported,
            reason: Some(reason.into()),
        };
        let words = "the case needs READ FULL STATUS, which the target lacks (CHECK CONDITION 05/24/00)";
        assert_eq!(line(&case), format!("not supported  register/new: {words}"));
        assert_eq!(serde_json::to_value(&case).unwrap()["reason"], reason);
    }

    #[test]
    fn filter_matches_whole_name_components() {
        assert!(matches("reserve/scope/type-1", "reserve/scope"));
        assert!(matches("reserve/scope/type-1", "reserve"));
        assert!(matches("reserve/scope/type-1", "reserve/scope/type-1"));
        assert!(!matches("reserve/scope/type-1", "reserve/sco"));
        assert!(!matches("preempt-and-abort/self/type-1", "preempt"));
    }
}
