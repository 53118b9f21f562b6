//! A target and the nodes that claim its LUNs.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::claim_format::ClaimSupport;
use lunkeep_common::name::Isid;
use lunkeep_common::scsi::Lun as LunNumber;
use lunkeep_initiator::block::{BlockDevice, Io, IoError, Lun, LunConfig};
use lunkeep_initiator::cluster::claim::{
    ClaimOptions, Claimed, ClaimedConfig, DiskLayout, EvictionProof, Evidence, Mode, NodeId,
};
use lunkeep_initiator::iscsi::engine::{Config, Identity};
use lunkeep_tests::liar::{Liar, Lie};
use lunkeep_tests::process::{Outcome, TIMEOUT};
use lunkeep_tests::programs;
use lunkeep_tests::target::{Folder, Programs, Target};

pub(super) const PROGRAMS: Programs = programs!();
pub(super) const MIB: u64 = 1 << 20;
pub(super) const SIZE: u64 = 8 * MIB;
pub(super) const EXCLUSIVE: Mode = Mode::Exclusive { fence_reads: true };

pub(super) struct ClaimTarget {
    pub(super) target: Target,
    pub(super) folder: Folder,
    pub(super) portal: SocketAddr,
}

impl ClaimTarget {
    /// Two blank raw LUNs: `disk.raw` and `other.raw`.
    pub(super) fn new() -> Self {
        let folder = Folder::new();
        let disks = ["disk.raw", "other.raw"].map(|name| format!("{},size={SIZE}", folder.name(name)));
        Self::serve(folder, &disks)
    }

    pub(super) fn serve(folder: Folder, disks: &[String]) -> Self {
        let target = Target::serve(PROGRAMS, disks.iter().flat_map(|disk| ["--disk", disk]));
        Self { portal: target.portal(), target, folder }
    }

    /// Hides the metadata area, to imitate a third-party target.
    pub(super) fn foreign(self) -> Self {
        let hide = |pdu: &mut Lie| {
            if pdu.opcode() == 1 && pdu.header[32..35] == [0x12, 1, ClaimSupport::PAGE] {
                pdu.header[34] = 0xfe;
            }
        };
        Self { portal: Liar::to(self.portal, Box::new(hide), Box::new(|_| {})).portal(), ..self }
    }

    pub(super) fn url(&self, lun: u16) -> String {
        format!("iscsi://{}/{}/{lun}", self.portal, self.target.iqn())
    }

    fn lun(&self, node: u8, lun: u8) -> LunConfig {
        let name = format!("iqn.2026-11.org.example:node{node}-{}", self.portal.port()).parse().unwrap();
        let engine = Config::new(Identity { name, isid: Isid([0x80, 0, 0, 0, lun, node]) }).unwrap();
        let (portal, target) = (self.portal.to_string().parse().unwrap(), self.target.iqn().parse().unwrap());
        LunConfig::new(engine, portal, target, LunNumber::from_number(lun.into()).unwrap())
    }

    pub(super) fn config(&self, node: u8, lun: u8, mode: Mode) -> ClaimedConfig {
        let (cluster, id) = (NonZeroU16::new(0x1ee7).unwrap(), NodeId::new(node.into()).unwrap());
        ClaimedConfig {
            watch: Duration::from_millis(20),
            ..ClaimedConfig::new(self.lun(node, lun), cluster, id, mode)
        }
    }

    /// Opens LUN 0.
    pub(super) async fn open(&self, node: u8, mode: Mode, layout: DiskLayout) -> Claimed {
        let mut options = ClaimOptions::default();
        options.layout = layout;
        Claimed::open_with(self.config(node, 0, mode), options).await.unwrap()
    }

    pub(super) async fn claim(&self, node: u8, mode: Mode, layout: DiskLayout) -> Claimed {
        let claimed = self.open(node, mode, layout).await;
        claimed.acquire().await.unwrap();
        claimed
    }

    /// Claims and parks LUN 0. Returns the epoch and the exposed size.
    pub(super) async fn claim_and_park(&self, node: u8, layout: DiskLayout) -> (u32, u64) {
        let claimed = self.open(node, EXCLUSIVE, layout).await;
        let seen = (claimed.acquire().await.unwrap(), claimed.geometry().size);
        claimed.park().await.unwrap();
        claimed.close().await;
        seen
    }

    /// Opens LUN 0 without a claim.
    pub(super) async fn open_unclaimed(&self) -> Lun {
        Lun::open(self.lun(99, 0)).await.unwrap()
    }

    pub(super) fn initiator(&self, words: &[&str]) -> Outcome {
        let state = self.folder.name("operator");
        let (command, rest) =
            words.split_at(words.iter().position(|word| *word == "--").unwrap_or(words.len()));
        PROGRAMS.initiator([command, &["--state", &state], rest].concat())
    }

    pub(super) fn clear(&self) {
        self.initiator(&["pr", "register", &self.url(0), "--key", "1", "--ignore"]).expect_success();
        self.initiator(&["pr", "clear", &self.url(0), "--key", "1"]).expect_success();
    }

    pub(super) fn ctl(&self, words: &[&str]) {
        PROGRAMS.ctl(&self.target, words);
    }

    pub(super) fn grow(&self, size: u64) {
        self.ctl(&["lun", "grow", "0", &size.to_string()]);
    }

    pub(super) fn image(&self) -> Vec<u8> {
        std::fs::read(self.folder.file("disk.raw")).unwrap()
    }
}

pub(super) fn shared(incarnation: u32) -> Mode {
    Mode::Shared { incarnation }
}

pub(super) fn departure(owner: &Claimed) -> EvictionProof {
    EvictionProof::new(owner.status().borrow().key.unwrap(), Evidence::Operator { reason: "a test".into() })
}

/// Writes one block that starts with `data`.
pub(super) async fn write(device: &impl BlockDevice, offset: u64, data: &[u8]) -> Result<Bytes, IoError> {
    let mut block = data.to_vec();
    block.resize(512, 0);
    device.submit(Io::Write { offset, data: block.into(), force_unit_access: true }).await
}

pub(super) async fn read_all(device: &impl BlockDevice) -> Vec<u8> {
    device.submit(Io::Read { offset: 0, len: device.geometry().size }).await.unwrap().to_vec()
}

pub(super) async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let wait = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.expect(what);
}

/// A GPT header for a disk of `size` bytes, with only the fields that claims read.
pub(super) fn gpt_header(size: u64) -> Vec<u8> {
    [b"EFI PART".as_slice(), &[0; 24], &(size / 512 - 1).to_le_bytes()].concat()
}
