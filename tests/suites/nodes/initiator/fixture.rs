//! Shared setup: `lunkeep-target` or tgt serving a raw disk, and helpers that run the initiator against it.

use std::net::SocketAddr;
use std::path::PathBuf;

use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun;
use lunkeep_common::text::TargetAddress;
use lunkeep_initiator::iscsi::engine::state::{Slot, StateFolder};
use lunkeep_initiator::iscsi::engine::{Config, Initiator, Session};
use lunkeep_tests::content::sparse_disk;
use lunkeep_tests::process::Outcome;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::{Folder, Programs, Target};
use lunkeep_tests::tgt::{self, Tgt};
use lunkeep_tests::{foreign, programs};

/// Size of the disk.
pub(crate) const SIZE: u64 = 16 << 20;
pub(crate) const USER: &str = "node1";
pub(crate) const SECRET: &str = "a secret of the node";
pub(crate) const TARGET_USER: &str = "storage";
pub(crate) const TARGET_SECRET: &str = "the target's own one";

/// The target's authentication and recovery settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TargetMode {
    NoAuth,
    Chap,
    /// Mutual CHAP: the target authenticates too.
    MutualChap,
    /// No authentication, four connections per session and error recovery level 2.
    Recovery,
}

/// The running target.
pub(crate) enum Served {
    Ours(Target),
    Tgt(Tgt),
}

/// A target with a disk of known content.
pub(crate) struct RemoteDisk {
    pub(crate) folder: Folder,
    pub(crate) served: Served,
    /// URL of the disk's LUN.
    pub(crate) url: String,
    pub(crate) portal: SocketAddr,
    pub(crate) target: String,
    pub(crate) lun: u16,
}

/// Checks `property` against `lunkeep-target` and, if it is installed, against tgt.
pub(crate) fn with_each_target(target_mode: TargetMode, property: impl Fn(&mut RemoteDisk)) {
    property(&mut RemoteDisk::ours(target_mode));
    if foreign::available(&["tgtd", "tgtadm"]) {
        let mut remote = RemoteDisk::tgt(target_mode);
        property(&mut remote);
        let Served::Tgt(tgt) = &mut remote.served else { unreachable!("the target is not tgt") };
        assert!(tgt.is_alive());
    }
}

impl RemoteDisk {
    pub(crate) fn ours(target_mode: TargetMode) -> Self {
        let (folder, disk) = disk();
        let disk = disk.to_str().unwrap().to_owned();
        let secret = folder.write("secret", SECRET);
        let own = folder.write("target-secret", TARGET_SECRET);
        let served = match target_mode {
            TargetMode::NoAuth => Target::serve(programs!(), ["--disk", &disk]),
            TargetMode::Recovery => {
                let config = format!(
                    "[[portal]]\nlisten = \"127.0.0.1:0\"\n\
                     [limits]\nmax_connections = 4\nerror_recovery_level = 2\n\
                     [[target]]\nname = \"iqn.2024-01.invalid.lunkeep:recovery\"\n\
                     [[target.lun]]\npath = {disk:?}\n"
                );
                Target::configured(programs!(), &folder.write("serve.toml", config), &[])
            }
            TargetMode::Chap => Target::serve(
                programs!(),
                ["--disk", &disk, "--chap-user", USER, "--chap-secret-file", secret.to_str().unwrap()],
            ),
            TargetMode::MutualChap => {
                let config = format!(
                    "[[portal]]\nlisten = \"127.0.0.1:0\"\n\
                     [[target]]\nname = \"iqn.2024-01.invalid.lunkeep:mutual\"\n\
                     [[target.lun]]\npath = {disk:?}\n\
                     [[target.chap]]\nuser = {USER:?}\nsecret_file = {secret:?}\n\
                     [target.mutual_chap]\nuser = {TARGET_USER:?}\nsecret_file = {own:?}\n"
                );
                Target::configured(programs!(), &folder.write("serve.toml", config), &[])
            }
        };
        let (url, portal, target) = (served.url(0), served.portal(), served.iqn());
        Self { folder, served: Served::Ours(served), url, portal, target, lun: 0 }
    }

    pub(crate) fn tgt(target_mode: TargetMode) -> Self {
        let (folder, disk) = disk();
        folder.write("secret", SECRET);
        folder.write("target-secret", TARGET_SECRET);
        let served = Tgt::serve(folder.path(), &disk);
        served.allow_digests();
        if matches!(target_mode, TargetMode::Chap | TargetMode::MutualChap) {
            served.demand_chap(USER, SECRET);
        }
        if target_mode == TargetMode::MutualChap {
            served.prove_itself(TARGET_USER, TARGET_SECRET);
        }
        let (url, portal) = (served.url(), served.portal());
        let target = tgt::IQN.to_owned();
        Self { folder, served: Served::Tgt(served), url, portal, target, lun: tgt::LUN }
    }

    /// The image behind the LUN.
    pub(crate) fn disk(&self) -> PathBuf {
        self.folder.file("disk.raw")
    }

    /// Runs `lunkeep-initiator` with this setup's state directory.
    pub(crate) fn run(&self, arguments: &[&str]) -> Outcome {
        run_with_state(programs!(), &self.folder, arguments)
    }

    pub(crate) fn address(&self) -> TargetAddress {
        self.portal.to_string().parse().unwrap()
    }

    pub(crate) fn target_name(&self) -> IscsiName {
        self.target.parse().unwrap()
    }

    pub(crate) fn lun(&self) -> Lun {
        Lun::from_number(self.lun).unwrap()
    }

    /// Creates an initiator with the first unused ISID, which the returned `Slot` keeps reserved.
    pub(crate) fn initiator(&self) -> (Slot, Initiator) {
        let slot = StateFolder::open(&self.folder.file("state")).unwrap().take_slot(None).unwrap();
        let initiator = Initiator::new(Config::new(slot.identity().clone()).unwrap());
        (slot, initiator)
    }

    pub(crate) async fn login(&self) -> (Slot, Session) {
        let (slot, initiator) = self.initiator();
        (slot, initiator.login(&self.address(), &self.target_name()).await.unwrap())
    }
}

/// Runs `lunkeep-initiator` with a state directory inside `folder`.
pub(crate) fn run_with_state(programs: Programs, folder: &Folder, arguments: &[&str]) -> Outcome {
    let state = folder.name("state");
    let (command, rest) = arguments.split_first().unwrap();
    let all: Vec<&str> = [*command, "--state", &state].into_iter().chain(rest.iter().copied()).collect();
    programs.initiator(all)
}

fn disk() -> (Folder, PathBuf) {
    let folder = Folder::new();
    let disk = folder.file("disk.raw");
    sparse_disk(&disk, SIZE, &mut Random::new(seed(&test_name())));
    (folder, disk)
}
