//! Rereads invalid lock blocks before treating them as damaged.
//!
//! SBC does not make READ atomic against COMPARE AND WRITE, so some targets return torn blocks.

use std::time::Duration;

use crate::cluster::lock::Bucket;

const REREADS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(5);

/// Reads `count` lock blocks starting at `first`, using `read(block, count)`, and rereads any that fail to
/// decode. Blocks that remain invalid are returned as read.
pub(crate) async fn read_settled<E, F>(
    first: u64,
    count: u32,
    block_len: u32,
    read: impl Fn(u64, u32) -> F,
) -> Result<Vec<u8>, E>
where
    F: Future<Output = Result<Vec<u8>, E>>,
{
    let mut data = read(first, count).await?;
    for round in 1..=REREADS {
        let blocks = data.chunks_mut(block_len.max(1) as usize).zip(first..);
        let invalid: Vec<_> = blocks.filter(|(block, _)| Bucket::decode(block).is_err()).collect();
        if invalid.is_empty() {
            break;
        }
        tokio::time::sleep(PAUSE * round).await;
        for (block, number) in invalid {
            let again = read(number, 1).await?;
            if again.len() == block.len() {
                block.copy_from_slice(&again);
            }
        }
    }
    Ok(data)
}
