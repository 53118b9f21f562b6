//! The record of an NBD export's unanswered writes.

use std::fs;
use std::path::PathBuf;

use lunkeep_tests::foreign;
use lunkeep_tests::process::Daemon;
use lunkeep_tests::target::Folder;
use lunkeep_tests::wire::rw10;
use uuid::Uuid;

use super::fences::wait_until;
use super::fixture;
use super::relocate::hash;
use super::tools::{self, TODAY, run, serve};

const FLAGS: &str = "--state state --disk nbd+unix:///?socket=nbd.sock";

fn export(folder: &Folder, arguments: &str) -> Daemon {
    let mut command = foreign::command("nbdkit");
    command.args(["-f", "-U", "nbd.sock", "-P", "nbdkit.pid"]).args(arguments.split(' '));
    let daemon = Daemon::start(command.current_dir(folder.path()));
    wait_until(|| fs::remove_file(folder.file("nbdkit.pid")).is_ok());
    daemon
}

fn record(folder: &Folder) -> PathBuf {
    tools::find(&folder.file("state/nbd"), &|name| name.ends_with(".writes")).remove(0)
}

#[test]
#[ignore = "system tier"]
fn unanswered_write_keeps_only_a_remote_export_closed_after_a_reboot() {
    if !foreign::available(&["nbdkit"]) {
        return;
    }
    let archives = fixture::archives("nbd-writes", |programs, folder| {
        let _export = export(folder, "--filter=delay memory 2M delay-write=600");
        let target = serve(programs, folder, FLAGS);
        let mut peer = target.login(1);
        let write = peer.command_frame(0, &rw10(0x2a, 0, 8), 0xa1, 4096).data(tools::pattern(1));
        peer.send(&write);
        wait_until(|| fs::read_to_string(record(folder)).unwrap().contains("unanswered"));
        target.kill();
    });
    for archive in archives {
        for is_local in [true, false] {
            let folder = archive.unpack();
            let stored = fs::read_to_string(record(&folder)).unwrap();
            let [header, mut body] = tools::parse(&stored).try_into().unwrap();
            body["peer"]["boot"] = Uuid::max().to_string().into();
            body["peer"]["is_local"] = is_local.into();
            let body = body.to_string();
            let line = stored.lines().next().unwrap();
            let header = line.replace(header["sha256"].as_str().unwrap(), &hash(&body, 32));
            fs::write(record(&folder), format!("{header}\n{body}")).unwrap();

            let _export = export(&folder, "memory 2M");
            if is_local {
                // A record that cannot be read would be refused.
                serve(TODAY, &folder, FLAGS).stop();
            } else {
                let line = format!("serve --listen 127.0.0.1:0 {FLAGS}");
                let refusal = run(TODAY.target, &folder, &line).expect_failure();
                assert!(refusal.contains("may still perform writes"), "{refusal}");
            }
        }
    }
}
