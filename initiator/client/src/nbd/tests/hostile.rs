//! Misbehaving clients.

use proptest::prelude::*;
use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::limits::{NBD_OPTIONS_MAX, NBD_REQUESTS_MAX};

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Sends `bytes`, discards the replies, and waits for the connection to end.
async fn send_raw(mut client: Client, bytes: &[u8]) -> Result<(), ConnectionError> {
    let (mut reader, mut writer) = tokio::io::split(client.stream);
    let reading = tokio::spawn(async move { tokio::io::copy(&mut reader, &mut tokio::io::sink()).await });
    // The server may have closed already.
    drop(writer.write_all(bytes).await);
    drop(writer.shutdown().await);
    let ended = tokio::time::timeout(Duration::from_secs(60), &mut client.served).await;
    drop(reading.await);
    ended.expect("the server hung").unwrap()
}

/// Random mixtures of protocol messages and garbage.
fn messages() -> impl Strategy<Value = Vec<u8>> {
    let lengths = prop_oneof![0_u32..600, Just(u32::MAX), Just(1 << 25), any::<u32>()];
    let bytes = proptest::collection::vec(any::<u8>(), 0..600);
    let option = (0_u32..13, lengths.clone(), bytes.clone()).prop_map(|(option, len, data)| {
        [&OPTION_MAGIC.to_be_bytes()[..], &option.to_be_bytes(), &len.to_be_bytes(), &data].concat()
    });
    let go = Just([&OPTION_MAGIC.to_be_bytes()[..], &[0, 0, 0, 7, 0, 0, 0, 6, 0, 0, 0, 0, 0, 0]].concat());
    let request = (any::<u16>(), 0_u16..10, any::<u64>(), lengths, bytes.clone()).prop_map(
        |(flags, kind, offset, len, data)| {
            let (magic, cookie) = (0x2560_9513_u32.to_be_bytes(), 5_u64.to_be_bytes());
            let head = [&magic[..], &(flags & 0x1f).to_be_bytes(), &kind.to_be_bytes(), &cookie].concat();
            [&head[..], &(offset % 40_000 / 256 * 256).to_be_bytes(), &len.to_be_bytes(), &data].concat()
        },
    );
    proptest::collection::vec(prop_oneof![option, go, request, bytes], 0..12).prop_map(|all| all.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn random_input_ends_without_panic(bytes in messages(), go in any::<bool>()) {
        block_on(async {
            let device = MemoryDevice::new(512, 64);
            let client = if go {
                Client::ready(export(&device), true).await
            } else {
                Client::greeted(export(&device), 3).await
            };
            drop(send_raw(client, &bytes).await);
        });
    }
}

#[tokio::test]
async fn endless_negotiation_is_disconnected() {
    let mut client = Client::greeted(export(&MemoryDevice::new(512, 64)), 3).await;
    for _ in 0..NBD_OPTIONS_MAX {
        client.option(99, &[]).await;
    }
    assert!(matches!(client.ended().await, Err(ConnectionError::Protocol(_))));
}

#[tokio::test]
async fn silent_client_times_out() {
    let timeouts = Timeouts { handshake: Duration::from_millis(10), replies: Duration::from_secs(60) };
    let mut client = Client::with_timeouts(export(&MemoryDevice::new(512, 64)), timeouts);
    assert!(matches!((&mut client.served).await.unwrap(), Err(ConnectionError::Slow)));
}

#[tokio::test]
async fn request_limit_applies_backpressure() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), false).await;
    let before = device.log().len();
    device.hold();
    let most = NBD_REQUESTS_MAX as usize;
    for cookie in 0..most as u64 + 50 {
        client.request(0, 3, cookie, 0, 0, &[]).await;
    }
    while device.log().len() < before + most {
        tokio::task::yield_now().await;
    }
    for _ in 0..1000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(device.log().len(), before + most, "no more are under way");
    device.release(most + 50);
    for _ in 0..most + 50 {
        assert_eq!(client.simple().await.1, 0);
    }
}

#[tokio::test]
async fn client_that_stops_reading_is_throttled_and_cannot_block_shutdown() {
    let device = MemoryDevice::new(512, 1 << 16);
    let timeouts = Timeouts { handshake: Duration::from_secs(60), replies: Duration::from_millis(10) };
    let mut client = Client::with_timeouts(export(&device), timeouts).greet(3).await;
    client.option(7, &info("", &[])).await;
    // The pipe holds 64 KiB, and two replies of 32 MiB exhaust the client's byte limit.
    for cookie in 0..3 {
        client.request(0, 0, cookie, 0, 32 << 20, &[]).await;
    }
    while device.log().iter().filter(|line| line.starts_with("read")).count() < 2 {
        tokio::task::yield_now().await;
    }
    for _ in 0..1000 {
        tokio::task::yield_now().await;
    }
    assert_eq!(device.log().iter().filter(|line| line.starts_with("read")).count(), 2);
    client.end.cancel();
    assert!((&mut client.served).await.unwrap().is_ok());
}

#[tokio::test]
async fn oversized_write_is_discarded() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), false).await;
    let len = (32 << 20) + 512;
    client.request(0, 1, 1, 0, len, &vec![1; len as usize]).await;
    assert_eq!(client.simple().await, (1, 22));
    client.request(0, 3, 2, 0, 0, &[]).await;
    assert_eq!(client.simple().await, (2, 0));
}
