//! Locks on an SMB share, where they belong to a handle that the client may share between descriptors and
//! processes.

use crate::storage::hosts::Host;

/// Takes QEMU's write lock, and holds it until the file `done` appears.
const QEMU_WRITER: &str = "python3 -c \"import fcntl, os, struct, time
file = os.open('mount/q.raw', os.O_RDWR)
fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack('hhqqi4x', fcntl.F_RDLCK, 0, 101, 1, 0))
open('locked', 'w')
for _ in range(3000): os.path.exists('done') or time.sleep(0.1)\" >qemu.log 2>&1 & retry test -e locked";

const WRITE: &str = "resize --size 4M";
const READ: &str = "info";

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn image_locks_on_smb_exclude_local_and_remote_processes() {
        let Some(mut host) = Host::guest() else { return };
        host.run("prepare smb vers=3; mount_as_another_host; truncate -s 4M mount/q.raw mount/r.raw");
        for (name, how) in
            [("base", "--size 4M"), ("a", "--parent mount/base.vhdx"), ("b", "--parent mount/base.vhdx")]
        {
            host.run(&format!("\"$TARGET\" image create mount/{name}.vhdx {how}"));
        }
        host.run(QEMU_WRITER);
        // Make the server open and close files that it has already locked, which must not release the locks.
        // Opening `b.vhdx` does this to the parent, and the snapshot does it to both `a.vhdx` and the parent.
        let document = host.run(&format!(
            "start --listen {} --disk mount/a.vhdx --disk mount/b.vhdx --disk mount/r.raw",
            host.portal()
        ));
        let document: serde_json::Value = serde_json::from_str(&document).unwrap();
        host.run("\"$TARGET\" ctl --socket control.sock lun snapshot 0");
        host.client(crate::storage::PROGRAMS.initiator, &["discover", host.portal()]);
        // Try to open the images through the SMB mount that the server uses, and then through a second mount. The
        // second pass shows that the opens and closes of the first pass did not release the server's locks.
        for mount in ["mount", "other"] {
            for (name, command, is_free) in [
                ("a.vhdx", WRITE, false),
                ("a.vhdx", READ, false),
                ("a.1.vhdx", READ, true),
                ("a.1.vhdx", WRITE, false),
                ("base.vhdx", READ, true),
                ("base.vhdx", WRITE, false),
                ("q.raw", WRITE, false),
                ("q.raw", READ, false),
            ] {
                let said = host.try_run(&format!("\"$TARGET\" image {command} {mount}/{name}"));
                let as_expected = if is_free { said.code == 0 } else { said.text.contains("is in use") };
                assert!(as_expected, "{command} {mount}/{name}: {}", said.text);
            }
            let url =
                format!("iscsi://{}/{}/1", host.portal(), document["targets"][0]["name"].as_str().unwrap());
            let copy = host.try_run(&format!("/run/shared/lunkeep-initiator copy {url} {mount}/r.raw"));
            assert!(copy.text.contains("another program uses this file"), "{mount}: {}", copy.text);
        }
        host.run("touch done; stop INT 0");
        host.run(&format!("\"$TARGET\" image {WRITE} other/a.vhdx"));
    }
}
