//! `fencing URL` simulates two nodes. Node 2 takes the LUN from node 1, whose writes then fail. The example
//! overwrites the first 4 KiB.
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use lunkeep_initiator::Options;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).ok_or("usage: fencing URL")?;
    let (node1, node2) = (Options::new(&url).node(1), Options::new(&url).node(2));

    let old = node1.acquire().await?;
    old.write_durable(0, vec![1; 4096]).await?;

    let busy = node2.acquire().await.err().ok_or("node 2 was not refused")?;
    println!("node 2: {busy}");
    let new = node2.take_over(busy.owner().ok_or(busy)?).await?;
    println!("node 2: took over; epoch {} follows {}", new.epoch(), old.epoch());
    new.write_durable(0, vec![2; 4096]).await?;

    let fenced = old.write(0, vec![1; 4096]).await.err().ok_or("node 1 was not fenced")?;
    println!("node 1: {fenced}");
    println!("the disk has the data of node {}", new.read(0, 4096).await?[0]);

    Ok(new.release().await?)
}
