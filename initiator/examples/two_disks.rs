//! A failover daemon with two disks. Run `two_disks DATA_URL LOG_URL` on every node: the owner logs and stores a counter.
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use lunkeep_initiator::{Claim, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let urls: Vec<String> = std::env::args().skip(1).collect();
    let [data, log] = &urls[..] else { return Err("usage: two_disks DATA_URL LOG_URL".into()) };
    let standby = Options::new(data).disk(log).standby().await?;
    standby.run(tokio::signal::ctrl_c(), serve).await
}

/// Runs only while this node owns both disks.
async fn serve(claim: Claim) -> Result<(), Box<dyn std::error::Error>> {
    let [data, log] = claim.disks() else { return Err("expected two disks".into()) };
    let mut block = log.read(0, 4096).await?.to_vec();
    loop {
        let count = u64::from_le_bytes(block[..8].try_into()?).wrapping_add(1);
        block[..8].copy_from_slice(&count.to_le_bytes());
        log.write_durable(0, block.clone()).await?;
        data.write(0, block.clone()).await?;
        println!("epoch {} count {count}", claim.epoch());
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}
