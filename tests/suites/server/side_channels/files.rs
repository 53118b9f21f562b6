//! Other users of the machine cannot read the files that hold disk data.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

/// Runs `script` without a umask. `t` and `i` are the programs.
fn shell(folder: &Folder, script: &str) {
    let Programs { target, initiator } = PROGRAMS;
    folder
        .shell(&format!("umask 0; t() {{ '{target}' \"$@\"; }}; i() {{ '{initiator}' \"$@\"; }}; {script}"));
}

fn mode(folder: &Folder, name: &str) -> u32 {
    folder.file(name).metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn new_images_copies_and_traces_are_private() {
    let folder = Folder::new();
    shell(
        &folder,
        "t image create golden.vhdx --size 8M; t image convert golden.vhdx converted.raw;
         t image create child.vhdx --parent golden.vhdx",
    );
    let mut serve = with_shell_prelude("umask 0", PROGRAMS.target);
    serve.current_dir(folder.path()).args(["serve", "--json", "--listen", "127.0.0.1:0"]);
    for disk in ["new.raw,size=8M", "clone.vhdx,from=golden.vhdx", "copy.raw,from=converted.raw"] {
        serve.args(["--disk", disk]);
    }
    let target = Target::start(serve);
    let url = target.url(0);
    shell(
        &folder,
        &format!(
            "export LUNKEEP_INITIATOR_STATE=$PWD/node; i read {url} -o read.raw; i copy {url} saved.raw;
             i copy {url} resumable.raw --resume checkpoint"
        ),
    );
    let mut peer = target.login(1);
    let session = PROGRAMS.ctl(&target, &["session", "list"])["sessions"][0]["session"].to_string();
    let mut trace = with_shell_prelude("umask 0", PROGRAMS.target);
    trace.args(["ctl", "--socket", target.socket(), "session", "trace", &session, "--pcap"]);
    let _trace = Daemon::start(trace.arg(folder.file("trace.pcap")));
    lunkeep_tests::process::wait_until("the capture exists", || {
        peer.ping();
        folder.file("trace.pcap").exists()
    });
    let images = ["golden.vhdx", "converted.raw", "child.vhdx", "new.raw", "clone.vhdx", "copy.raw"];
    for name in images.into_iter().chain(["read.raw", "saved.raw", "resumable.raw", "trace.pcap"]) {
        assert_eq!(mode(&folder, name), 0o600, "{name}");
    }
}

#[test]
fn conversion_over_existing_file_is_no_more_open_than_its_source() {
    let folder = Folder::new();
    shell(&folder, "t image create a.raw --size 1M; t image create b.raw --size 1M");
    for (source, expected) in [(0o600, 0o600), (0o640, 0o660), (0o644, 0o664)] {
        shell(
            &folder,
            &format!("chmod {source:o} a.raw; chmod 664 b.raw; t image convert a.raw b.raw --force"),
        );
        assert_eq!(mode(&folder, "b.raw"), expected, "{source:o}");
    }
}

#[test]
fn files_without_disk_data_stay_readable() {
    let folder = Folder::new();
    shell(&folder, "t generate man man");
    assert_eq!(mode(&folder, "man/lunkeep-target.1"), 0o666);
    // Whoever gets the parent later needs the records of its children.
    shell(
        &folder,
        "t image create golden.vhdx --size 8M; t image create child.vhdx --parent golden.vhdx;
         test \"$(find lunkeep-children -type f -perm -044)\"; test -z \"$(find lunkeep-children ! -perm -044)\"",
    );
}
