//! Claims on a LUN that loses its unflushed writes at each power cut.

use std::thread;

use lunkeep_initiator::{Claim, ErrorKind};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report::long_tier;

use super::*;

const BLOCK: usize = 512;
const AREA: usize = 1 << 20;
/// A node gives up after five sessions of less than a second, which suggest that another host has its name.
const CUTS_PER_CLAIM: u64 = 2;

fn serve() -> Served {
    let folder = Folder::new();
    let disk = format!("{},size={SIZE},volatile_cache=64M", folder.name("disk.vhdx"));
    Served::start(PROGRAMS, folder, &["--disk", &disk, "--allow-faults"])
}

/// Cuts the power, which loses all unflushed blocks or half of them. Returns their number.
fn cut(served: &Served, number: u64) -> u64 {
    let probability = if number.is_multiple_of(2) { 1.0 } else { 0.5 };
    let response = served.ctl(&format!("fault power-cycle --probability {probability} --seed {number}"));
    response["lost_blocks"].as_u64().unwrap()
}

/// Makes a random change to the disk and to `model`, without a flush.
async fn change(claim: &Claim, model: &mut [u8], random: &mut Random) {
    let len = (1 + random.index(32)) * BLOCK;
    let offset = random.index((AREA - len) / BLOCK) * BLOCK;
    let (data, offset) = (&mut model[offset..][..len], offset as u64);
    match random.below(8) {
        0 => {
            data.fill(0);
            claim.write_zeroes(offset, len as u64).await.unwrap();
        }
        1 => {
            random.fill(data);
            claim.write_durable(offset, data.to_vec()).await.unwrap();
        }
        _ => {
            random.fill(data);
            claim.write(offset, data.to_vec()).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_lose_nothing_in_power_cuts() {
    let cuts = if long_tier() { 100 } else { 20 };
    let (served, mut random) = (serve(), Random::new(seed("claims_lose_nothing_in_power_cuts")));
    let (mut model, mut harmful) = (vec![0; AREA], 0);
    for round in 0..cuts / CUTS_PER_CLAIM {
        let claim = node_options(&served, if round % 2 == 0 { 1 } else { 2 }).acquire().await.unwrap();
        assert!(claim.read(0, AREA as u64).await.unwrap() == model, "after claim {round}");
        for number in round * CUTS_PER_CLAIM..(round + 1) * CUTS_PER_CLAIM {
            for _ in 0..20 {
                change(&claim, &mut model, &mut random).await;
            }
            // Keep writing while the power fails.
            let lost = thread::scope(|scope| {
                let cutting = scope.spawn(|| cut(&served, number));
                while !cutting.is_finished() {
                    let change = change(&claim, &mut model, &mut random);
                    tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(change));
                }
                cutting.join().unwrap()
            });
            harmful += u64::from(lost > 0);
            assert!(claim.read(0, AREA as u64).await.unwrap() == model, "after cut {number}");
        }
        claim.release().await.unwrap();
    }
    assert_eq!(cut(&served, 0), 0, "a released claim left unflushed writes");
    let disk = node_options(&served, 3).open().await.unwrap();
    assert!(disk.read(0, AREA as u64).await.unwrap() == model);
    println!("{harmful} of {cuts} cuts lost blocks");
    assert!(harmful >= cuts * 9 / 10, "only {harmful} cuts lost blocks");
}

/// The control for the test above.
#[tokio::test(flavor = "multi_thread")]
async fn claim_without_replay_loses_unflushed_writes_and_ends() {
    let served = serve();
    let claim = node_options(&served, 1).replay_buffer(0).acquire().await.unwrap();
    claim.write(0, vec![1; 4096]).await.unwrap();
    claim.flush().await.unwrap();
    claim.write(0, vec![2; 4096]).await.unwrap();
    assert_eq!(cut(&served, 0), 8);
    assert_eq!(claim.flush().await.unwrap_err().kind(), ErrorKind::WritesLost);
    let owner = node_options(&served, 2).acquire().await.unwrap_err().owner().unwrap();
    let next = node_options(&served, 2).take_over(owner).await.unwrap();
    assert_eq!(next.read(0, 4096).await.unwrap(), vec![1; 4096]);
}
