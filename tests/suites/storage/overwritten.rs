//! Another program overwrites a parent or a read-only image on a block device or a network file system.

use lunkeep_tests::foreign;
use serde_json::Value;

use crate::hosts::Host;

/// A server with one LUN.
struct Server(Value);

impl Server {
    fn start(host: &mut Host, disk: &str) -> Self {
        let script = format!("start --listen {} --state state --disk {disk}", host.portal());
        Self(serde_json::from_str(&host.run(&script)).unwrap())
    }

    fn url(&self) -> &str {
        self.0["targets"][0]["luns"][0]["urls"][0].as_str().unwrap()
    }

    #[track_caller]
    fn ctl(&self, host: &mut Host, arguments: &str) {
        host.run(&format!("\"$TARGET\" ctl --socket {} {arguments}", self.0["control"]));
    }

    #[track_caller]
    fn assert_reads(&self, host: &mut Host, byte: u8) {
        host.client("qemu-io", &["-r", "-f", "raw", self.url(), "-c", &format!("read -P {byte} 4M 4k")]);
    }

    #[track_caller]
    fn assert_read_fails(&self, host: &mut Host) {
        let read = host.try_client("qemu-io", &["-r", "-f", "raw", self.url(), "-c", "read 4M 4k"]);
        assert!(!read.success(), "{read}");
        host.run("retry grep -q 'modified by another process' serve.log");
    }
}

/// A command that changes the data at 4 MiB of a fixed VHD, and no header.
fn overwrite(path: &str) -> String {
    format!("echo changed | dd of={path} bs=4M seek=1 conv=notrunc status=none")
}

fn check_device(host: Option<Host>, storage: &str) {
    let Some(mut host) = host.filter(|_| foreign::available(&["qemu-io"])) else { return };
    let host = &mut host;
    host.run(&format!("prepare {storage}"));
    for disk in ["backing/parent.vhd,ro", "child.vhd"] {
        for change in
            [&overwrite("backing/parent.vhd"), "blkdiscard --force --offset 4M --length 1M mount/disk"]
        {
            host.run("load 0 --size 8M --format vhd --fixed; rm -rf child.vhd*");
            // Use a node of the test's own, because the child is recorded next to it.
            host.run("rm -f backing/parent.vhd; cp -a \"$(realpath mount/disk)\" backing/parent.vhd");
            host.run("\"$TARGET\" image create --parent backing/parent.vhd child.vhd");
            let server = Server::start(host, disk);
            server.assert_reads(host, 0);
            host.run("touch backing/parent.vhd");
            server.assert_reads(host, 0);
            host.run(change);
            server.assert_read_fails(host);
            host.run("stop KILL 137");
        }
    }
}

fn check_share(storage: &str) {
    let Some(mut host) = Host::guest().filter(|_| foreign::available(&["qemu-io"])) else { return };
    let host = &mut host;
    host.run(&format!("prepare {storage}; \"$TARGET\" image create --size 8M --fixed mount/d.vhd"));
    let server = Server::start(host, "mount/d.vhd");
    for (name, offset) in [("a", "4M"), ("b", "5M"), ("c", "6M")] {
        host.client("qemu-io", &["-f", "raw", server.url(), "-c", &format!("write -P 1 {offset} 4k")]);
        server.ctl(host, &format!("snapshot create {name}"));
    }
    server.ctl(host, "snapshot delete a");
    server.assert_reads(host, 1);
    // An SMB server sets the times of these writes late, which must not fail the LUN.
    host.run("sleep 35; sync; ls -l mount");
    server.assert_reads(host, 1);
    host.run(&overwrite("mount/d.b.vhd"));
    server.assert_read_fails(host);
}

#[test]
fn loop_device() {
    check_device(Host::local(), "loop");
}

#[test]
fn dm_thin() {
    check_device(Host::guest(), "thin");
}

#[test]
fn nfs() {
    check_share("nfs vers=4.2");
}

#[test]
fn smb() {
    check_share("smb vers=3");
}

#[test]
fn smb_nobrl() {
    check_share("smb vers=3,nobrl");
}
