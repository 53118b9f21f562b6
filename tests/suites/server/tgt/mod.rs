//! Tests our initiator against Debian's tgt and against our own target. Also runs the robustness suite's
//! scripted peer against tgt, to show that the peer sends valid iSCSI. The submodules test our `tgtd` and
//! `tgtadm`.

mod advice;
mod callers;
mod cost;
mod deviations;
mod equivalence;
mod failures;
mod front_end;
mod media;
mod options;
mod rig;
mod sharing;
mod switching;

use lunkeep_tests::content::sparse_disk;
use lunkeep_tests::foreign;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::test_name;
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::tgt::{IQN, LUN, Tgt};
use lunkeep_tests::wire::Peer;
use lunkeep_tests::{peers, programs};

const SIZE: u64 = 16 << 20;

/// Starts tgt with a sparse disk. Returns `None` if tgt is not installed.
fn serve(folder: &Folder) -> Option<Tgt> {
    if !foreign::available(&["tgtd", "tgtadm"]) {
        return None;
    }
    let disk = folder.file("disk.raw");
    sparse_disk(&disk, SIZE, &mut Random::new(seed(&test_name())));
    Some(Tgt::serve(folder.path(), &disk))
}

#[test]
#[ignore = "system tier"]
fn tgt_matches_interop_table() {
    let folder = Folder::new();
    let Some(mut tgt) = serve(&folder) else { return };
    tgt.allow_digests();
    peers::judge(programs!(), "tgt", &tgt.url());
    assert!(tgt.is_alive());
}

#[test]
#[ignore = "system tier"]
fn lunkeep_matches_interop_table() {
    let folder = Folder::new();
    let disk = format!("{},size=64M", folder.name("disk.vhdx"));
    let target = Target::serve(programs!(), ["--disk", &disk]);
    peers::judge(programs!(), "Lunkeep", &target.url(0));
    target.stop();
}

#[test]
#[ignore = "system tier"]
fn scripted_peer_works_with_tgt() {
    let folder = Folder::new();
    let Some(mut tgt) = serve(&folder) else { return };
    tgt.allow_digests();
    let lun = u8::try_from(LUN).unwrap();
    let crc = [("HeaderDigest", "CRC32C"), ("DataDigest", "CRC32C")];
    for keys in [&[][..], &crc[..1], &crc[..]] {
        let mut peer = Peer::login_with(tgt.portal(), IQN, 1, keys).unwrap();
        assert!(peer.is_ready(lun));
        let written: Vec<u8> = (0..64 * 512_u32).map(|i| i.to_le_bytes()[0] ^ 0x5a).collect();
        assert_eq!(peer.write_blocks(lun, 128, &written, 512).status, 0);
        assert_eq!(peer.read_blocks(lun, 128, 64, 512).data, written);
        let beyond = peer.read_blocks(lun, u32::MAX, 1, 512);
        assert_eq!((beyond.status, beyond.sense_code()), (2, Some((5, 0x21, 0))));
        peer.ping();
        peer.logout();
    }
    assert!(tgt.is_alive());
    let on_disk = std::fs::read(folder.file("disk.raw")).unwrap();
    assert_eq!(on_disk[128 * 512], 0x5a);
}
