//! Another program overwrites a parent or an ejected image on a device or a share, or only seems to.

use lunkeep_tests::foreign;
use serde_json::Value;

use crate::storage::hosts::Host;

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
}

/// A command that changes the data at 4 MiB of a fixed VHD, and no header.
fn overwrite(path: &str) -> String {
    format!("echo changed | dd of={path} bs=4M seek=1 conv=notrunc status=none")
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
}

/// Ejects the fixed VHD at `path`. The LUN must survive the script `harmless`, and fail after a write to `alias`.
fn check_ejected(host: &mut Host, path: &str, harmless: &str, alias: &str) {
    let server = Server::start(host, &format!("{path},format=vhd,removable"));
    host.client("qemu-io", &["-f", "raw", server.url(), "-c", "write -P 1 4M 4k"]);
    server.ctl(host, "lun eject 0");
    host.run(&format!("{harmless}; sleep 2; if grep 'by another process' serve.log; then exit 1; fi"));
    host.run(&format!("dd if=/dev/zero of={alias} bs=4k seek=1024 count=1 conv=notrunc status=none"));
    host.run("retry grep -q 'the ejected image was modified' serve.log");
    server.ctl(host, "lun insert 0");
    server.assert_reads(host, 0);
    host.run("stop TERM 0");
}

fn check_ejected_on_share(storage: &str) {
    let Some(mut host) = Host::guest().filter(|_| foreign::available(&["qemu-io"])) else { return };
    host.run(&format!("prepare {storage}; \"$TARGET\" image create --size 8M --fixed mount/d.vhd"));
    check_ejected(&mut host, "mount/d.vhd", "sleep 35; sync; ls -l mount", "mount/d.vhd");
}

#[test]
#[ignore = "system tier"]
fn ejected_device() {
    let Some(mut host) = Host::local().filter(|_| foreign::available(&["qemu-io"])) else { return };
    host.run("prepare loop; load 0 --size 8M --format vhd --fixed");
    host.run("cp -a \"$(realpath mount/disk)\" backing/alias");
    check_ejected(&mut host, "mount/disk", "touch mount/disk", "backing/alias");
}

#[test]
#[ignore = "system tier"]
fn insert_loads_the_new_content_and_size_of_a_raw_device() {
    let Some(mut host) = Host::local().filter(|_| foreign::available(&["qemu-io"])) else { return };
    host.run("prepare loop; ln -s \"$(losetup -nO BACK-FILE \"$(realpath mount/disk)\")\" below");
    let server = Server::start(&mut host, "mount/disk,format=raw,removable,cache=writeback");
    host.client("qemu-io", &["-f", "raw", server.url(), "-c", "write -P 1 4M 4k"]);
    server.ctl(&mut host, "lun eject 0");
    host.run("dd if=/dev/zero of=below bs=4k seek=1024 count=1 conv=notrunc status=none");
    server.ctl(&mut host, "lun insert 0");
    server.assert_reads(&mut host, 0);
    server.ctl(&mut host, "lun eject 0");
    host.run("truncate -s 20G below; losetup --set-capacity \"$(realpath mount/disk)\"");
    server.ctl(&mut host, "lun insert 0");
    host.client("qemu-io", &["-f", "raw", server.url(), "-c", "read 19G 4k"]);
    host.run("stop TERM 0");
}

/// A reboot clears `/dev`, and with it the record that protects a golden device from writes.
#[test]
#[ignore = "system tier"]
fn child_refuses_golden_device_that_was_written_after_a_reboot() {
    for (format, writer) in [("vhdx", "serve"), ("vhd", "serve"), ("vhd", "dd")] {
        let Some(mut host) = Host::local().filter(|_| foreign::available(&["qemu-io"])) else { return };
        let host = &mut host;
        let golden = format!("/dev/shm/golden.{format}");
        let child = format!("child.{format},from={golden}");
        // Give the device a new node in an empty directory, which only the test's namespace sees.
        let reboot = format!("mount -t tmpfs tmpfs /dev/shm; cp -a \"$(realpath mount/disk)\" {golden}");
        let refusal = |host: &mut Host, disk: &str| {
            let said = host.try_run(&format!("start --listen 127.0.0.1:0 --state state --disk {disk}"));
            assert!(said.code != 0, "{format}, {writer}: {disk} is served");
            said.text
        };
        host.run(&format!("prepare loop; load 0 --size 8M --format {format} --fixed"));

        // An unchanged device is still accepted, and serving the child protects it again.
        for _ in 0..2 {
            host.run(&reboot);
            Server::start(host, &child).assert_reads(host, 0);
            host.run("stop TERM 0");
            let error = refusal(host, &golden);
            assert!(error.contains(&format!("child.{format}")), "{error}");
        }

        host.run(&reboot);
        if writer == "dd" {
            host.run(&overwrite(&golden));
        } else {
            let server = Server::start(host, &golden);
            host.client("qemu-io", &["-f", "raw", server.url(), "-c", "write -P 1 4M 4k"]);
            host.run("stop TERM 0");
        }
        let error = refusal(host, &child);
        assert!(error.contains("has been modified"), "{format}, {writer}: {error}");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn ejected_on_nfs() {
        check_ejected_on_share("nfs vers=4.2");
    }

    #[test]
    #[ignore = "long tier"]
    fn ejected_on_smb() {
        check_ejected_on_share("smb vers=3,nobrl");
    }

    /// Runs in a guest, because clones are recorded in `/dev`.
    #[test]
    #[ignore = "long tier"]
    fn clone_finds_renumbered_golden_device() {
        let Some(mut host) = Host::guest().filter(|_| foreign::available(&["qemu-io"])) else { return };
        let host = &mut host;
        host.run("modprobe loop; prepare loop; load 0 --size 8M --format vhd --fixed");
        for _ in 0..2 {
            Server::start(host, "clone.vhd,from=mount/disk").assert_reads(host, 0);
            host.run("stop TERM 0; ln -sfn \"$(losetup --find --show backing/disk)\" mount/disk");
        }
    }

    #[test]
    #[ignore = "long tier"]
    fn nfs() {
        check_share("nfs vers=4.2");
    }

    #[test]
    #[ignore = "long tier"]
    fn smb() {
        check_share("smb vers=3");
    }

    #[test]
    #[ignore = "long tier"]
    fn smb_nobrl() {
        check_share("smb vers=3,nobrl");
    }
}
