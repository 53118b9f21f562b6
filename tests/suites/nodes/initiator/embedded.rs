//! `lunkeep_target::EmbeddedTarget`, used as in a user's test.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::process::Command;

use lunkeep_initiator::block::{BlockDevice, Io};
use lunkeep_target::EmbeddedTarget;
use lunkeep_tests::process::{Daemon, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::Folder;

use super::lun::write;
use super::restarts::open;

const READ: Io = Io::Read { offset: 512, len: 512 };

#[tokio::test]
async fn memory_targets_are_independent() {
    let folder = Folder::new();
    let targets = [1 << 40, 1 << 20].map(|size| EmbeddedTarget::memory(size).unwrap());
    let (one, other) = (open(&folder, targets[0].url()).await, open(&folder, targets[1].url()).await);
    assert_eq!((one.geometry().size, other.geometry().size), (1 << 40, 1 << 20));
    assert_ne!(one.geometry().identity, other.geometry().identity);
    one.submit(write(512, vec![7; 512])).await.unwrap();
    assert_eq!(one.submit(READ).await.unwrap(), vec![7; 512]);
    assert_eq!(other.submit(READ).await.unwrap(), vec![0; 512]);
    assert_eq!(targets[0].server().sessions().len(), 1);
    let portal = targets[0].portal();
    drop(targets);
    assert_eq!(TcpStream::connect(portal).unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[tokio::test]
async fn image_is_locked_until_target_is_dropped() {
    let folder = Folder::new();
    let image = folder.name("disk.vhdx");
    programs!().target(["image", "create", &image, "--size", "8M"]).expect_success();
    let target = EmbeddedTarget::image(&image).unwrap();
    let lun = open(&folder, target.url()).await;
    lun.submit(write(512, vec![7; 512])).await.unwrap();
    lun.close().await;
    assert!(EmbeddedTarget::image(&image).unwrap_err().to_string().contains("in use"));
    drop(target);
    let target = EmbeddedTarget::image(&image).unwrap();
    let again = open(&folder, target.url()).await;
    assert_eq!(again.geometry().identity, lun.geometry().identity);
    assert_eq!(again.submit(READ).await.unwrap(), vec![7; 512]);
}

#[tokio::test]
async fn example_program_serves_until_stdin_closes() {
    let (mut example, input) = Daemon::with_input(&mut Command::new(env!("CARGO_BIN_EXE_example-embedded")));
    let (folder, url) = (Folder::new(), example.wait_for_output(|lines| lines.first().cloned()));
    assert_eq!(open(&folder, &url).await.geometry().size, 64 << 20);
    drop(input);
    assert!(example.wait(TIMEOUT).is_some_and(|status| status.success()), "{example}");
}

#[test]
fn bad_sizes_and_missing_images_are_errors() {
    for size in [0, 1000] {
        assert_eq!(EmbeddedTarget::memory(size).unwrap_err().kind(), ErrorKind::InvalidInput);
    }
    let error = EmbeddedTarget::image("no/such.raw").unwrap_err();
    assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains("no/such.raw"), "{error}");
}

#[test]
fn claim_epoch_keeps_increasing_after_pr_clear() {
    let (folder, target) = (Folder::new(), EmbeddedTarget::memory(16 << 20).unwrap());
    let state = folder.name("state");
    let run = |command: &[&str], more: &[&str]| {
        programs!().initiator([command, &[target.url(), "--state", &state], more].concat()).expect_success()
    };
    let epoch = || run(&["claim"], &["--", "sh", "-c", "echo $LUNKEEP_EPOCH"]);
    assert_eq!(epoch().trim(), "1");
    run(&["pr", "register"], &["--key", "0x1", "--ignore"]);
    run(&["pr", "clear"], &["--key", "0x1"]);
    assert_eq!(epoch().trim(), "2");
}
