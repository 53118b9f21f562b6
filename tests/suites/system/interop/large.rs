//! The largest disk: a dynamic VHDX of 64 TiB is served promptly, without loading its whole block table.

use std::time::Instant;

use lunkeep_tests::programs;
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::{self, test_name};
use lunkeep_tests::target::{Folder, Target};
use lunkeep_tests::wire::{Answer, Peer};

/// Memory limit of `serve` for one disk of any size and one session with random I/O.
const MEMORY: u64 = 96 << 20;

/// Repeats a command that got THIN PROVISIONING SOFT THRESHOLD REACHED, as on a host with little free space.
fn retry_on_soft_threshold(mut command: impl FnMut() -> Answer) -> Answer {
    let answer = command();
    if answer.sense_code() == Some((6, 0x38, 7)) { command() } else { answer }
}

#[test]
fn huge_vhdx_uses_bounded_memory() {
    const BLOCK: u64 = 512;
    const BLOCKS: u64 = (64 << 40) / BLOCK;
    let folder = Folder::new();
    let image = folder.name("large.vhdx");
    let mut lines = "dynamic VHDX of 64 TiB\n".to_owned();
    let mut random = Random::new(seed(&test_name()));
    let places: Vec<(u64, u8)> = (0..400_u64)
        .map(|number| if number < 2 { number * (BLOCKS - 8) } else { random.below(BLOCKS / 8) * 8 })
        .map(|lba| (lba, lba.to_le_bytes().iter().fold(1, |sum: u8, byte| sum.rotate_left(1) ^ byte)))
        .collect();
    for (what, disk) in [("created and served", format!("{image},size=64T")), ("served again", image.clone())]
    {
        let start = Instant::now();
        let mut target = Target::serve(programs!(), ["--disk", &disk]);
        let mut peer = Peer::login(target.portal(), &target.iqn(), 1);
        let took = start.elapsed();
        assert!(peer.is_ready(0));
        for (lba, value) in &places {
            if what == "created and served" {
                let answer = retry_on_soft_threshold(|| peer.write16(0, *lba, &[*value; 4096], 512));
                assert_eq!(answer.status, 0, "write at {lba:#x}: {:?}", answer.sense_code());
            }
        }
        for (lba, value) in &places {
            let answer = retry_on_soft_threshold(|| peer.read16(0, *lba, 8, 512));
            assert_eq!(answer.data, [*value; 4096], "read at {lba:#x}");
        }
        let peak = target.daemon().peak_memory();
        lines += &format!(
            "  {what}: first login after {} ms, at most {} MiB of memory\n",
            took.as_millis(),
            peak >> 20
        );
        assert!(peak <= MEMORY, "{what}: {} MiB", peak >> 20);
        peer.logout();
        target.stop();
    }
    programs!().target(["image", "check", &image]).expect_success();
    report::table("large", &lines);
}
