//! Validates `[[group.resource]]` tables, and gives OCF agents, systemd units and QEMU guests their commands.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{HOUR, Resolver, SECOND};
use crate::limits::RESOURCES_MAX;
use crate::node_daemon::agent::Agent;
use crate::node_daemon::settings::tables::{At, CommandLine, Group, Resource, Value, Variables};
use crate::node_daemon::settings::{ResourceSettings, Start, StopFailure};

const OCF_ROOT: &str = "/usr/lib/ocf";

impl Resolver<'_> {
    /// Sorts the resources so that each comes after its dependencies, and otherwise as in the file.
    pub(super) fn resources(&mut self, group: &Group) -> Vec<ResourceSettings> {
        let tables = &group.resource;
        self.check_quorum(group);
        if tables.len() > RESOURCES_MAX {
            let at = tables[RESOURCES_MAX].name.span();
            self.problem(at, format!("a group has at most {RESOURCES_MAX} resources"), "");
        }
        for (index, table) in tables.iter().enumerate() {
            if tables[..index].iter().any(|other| other.name.get_ref() == table.name.get_ref()) {
                self.problem(table.name.span(), "another resource of the group has this name", "");
                return Vec::new();
            }
        }
        let index_of = |name: &str| tables.iter().position(|table| table.name.get_ref() == name);
        let mut needs: Vec<Vec<usize>> = Vec::new();
        for table in tables {
            let mut needed = Vec::new();
            for name in &table.after {
                match index_of(name.get_ref()) {
                    Some(index) => needed.push(index),
                    None => {
                        self.unknown(
                            name,
                            "resource",
                            tables.iter().map(|table| table.name.get_ref().as_str()),
                        );
                    }
                }
            }
            needs.push(needed);
        }
        let mut order: Vec<usize> = Vec::new();
        while let Some(next) = (0..tables.len())
            .find(|index| !order.contains(index) && needs[*index].iter().all(|need| order.contains(need)))
        {
            order.push(next);
        }
        if let Some(stuck) = (0..tables.len()).find(|index| !order.contains(index)) {
            self.problem(
                tables[stuck].name.span(),
                "this resource depends on itself, directly or indirectly",
                "remove a name from `after` of one of them",
            );
            return Vec::new();
        }
        let mut resources = Vec::new();
        for &index in &order {
            let indices = needs[index].iter().filter_map(|need| order.iter().position(|other| other == need));
            let after: BTreeSet<usize> = indices.collect();
            resources.extend(self.resource(group, &tables[index], after.into_iter().collect()));
        }
        resources
    }

    /// Rejects `needs_quorum` in a shared group, and on a resource with dependents. A `needs_quorum` resource
    /// runs on one node, and must be able to stop at once.
    fn check_quorum(&mut self, group: &Group) {
        for table in &group.resource {
            let Some(key) = table.needs_quorum.as_ref().filter(|key| *key.get_ref()) else { continue };
            if group.nodes_at_once.as_ref().is_some_and(|count| *count.get_ref() > 1) {
                let message = "`needs_quorum` does not apply to a group with `nodes_at_once`";
                self.problem(key.span(), message, "remove one of the two");
            }
            let references = group.resource.iter().flat_map(|other| &other.after);
            for name in references.filter(|name| name.get_ref() == table.name.get_ref()) {
                let message =
                    "nothing may come after a resource with `needs_quorum`, which must stop at once";
                let help = "remove this entry, or `needs_quorum`: an address is never on two nodes without it either";
                self.problem(name.span(), message, help);
            }
        }
    }

    fn resource(&mut self, group: &Group, table: &Resource, after: Vec<usize>) -> Option<ResourceSettings> {
        for text in [&table.user, &table.directory].into_iter().flatten() {
            if text.get_ref().is_empty() || text.get_ref().contains('\0') {
                self.problem(text.span(), "the value is empty or contains NUL", "");
            }
        }
        if let (Some(params), None) = (&table.params, &table.ocf) {
            let help = "add `ocf`, or use `env` for environment variables";
            self.problem(params.span(), "only OCF agents have `params`", help);
        }
        let defaults = ResourceSettings::new(self.name(&table.name)?, Start::Command(Vec::new()));
        let intervals = Duration::from_millis(100)..=24 * HOUR;
        let actions = [("block", StopFailure::Block), ("move", StopFailure::Move)];
        let on_stop_failure = self.action("on_stop_failure", table.on_stop_failure.as_ref(), actions);
        let mut resource = ResourceSettings {
            after,
            needs_quorum: table.needs_quorum.as_ref().is_some_and(|key| *key.get_ref()),
            allow_overlap: table.allow_overlap.or(group.allow_overlap).unwrap_or(false),
            user: table.user.as_ref().map(|user| user.get_ref().clone()),
            directory: self.path(table.directory.as_ref()),
            environment: self.variables("", table.env.as_ref()),
            start_timeout: self.optional_time(table.start_timeout.as_ref(), SECOND..=24 * HOUR),
            stop_timeout: self.optional_time(table.stop_timeout.as_ref(), Duration::ZERO..=24 * HOUR),
            migrate_timeout: self.optional_time(table.migrate_timeout.as_ref(), SECOND..=24 * HOUR),
            migrate: table.migrate.unwrap_or(true),
            interval: self.time(table.interval.as_ref(), defaults.interval, intervals),
            on_stop_failure: on_stop_failure.unwrap_or(defaults.on_stop_failure),
            ..defaults
        };
        if let Some(line) = &table.qemu {
            return self.guest(table, line, resource);
        }
        let [start, stop, monitor] = match (&table.ocf, &table.systemd) {
            (None, None) => return self.own_commands(table, resource),
            (Some(name), None) => self.ocf(group.name.get_ref(), table, name, &mut resource),
            (ocf, Some(unit)) => {
                if ocf.is_some() {
                    self.problem(unit.span(), "`ocf` and `systemd` are both set", "remove one of the two");
                }
                self.systemd(table, unit, &mut resource)
            }
        };
        for command in [&table.run, &table.start, &table.stop, &table.monitor].into_iter().flatten() {
            let message = "a resource with `ocf` or `systemd` has no commands of its own";
            self.problem(command.span(), message, "move the command to another resource");
        }
        Some(ResourceSettings {
            start: Start::Command(start),
            stop: Some(stop),
            monitor: Some(monitor),
            ..resource
        })
    }

    fn own_commands(&mut self, table: &Resource, resource: ResourceSettings) -> Option<ResourceSettings> {
        let start = match (&table.run, &table.start) {
            (Some(run), None) => Start::Process(self.words(run)?),
            (None, Some(start)) => Start::Command(self.words(start)?),
            (Some(_), Some(start)) => {
                self.problem(start.span(), "`run` and `start` are both set", "remove one of the two");
                return None;
            }
            (None, None) => {
                self.problem(
                    table.name.span(),
                    "this resource does nothing",
                    "add `ocf`, `systemd`, `qemu`, `run` for a long-running process, or `start` for a command that exits",
                );
                return None;
            }
        };
        let stop = table.stop.as_ref().and_then(|words| self.words(words));
        let monitor = table.monitor.as_ref().and_then(|words| self.words(words));
        Some(ResourceSettings { start, stop, monitor, ..resource })
    }

    pub(super) fn words(&mut self, words: &At<CommandLine>) -> Option<Vec<String>> {
        let list = match words.get_ref() {
            CommandLine::Line(line) if line.trim().is_empty() => Vec::new(),
            CommandLine::Line(line) => vec!["/bin/sh".to_owned(), "-c".to_owned(), line.clone()],
            CommandLine::List(list) => list.clone(),
        };
        let good = list.first().is_some_and(|program| !program.is_empty());
        if !good || list.iter().any(|word| word.contains('\0')) {
            self.problem(words.span(), "the command is empty", "");
            return None;
        }
        Some(list)
    }

    /// Makes `resource` an OCF agent, and returns its start, stop and monitor commands.
    fn ocf(
        &mut self,
        group: &str,
        table: &Resource,
        name: &At<String>,
        resource: &mut ResourceSettings,
    ) -> [Vec<String>; 3] {
        // Accept Pacemaker's notation, which has the class as a prefix.
        let text =
            name.get_ref().strip_prefix("ocf:").filter(|rest| rest.contains(':')).unwrap_or(name.get_ref());
        let parts =
            text.split_once(':').filter(|(provider, kind)| is_plain(provider, "") && is_plain(kind, ""));
        let (provider, kind) = parts.unwrap_or_else(|| {
            let help = "write PROVIDER:TYPE, such as \"heartbeat:IPaddr2\"";
            self.problem(name.span(), "invalid OCF agent name", help);
            ("", "")
        });
        let own =
            resource.environment.iter().find(|(name, _)| name == "OCF_ROOT").map(|(_, root)| root.clone());
        let root = own.or_else(|| std::env::var("OCF_ROOT").ok()).filter(|root| !root.is_empty());
        let root = root.unwrap_or_else(|| OCF_ROOT.to_owned());
        let program = format!("{root}/resource.d/{provider}/{kind}");
        let standard = [
            ("OCF_ROOT", root),
            ("OCF_RA_VERSION_MAJOR", "1".to_owned()),
            ("OCF_RA_VERSION_MINOR", "1".to_owned()),
            ("OCF_RESOURCE_INSTANCE", format!("{group}.{}", resource.name)),
            ("OCF_RESOURCE_PROVIDER", provider.to_owned()),
            ("OCF_RESOURCE_TYPE", kind.to_owned()),
        ];
        resource.agent = Agent::Ocf;
        resource.environment.splice(..0, standard.map(|(name, value)| (name.to_owned(), value)));
        resource.environment.extend(self.variables("OCF_RESKEY_", table.params.as_ref()));
        ["start", "stop", "monitor"].map(|action| vec![program.clone(), action.to_owned()])
    }

    /// Makes `resource` a systemd unit, and returns its start, stop and monitor commands.
    fn systemd(
        &mut self,
        table: &Resource,
        unit: &At<String>,
        resource: &mut ResourceSettings,
    ) -> [Vec<String>; 3] {
        // Allow only the unit name characters of systemd.unit(5). This excludes wildcards, which `systemctl`
        // would expand.
        if !is_plain(unit.get_ref(), ":@\\") {
            let help = "write the name of one unit, such as \"nginx.service\"";
            self.problem(unit.span(), "invalid systemd unit name", help);
        }
        let ignored = [&table.user, &table.directory].into_iter().flatten().map(At::span);
        for at in ignored.chain(table.env.as_ref().map(At::span)) {
            let message = "`user`, `env` and `directory` do not apply to a systemd unit";
            self.problem(at, message, "set it in the unit file");
        }
        resource.agent = Agent::Systemd;
        [&["start"][..], &["stop"], &["is-active", "--quiet"]].map(|verb| {
            let words =
                ["systemctl"].into_iter().chain(verb.iter().copied()).chain([unit.get_ref().as_str()]);
            words.map(str::to_owned).collect()
        })
    }

    fn variables(&mut self, prefix: &str, table: Option<&At<Variables>>) -> Vec<(String, String)> {
        let variable = |(name, value): (&At<String>, &Value)| {
            let value = match value {
                Value::Text(text) => text.clone(),
                Value::Integer(number) => number.to_string(),
                Value::Boolean(flag) => flag.to_string(),
            };
            if name.get_ref().is_empty() || name.get_ref().contains(['=', '\0']) || value.contains('\0') {
                let help = "a name is not empty and has no `=`; names and values have no NUL";
                self.problem(name.span(), "invalid environment variable", help);
            }
            (format!("{prefix}{}", name.get_ref()), value)
        };
        table.into_iter().flat_map(At::get_ref).map(variable).collect()
    }
}

/// Whether `name` is safe as a file name and as a command argument. `more` lists additional allowed
/// characters.
fn is_plain(name: &str, more: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c) || more.contains(c);
    !name.is_empty() && !name.starts_with(['-', '.']) && name.chars().all(plain)
}
