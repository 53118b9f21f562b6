//! Services keep working while their output is not read.

use std::fs::File;
use std::io::{Read as _, Write as _};

use rustix::fs::{Mode, OFlags};
use rustix::process::Signal;

use super::*;
use lunkeep_tests::loopback::own_address;

/// A full pipe, and the shell command that sends standard error to it.
fn full_pipe(folder: &Folder) -> (File, String) {
    let path = folder.file("pipe");
    mkfifo(&path);
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut pipe = File::from(rustix::fs::open(&path, flags, Mode::empty()).unwrap());
    while pipe.write(&[b'\n'; 4096]).is_ok() {}
    (pipe, format!("exec 2>{path:?}"))
}

#[test]
fn target_works_while_log_pipe_is_full() {
    let folder = Folder::new();
    let (_pipe, redirect) = full_pipe(&folder);
    let target = serve(&folder, &folder.file("state"), 60, &redirect);
    let (mut holder, mut other) = two_nodes(&target);
    (10..40).for_each(|isid| login(&target, isid).logout());
    assert_fences(&mut holder, &mut other);
    PROGRAMS.ctl(&target, &["status"]);
    drop((holder, other));
    target.stop();
}

#[test]
fn log_is_flushed_on_exit() {
    let folder = Folder::new();
    let target = serve(&folder, &folder.file("state"), 60, &format!("exec 2>{:?}", folder.file("log")));
    target.stop();
    assert!(std::fs::read_to_string(folder.file("log")).unwrap().contains("stopping"));
}

#[test]
fn initiator_commands_work_while_output_pipe_is_full() {
    for words in [&["claim", "--json"][..], &["lock", "name"], &["attach"]] {
        let folder = Folder::new();
        let (_pipe, redirect) = full_pipe(&folder);
        let target = serve(&folder, &folder.file("state"), 60, "");
        let mut command =
            with_shell_prelude(&format!("export LUNKEEP_LOG=debug; {redirect} >&2"), PROGRAMS.initiator);
        command
            .args([words[0], &target.url(0)])
            .args(&words[1..])
            .args(["--state", &folder.name("initiator")]);
        run(command.args(["--", "touch", &folder.name("ran")]), TIMEOUT).expect_success();
        assert!(folder.file("ran").exists(), "{words:?}");
    }
}

#[test]
fn cluster_node_works_while_log_pipe_is_full() {
    let folder = Folder::new();
    let (_pipe, redirect) = full_pipe(&folder);
    let target = serve(&folder, &folder.file("state"), 60, "");
    let address = own_address();
    let config = format!(
        "cluster = \"lab\"\nstate = \"nodes\"\nnode = [{{ name = \"a\", addresses = [\"{address}\"] }}]\n\
         [[group]]\nname = \"g\"\nnodes = [\"a\"]\nlun = [{{ url = {:?} }}]\n\
         [[group.resource]]\nname = \"r\"\nrun = [\"sh\", \"-c\", \"touch {}; exec sleep 100\"]\n",
        target.url(0),
        folder.name("ran")
    );
    let mut command =
        with_shell_prelude(&format!("export LUNKEEP_LOG=debug; {redirect}"), PROGRAMS.initiator);
    let mut node =
        Daemon::start(command.args(["node", "--name", "a"]).arg(folder.write_cluster("node.toml", config)));
    eventually(|| folder.file("ran").exists() || !node.is_alive());
    node.signal(Signal::TERM);
    assert!(node.wait(TIMEOUT).unwrap().success());
    assert!(folder.file("ran").exists());
    assert!(std::fs::read_to_string(folder.file("nodes/lab/a/events.jsonl")).unwrap().contains("leaves"));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn dropped_log_lines_are_reported() {
        let folder = Folder::new();
        let (mut pipe, redirect) = full_pipe(&folder);
        let target =
            serve(&folder, &folder.file("state"), 60, &format!("export LUNKEEP_LOG=trace; {redirect}"));
        let mut peer = login(&target, 1);
        for _ in 0..10_000 {
            assert!(peer.is_ready(0));
        }
        let mut log = Vec::new();
        eventually(|| {
            drop(pipe.read_to_end(&mut log));
            String::from_utf8_lossy(&log).contains("log lines were dropped")
        });
    }
}
