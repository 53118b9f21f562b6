//! Runs Debian's `tgt-admin` and resource agents against Lunkeep's `tgtd` and `tgtadm`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use lunkeep_tests::agents::Agents;
use lunkeep_tests::foreign;
use lunkeep_tests::process::{TIMEOUT, run};
use lunkeep_tests::report::skip;
use lunkeep_tests::target::TOOL_LIMIT;
use lunkeep_tests::wire::Peer;
use rustix::process::geteuid;

use super::rig::{Rig, TARGET, has_write_cache};

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn tgt_admin_can_create_update_and_delete_targets() {
        if !foreign::available(&["tgtadm", "perl"]) {
            return;
        }
        if !geteuid().is_root()
            || !run(Command::new("perl").args(["-MConfig::General", "-e1"]), TIMEOUT).success()
        {
            return skip(
                "",
                "tgt-admin needs root and libconfig-general-perl; tests/run --system installs it",
            );
        }
        let script = foreign::find("tgtadm").unwrap().canonicalize().unwrap().with_file_name("tgt-admin");
        let rig = Rig::ours();
        let admin = |line: &str| run(rig.command(&script).args(line.split(' ')), TIMEOUT).expect_success();
        let [a, b, c] = ["a", "b", "c"].map(|name| rig.disk(name).display().to_string());
        let configure = |more: &str| {
            let first = format!("backing-store {a}\nincominguser user short\nscsi_sn volume-1\n{more}");
            let second =
                format!("backing-store {b}\ninitiator-address 192.0.2.1\nreadonly 1\nHeaderDigest CRC32C");
            let text =
                format!("<target {TARGET}>\n{first}\n</target>\n<target iqn.second>\n{second}\n</target>\n");
            rig.folder.write("targets.conf", text);
        };
        let login = || Peer::login_as(rig.portal, TARGET, 1, ("user", "short"), &[]).unwrap();

        configure("");
        admin("-c targets.conf --execute");
        assert!(rig.login("iqn.2026-11.org.example:a").is_err());
        assert!(Peer::login_with(rig.portal, "iqn.second", 1, &[]).is_err());
        let mut peer = login();
        assert!(peer.is_ready(1) && has_write_cache(&mut peer, 1));
        assert_eq!(peer.write_blocks(1, 0, &[7; 512], 512).status, 0);
        let dump = admin("--dump");
        assert!(
            [&a, &b, "incominguser user", "initiator-address 192.0.2.1"]
                .iter()
                .all(|part| dump.contains(part)),
            "{dump}"
        );

        // `tgt-admin` updates a target that has sessions only with `--force`.
        configure(&format!(
            "write-cache off\nscsi_id volume-1\n</target>\n<target iqn.third>\nbacking-store {c}"
        ));
        admin("-c targets.conf --update ALL");
        assert!(has_write_cache(&mut peer, 1) && admin("--show").contains("Target 3: iqn.third"));
        admin(&format!("-c targets.conf --update {TARGET} --force"));
        let mut peer = login();
        assert!(peer.is_ready(1) && !has_write_cache(&mut peer, 1));
        assert_eq!(peer.read_blocks(1, 0, 1, 512).data, [7; 512]);

        admin("--delete iqn.third");
        assert!(!admin("--show").contains("iqn.third"));
        // These are the commands with which tgt's systemd unit stops the daemon.
        rig.ok("--op update --mode sys --name State -v offline");
        admin("--offline ALL");
        admin("--update ALL -c /dev/null -f");
        assert_eq!(admin("--show"), "");
        rig.ok("--op delete --mode system");
    }

    #[test]
    #[ignore = "long tier"]
    fn iscsi_agents_pass_ocf_tester() {
        let Some(agents) = Agents::find() else { return };
        if !geteuid().is_root() {
            return skip("", "ocf-tester needs root");
        }
        let rig = Rig::ours();
        // ocf-tester hard-codes the DTD's directory, and also runs the agent as `nobody`.
        let data = format!("\nDATADIR='{}'\n", agents.schemas().parent().unwrap().display());
        rig.folder.write(
            "ocf-tester",
            fs::read_to_string(agents.tester()).unwrap().replace("\nDATADIR=/usr/share\n", &data),
        );
        fs::set_permissions(rig.folder.path(), Permissions::from_mode(0o755)).unwrap();
        let test = |agent: &str, parameters: &[&str]| {
            let mut command = rig.command("sh");
            command.env("OCF_ROOT", agents.ocf_root()).env("HA_RSCTMP", rig.folder.path());
            command.args(["ocf-tester", "-n", "resource", "-o", "implementation=tgt"]);
            command.args(parameters.iter().flat_map(|parameter| ["-o", parameter]));
            let outcome =
                run(command.arg(agents.ocf_root().join("resource.d/heartbeat").join(agent)), TOOL_LIMIT);
            assert!(outcome.success() && outcome.stdout.contains("passed all tests"), "{outcome}");
        };
        let (iqn, account) = (format!("iqn={TARGET}"), ["incoming_username=user", "incoming_password=short"]);
        test(
            "iSCSITarget",
            &[
                &iqn,
                "tid=1",
                "allowed_initiators=127.0.0.1",
                "additional_parameters=InitialR2T=No",
                account[0],
                account[1],
            ],
        );
        // Reuse the iSCSI target from the previous `ocf-tester` run, whose final reload leaves the target
        // started.
        let path = format!("path={}", rig.disk("disk").display());
        test("iSCSILogicalUnit", &[&format!("target_{iqn}"), "lun=1", &path, "vendor_id=Somebody"]);
        let mut peer = Peer::login_as(rig.portal, TARGET, 1, ("user", "short"), &[]).unwrap();
        assert_eq!(peer.command_in(1, &[0x12, 0, 0, 0, 36, 0], 36).data[8..16], *b"Somebody");
    }
}
