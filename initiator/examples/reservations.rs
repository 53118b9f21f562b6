//! `reservations URL` tests a target with raw commands: one initiator port reserves the LUN, and a second one
//! preempts it. The example leaves the LUN without reservations, so do not run it on one that is in use.
#![allow(clippy::print_stdout, reason = "an example prints its results")]

use lunkeep_initiator::Options;
use lunkeep_initiator::iscsi::commands::{BasicList, Key, PersistentReserveOut, ReservationType, Transfer};

const TYPE: ReservationType = ReservationType::ExclusiveAccess;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let options = Options::new(&std::env::args().nth(1).ok_or("usage: reservations URL")?);
    let first = options.session().await?;
    let second = options.session().await?;
    for (port, key) in [(&first, 1), (&second, 2)] {
        port.ready().await?;
        port.run(&PersistentReserveOut::Register(keys(0, key))).await?;
    }
    first.run(&PersistentReserveOut::Reserve(keys(1, 0), TYPE)).await?;
    second.run(&PersistentReserveOut::Preempt(keys(2, 1), TYPE)).await?;

    // The first port learns of its fate from a unit attention, and is refused from then on.
    for _ in 0..2 {
        let read_10 = [0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];
        let completion = first.execute(&read_10, Transfer::In(4096)).await?;
        match completion.decoded_sense() {
            Some(sense) => println!("{sense}"),
            None => println!("{:?}", completion.status),
        }
    }
    Ok(second.run(&PersistentReserveOut::Clear(keys(2, 0))).await?)
}

fn keys(own: u64, other: u64) -> BasicList {
    BasicList { key: Key(own), service_action_key: Key(other), ..BasicList::default() }
}
