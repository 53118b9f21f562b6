//! What a person who tests targets needs: discovery, login keys, raw commands, and no home directory. These tests
//! use no type from an internal crate.

use std::process::Command;

use lunkeep_initiator::iscsi::Offer;
use lunkeep_initiator::iscsi::commands::{Asc, SenseKey, Status, Transfer};
use lunkeep_initiator::{Error, ErrorKind, Options, blocking};
use lunkeep_target::EmbeddedTarget;
use lunkeep_tests::process::{self, TIMEOUT};
use lunkeep_tests::target::Folder;

use crate::library::{Lab, PROGRAMS, SIZE};

#[test]
fn discovery_needs_only_a_portal() {
    let lab = Lab::start();
    let options = Options::at_portal(&lab.target.portal().to_string()).state_dir(lab.folder.file("state"));
    let [found] = &blocking::discover(&options).unwrap()[..] else { panic!("not one target") };
    assert_eq!(&found.name, lab.target.name());
    assert_eq!(found.addresses[0].port, lab.target.portal().port());
    assert_eq!(blocking::Disk::open(options).unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn session_has_the_chosen_keys_and_credentials() {
    let target = EmbeddedTarget::builder().memory(SIZE).chap("alice", "alice's secret").start().unwrap();
    let folder = Folder::new();
    let keys = Offer { immediate_data: false, first_burst_length: 8192, ..Offer::initiator() };
    let options = Options::new(target.url()).state_dir(folder.path()).login_keys(keys).chap_user("alice");

    let lun = options.clone().chap_secret("alice's secret").session().await.unwrap();
    let negotiated = &lun.session().info().parameters;
    assert_eq!((negotiated.immediate_data, negotiated.first_burst_length), (false, 8192));

    let refused = options.chap_secret("a wrong secret").session().await.unwrap_err();
    assert!(!refused.to_string().contains("--"), "{refused}");
    assert_eq!(std::io::Error::from(refused).kind(), std::io::ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn cdb_can_have_any_length() {
    let lab = Lab::start();
    let lun = lab.node(1).session().await.unwrap();
    lun.ready().await.unwrap();
    let inquiry = lun.execute(&[0x12, 0, 0, 0, 36, 0], Transfer::In(36)).await.unwrap();
    assert_eq!((inquiry.status, inquiry.data.len()), (Status::Good, 36));

    for len in [17, 32, 260] {
        let mut variable_length = vec![0; len];
        variable_length[0] = 0x7f;
        let sense = lun.execute(&variable_length, Transfer::None).await.unwrap().decoded_sense().unwrap();
        assert_eq!((sense.key, sense.asc), (SenseKey::IllegalRequest, Asc::INVALID_OPERATION_CODE));
    }
    for len in [0, 261] {
        let error = Error::from(lun.execute(&vec![0; len], Transfer::None).await.unwrap_err());
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }
}

#[test]
fn only_commands_that_register_need_a_state_directory() {
    let lab = Lab::start();
    lab.folder.write("file", "");
    // Not even root can create a directory below a file.
    for home in [Some(lab.folder.file("file")), None] {
        let run = |line: &str| {
            let mut command = Command::new(PROGRAMS.initiator);
            command.args(line.replace("URL", lab.target.url()).split(' ')).current_dir(lab.folder.path());
            command.env_remove("LUNKEEP_INITIATOR_STATE").env_remove("XDG_STATE_HOME").env_remove("HOME");
            if let Some(home) = &home {
                command.env("HOME", home);
            }
            process::run(&mut command, TIMEOUT)
        };
        for line in [
            "discover URL",
            "info URL",
            "read URL --length 512 --output data",
            "pr status URL",
            "claim URL --status",
        ] {
            run(line).expect_success();
        }
        for line in ["pr register URL --key 1", "claim URL -- true", "info URL --state file/state"] {
            let message = run(line).expect_failure();
            assert!(message.contains("--state"), "{line}: {message}");
        }
    }
}
