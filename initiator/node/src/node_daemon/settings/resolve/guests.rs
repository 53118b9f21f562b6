//! The `qemu` key of `[[group.resource]]`. The guest's commands are actions of this program's `qemu` subcommand.

use super::Resolver;
use crate::node_daemon::agent::Agent;
use crate::node_daemon::settings::model::GUEST_STOP_TIMEOUT;
use crate::node_daemon::settings::tables::{At, CommandLine, Device, Group, Resource};
use crate::node_daemon::settings::{ResourceSettings, Start};

impl Resolver<'_> {
    /// Makes `resource` a QEMU guest with the command line `line`.
    pub(super) fn guest(
        &mut self,
        table: &Resource,
        line: &At<CommandLine>,
        resource: ResourceSettings,
    ) -> Option<ResourceSettings> {
        let commands =
            [&table.run, &table.start, &table.stop, &table.monitor].into_iter().flatten().map(At::span);
        for at in commands.chain([&table.ocf, &table.systemd].into_iter().flatten().map(At::span)) {
            self.problem(
                at,
                "a resource with `qemu` has no other command or agent",
                "move it to another resource",
            );
        }
        if let Some(user) = &table.user {
            let help = "add `-run-with user=NAME` to the command line, or `-runas NAME` before QEMU 9.1";
            self.problem(user.span(), "another account cannot open the sockets of the guest's disks", help);
        }
        let mut program = self.words(line)?;
        if let CommandLine::Line(line) = line.get_ref() {
            // The arguments for the disks and the monitor are appended to the shell's.
            let line =
                line.lines().map(|line| line.trim().trim_end_matches('\\')).collect::<Vec<_>>().join(" ");
            program = ["/bin/sh", "-c", &format!("exec {line} \"$@\""), "qemu"].map(str::to_owned).to_vec();
        }
        let action = |words: &[&str]| -> Vec<String> {
            ["/proc/self/exe", "qemu"].iter().chain(words).map(|word| (*word).to_owned()).collect()
        };
        let seconds = resource.stop_timeout.unwrap_or(GUEST_STOP_TIMEOUT).as_secs_f64().to_string();
        Some(ResourceSettings {
            agent: Agent::Qemu,
            start: Start::Process([action(&["run", "--"]), program].concat()),
            stop: Some(action(&["stop", "--timeout", &seconds])),
            monitor: Some(action(&["monitor"])),
            ..resource
        })
    }

    /// A guest gets all LUNs of its group, so nothing else may use them.
    pub(super) fn check_guests(&mut self, group: &Group, has_secret: bool) {
        let mut guests = group.resource.iter().filter_map(|table| Some((table, table.qemu.as_ref()?)));
        let Some((guest, line)) = guests.next() else { return };
        for (_, other) in guests {
            self.problem(other.span(), "a group has at most one guest", "give this one a group of its own");
        }
        for device in group.lun.iter().filter_map(|lun| lun.device.as_ref()) {
            if !matches!(device.get_ref(), Device::Wanted(false)) {
                self.problem(device.span(), "this LUN is a disk of the group's guest", "remove `device`");
            }
        }
        if let Some(count) = group.nodes_at_once.as_ref().filter(|count| *count.get_ref() > 1) {
            self.problem(count.span(), "a guest runs on one node at a time", "remove `nodes_at_once`");
        }
        if !has_secret && guest.migrate != Some(false) {
            let message =
                "migration requires a cluster secret, which protects the guest's memory on the network";
            self.problem(
                line.span(),
                message,
                "add `secret_file` at the beginning of the file, or `migrate = false`",
            );
        }
    }
}
