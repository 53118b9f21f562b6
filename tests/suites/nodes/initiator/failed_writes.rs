//! A failed write or flush is never followed by a success that hides it.

use lunkeep_initiator::{ErrorKind, Options};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::{foreign, programs};
use tokio::runtime::Runtime;

use super::fixture::run_with_state;

/// How LIO reports every failure of its storage.
const LIO_FAILURE: &str = "2/08/00";

fn serve(folder: &Folder) -> Target {
    Target::serve(programs!(), ["--allow-faults", "--disk", &folder.name("disk.raw,size=4M")])
}

fn fail_once(target: &Target, operation: &str) {
    // Spare the claim's own metadata.
    let blocks: &[&str] = if operation == "write" { &["--blocks", "0"] } else { &[] };
    let fault = ["fault", "error", LIO_FAILURE, "--operation", operation, "--times", "1"];
    programs!().ctl(target, &[&fault, blocks].concat());
}

#[test]
fn failed_flush_is_reported_to_the_handle_that_wrote() {
    let folder = Folder::new();
    let target = serve(&folder);
    let url = target.url(0);
    let single = Options::new(&url).state_dir(folder.file("state"));
    for options in [single.clone(), single.path(&url)] {
        Runtime::new().unwrap().block_on(async {
            let writer = options.open().await.unwrap();
            let other = writer.clone();
            // Shift the flush to either path.
            for reads in 0..2 {
                writer.write(0, vec![1; 512]).await.unwrap();
                for _ in 0..reads {
                    writer.read(0, 512).await.unwrap();
                }
                fail_once(&target, "flush");
                assert!(other.flush().await.unwrap_err().is_outcome_unknown());
                drop(other.flush().await);
                assert_eq!(writer.flush().await.unwrap_err().kind(), ErrorKind::WritesLost);
                writer.flush().await.unwrap();
            }
        });
    }
}

#[test]
#[ignore = "system tier"]
fn exports_exit_with_0_only_if_failed_writes_were_repeated() {
    if !foreign::available(&["qemu-io"]) {
        return;
    }
    let qemu_io = foreign::command("qemu-io").get_program().display().to_string();
    let write = format!("'{qemu_io}' -f raw -t writeback -c 'write 0 4k' \"$NBD_URI\"");
    for export in [&["attach"][..], &["claim"], &["lock", "name"]] {
        let folder = Folder::new();
        let target = serve(&folder);
        let url = target.url(0);
        for (rest, code) in [("true", 5), ("exit 42", 42), (&write, 0)] {
            fail_once(&target, "write");
            let script = format!("{write}; {rest}");
            let arguments = [&export[..1], &[&url], &export[1..], &["--", "sh", "-c", &script]].concat();
            let outcome = run_with_state(programs!(), &folder, &arguments);
            assert_eq!(outcome.code(), Some(code), "{outcome}");
            assert_eq!(outcome.stderr.contains("data is missing"), code != 0, "{outcome}");
        }
    }
}
