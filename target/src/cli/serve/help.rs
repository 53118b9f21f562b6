//! The layout of the help of `serve`: examples first, then the flags by topic.

use std::fmt::Write as _;

use clap::Command;

use crate::settings::lun::OPTIONS;

const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}{after-help}\n\n{all-args}";

const EXAMPLES: &str = "\
Examples:
  lunkeep-target serve --disk shared.vhdx,size=1G             create the image if it is missing
  lunkeep-target serve --disk quorum.vhdx --disk data.img,ro  LUN 0, and a read-only LUN 1
  lunkeep-target serve lab.toml                               several targets, users and LUN masks
  lunkeep-target serve --state lab                            no target yet: add them with `ctl`
  lunkeep-target serve --disk disk.vhdx,size=1G -- ./test.sh  run a test, which gets $LUNKEEP_URL";

const NOTES: &str = "\
A LUN's identity and reservations are kept in IMAGE.lunkeep next to the image, or under --state.

Exit codes: 0 stopped cleanly, 1 failed, 2 invalid command line or configuration, 3 stopped immediately by a second signal. \
Otherwise COMMAND's, 128 plus its signal, or 126 or 127 if it cannot be run.";

/// The flags under one heading, by their clap IDs.
struct Group {
    heading: &'static str,
    common: &'static [&'static str],
    /// Shown by `--help`, but not by `-h`.
    rare: &'static [&'static str],
}

const GROUPS: &[Group] = &[
    Group {
        heading: "Storage",
        common: &["disk", "state", "check"],
        rare: &["parent_dir", "replicated", "for_backup"],
    },
    Group {
        heading: "Access",
        common: &[
            "listen",
            "iqn",
            "allow_initiator",
            "allow_from",
            "chap_user",
            "chap_secret_file",
            "allow_anyone",
        ],
        rare: &["announce", "others", "one_port_per_name", "chap_algorithms", "allow_short_secrets", "login"],
    },
    Group {
        heading: "Monitoring",
        common: &["background", "json", "log", "web", "web_token_file"],
        rare: &["web_read_token_file", "control", "no_control", "allow_faults"],
    },
    Group { heading: "Tuning", common: &["io_engine"], rare: &["memory_budget", "no_force_aptpl"] },
    Group {
        heading: "Ceph",
        common: &[],
        rare: &["gateway", "group", "single_path", "ceph_conf", "ceph_id", "ceph_keyring"],
    },
];

pub(in crate::cli) fn arrange(serve: Command) -> Command {
    let mut serve = serve
        .help_template(TEMPLATE)
        .override_usage("lunkeep-target serve [OPTIONS] [CONFIG.toml] [-- COMMAND...]")
        .after_help(EXAMPLES)
        .after_long_help(format!("{EXAMPLES}\n\n{NOTES}"))
        .mut_arg("disk", |disk| disk.long_help(disk_help("Each --disk is the next LUN of one target.")));
    for group in GROUPS {
        for (order, id) in group.common.iter().chain(group.rare).enumerate() {
            serve = serve.mut_arg(id, |flag| {
                flag.help_heading(group.heading).display_order(order).hide_short_help(group.rare.contains(id))
            });
        }
    }
    serve
}

/// The long help of a `PATH[,OPTIONS]` argument, with `note` after its first sentence.
pub(in crate::cli) fn disk_help(note: &str) -> String {
    let mut text =
        format!("An image, block device, NBD URL or rbd:POOL/IMAGE. {note} Options follow after commas:\n");
    for option in OPTIONS {
        let _ = write!(text, "\n{}\n    {}", option.flag, option.about);
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_flag_is_in_a_group() {
        let program = crate::cli::command();
        let serve = program.find_subcommand("serve").unwrap();
        for flag in serve.get_arguments().filter(|flag| !flag.is_positional()) {
            assert!(flag.get_help_heading().is_some(), "add {} to GROUPS", flag.get_id());
        }
    }
}
