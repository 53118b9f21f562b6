//! Requests and their replies.

use bytes::Bytes;
use lunkeep_common::scsi::{Asc, Sense, SenseKey, Status};

use super::*;
use crate::block::{Cause, Io, Outcome};
use crate::limits::NBD_REQUESTS_MAX;

const FUA: u16 = 1;
const NO_HOLE: u16 = 2;
const READ: u16 = 0;
const WRITE: u16 = 1;
const FLUSH: u16 = 3;
const TRIM: u16 = 4;
const CACHE: u16 = 5;
const ZERO: u16 = 6;
const STATUS: u16 = 7;

fn unmap(range: std::ops::Range<u64>) -> Io {
    Io::Unmap { ranges: std::iter::once(range).collect() }
}

#[tokio::test]
async fn data_round_trips_with_both_reply_types() {
    for structured in [false, true] {
        let device = MemoryDevice::new(512, 4096);
        let mut client = Client::ready(export(&device), structured).await;
        let data: Vec<u8> = (0..700_000_u32 / 512 * 512).map(|at| u8::try_from(at % 251).unwrap()).collect();
        let len = u32::try_from(data.len()).unwrap();
        client.request(FUA, WRITE, 1, 1024, len, &data).await;
        client.request(0, FLUSH, 2, 0, 0, &[]).await;
        for cookie in [1, 2] {
            // The requests run concurrently, so replies come in any order.
            let answered = if structured { client.chunk().await.0 } else { client.simple().await.0 };
            assert!([1, 2].contains(&answered), "{cookie}");
        }
        client.request(0, READ, 3, 1024, len, &[]).await;
        let read = if structured {
            let (cookie, kind, payload) = client.chunk().await;
            assert_eq!((cookie, kind, &payload[..8]), (3, 1, &1024_u64.to_be_bytes()[..]));
            payload[8..].to_vec()
        } else {
            assert_eq!(client.simple().await, (3, 0));
            client.read(data.len()).await
        };
        assert!(read == data);
        assert_eq!(device.content()[1024..1024 + data.len()], data);
    }
}

#[tokio::test]
async fn commands_map_to_device_requests() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), true).await;
    let table = [
        (0, FLUSH, 0, 0, vec![Io::Flush]),
        (0, READ, 512, 1024, vec![Io::Read { offset: 512, len: 1024 }]),
        (0, TRIM, 512, 1024, vec![unmap(512..1536)]),
        (FUA, TRIM, 0, 512, vec![unmap(0..512), Io::Flush]),
        (
            FUA,
            ZERO,
            0,
            512,
            vec![Io::WriteZeroes { offset: 0, len: 512, may_unmap: true, force_unit_access: true }],
        ),
        (
            NO_HOLE,
            ZERO,
            0,
            512,
            vec![Io::WriteZeroes { offset: 0, len: 512, may_unmap: false, force_unit_access: false }],
        ),
    ];
    for (flags, kind, offset, len, expected) in table {
        let before = device.log().len();
        assert_eq!(client.errno(flags, kind, offset, len).await, 0, "{kind}");
        let expected: Vec<String> = expected.iter().map(|io| format!("{io:?}")).collect();
        assert_eq!(device.log()[before..], expected);
    }
    let before = device.content();
    client.request(FUA, WRITE, 1, 512, 512, &[7; 512]).await;
    assert_eq!(client.chunk().await, (1, 0, vec![]));
    assert!(before[512..1024] != device.content()[512..1024]);
}

#[tokio::test]
async fn invalid_requests_fail_without_disconnect() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), true).await;
    let before = device.log().len();
    let size = 64 * 512;
    for (flags, kind, offset, len, errno) in [
        (0, READ, 1, 512, 22),
        (0, READ, 0, 100, 22),
        (0, READ, 0, 0, 22),
        (0, READ, size, 512, 22),
        (0, READ, u64::MAX - 511, 512, 22),
        (0, READ, 0, (32 << 20) + 512, 22),
        (0, ZERO, size - 512, 1024, 28),
        (0, TRIM, size - 512, 1024, 22),
        (0, TRIM, 100, 512, 22),
        (0, FLUSH, 512, 0, 22),
        (0, FLUSH, 0, 512, 22),
        (0, CACHE, 0, 512, 22),
        (0, 99, 0, 512, 22),
        (NO_HOLE, READ, 0, 512, 22),
        (1 << 4, ZERO, 0, 512, 22),
        (1 << 15, FLUSH, 0, 0, 22),
    ] {
        assert_eq!(client.errno(flags, kind, offset, len).await, errno, "{kind} {offset}+{len}");
    }
    // The payload of a rejected write is still consumed.
    client.request(0, WRITE, 3, size, 512, &[1; 512]).await;
    assert_eq!(client.chunk().await.2[..4], 28_u32.to_be_bytes());
    assert_eq!(device.log().len(), before, "an invalid request reached the device");
    assert_eq!(client.errno(0, READ, 0, 512).await, 0);
}

#[tokio::test]
async fn read_only_export_rejects_writes() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(Export { read_only: true, ..export(&device) }, true).await;
    client.request(0, WRITE, 3, 0, 512, &[1; 512]).await;
    assert_eq!(client.chunk().await.2[..4], 1_u32.to_be_bytes());
    assert_eq!(client.errno(0, TRIM, 0, 512).await, 1);
    assert_eq!(client.errno(0, ZERO, 0, 512).await, 1);
    assert_eq!(client.errno(0, READ, 0, 512).await, 0);
    assert_eq!(client.errno(0, FLUSH, 0, 0).await, 0);
    assert!(device.content().iter().all(|byte| *byte == 0));
}

#[tokio::test]
async fn device_errors_map_to_errno() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), true).await;
    let sense =
        |key, asc| Cause::Device { status: Status::CheckCondition, sense: Some(Sense::new(key, asc)) };
    let lost = std::io::Error::other("no network");
    for (cause, errno) in [
        (Cause::Request("too long".into()), 22),
        (Cause::ReadOnly, 1),
        (Cause::NotSupported, 95),
        (Cause::Miscompare { offset: None }, 5),
        (Cause::ReservationConflict, 1),
        (Cause::ClaimLost("another node".into()), 108),
        (Cause::Closed, 108),
        (Cause::Deadline, 5),
        (Cause::Lost(Arc::new(lost)), 5),
        (sense(SenseKey::MediumError, Asc::UNRECOVERED_READ_ERROR), 5),
        (sense(SenseKey::DataProtect, Asc::WRITE_PROTECTED), 1),
        (sense(SenseKey::DataProtect, Asc::SPACE_ALLOCATION_FAILED), 28),
        (sense(SenseKey::IllegalRequest, Asc::LBA_OUT_OF_RANGE), 22),
    ] {
        let text = cause.to_string();
        device.fail(Outcome::Unknown, cause);
        client.request(0, READ, 5, 0, 512, &[]).await;
        let (cookie, kind, payload) = client.chunk().await;
        assert_eq!((cookie, kind, &payload[..4]), (5, 0x8001, &u32::to_be_bytes(errno)[..]), "{text}");
        assert!(String::from_utf8(payload[6..].to_vec()).unwrap().contains(&text), "{text}");
    }
}

#[tokio::test]
async fn block_status_reports_holes_in_range() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), true).await;
    device
        .submit(Io::Write { offset: 4096, data: Bytes::from(vec![1; 1024]), force_unit_access: false })
        .await
        .unwrap();
    let mut status = async |flags, offset, len| {
        client.request(flags, STATUS, 1, offset, len, &[]).await;
        let (_, kind, payload) = client.chunk().await;
        assert_eq!((kind, &payload[..4]), (5, &[0, 0, 0, 1][..]));
        let word = |bytes: &[u8]| u32::from_be_bytes(bytes.try_into().unwrap());
        payload[4..].chunks(8).map(|pair| (word(&pair[..4]), word(&pair[4..]))).collect::<Vec<_>>()
    };
    assert_eq!(status(0, 0, 8192).await, [(4096, 3), (1024, 0), (3072, 3)]);
    assert_eq!(status(8, 0, 8192).await, [(4096, 3)]);
    assert_eq!(status(0, 4608, 512).await, [(512, 0)]);
    // Block status is invalid unless the context was selected.
    let mut client = Client::ready(export(&device.without_extents()), true).await;
    assert_eq!(client.errno(0, STATUS, 0, 512).await, 22);
}

#[tokio::test]
async fn each_concurrent_request_gets_exactly_one_reply() {
    let device = MemoryDevice::new(512, 4096);
    let mut client = Client::ready(export(&device), false).await;
    device.hold();
    for cookie in 0..100 {
        client.request(0, FLUSH, cookie, 0, 0, &[]).await;
    }
    while device.log().iter().filter(|line| *line == "flush").count() < 100 {
        tokio::task::yield_now().await;
    }
    device.release(100);
    let mut answered = Vec::new();
    for _ in 0..100 {
        answered.push(client.simple().await);
    }
    answered.sort_unstable();
    assert_eq!(answered, (0..100).map(|cookie| (cookie, 0)).collect::<Vec<_>>());
}

#[tokio::test]
async fn shutdown_completes_accepted_requests() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), false).await;
    device.hold();
    client.request(0, WRITE, 1, 0, 512, &[9; 512]).await;
    while !device.log().iter().any(|line| line.starts_with("write")) {
        tokio::task::yield_now().await;
    }
    client.end.cancel();
    tokio::task::yield_now().await;
    assert!(!client.served.is_finished(), "a write is under way");
    device.release(1);
    assert_eq!(client.simple().await, (1, 0));
    assert_eq!(client.stream.read(&mut [0; 1]).await.unwrap(), 0, "the server closed");
    assert!(client.ended().await.is_ok());
    assert_eq!(device.content()[..512], [9; 512]);
}

#[tokio::test]
async fn disconnect_keeps_complete_write_and_discards_partial_write() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), false).await;
    client.request(0, WRITE, 1, 0, 512, &[9; 512]).await;
    client.request(0, WRITE, 2, 512, 1024, &[8; 512]).await;
    assert!(matches!(client.ended().await, Err(ConnectionError::Io(_))));
    assert_eq!(device.content()[..512], [9; 512]);
    assert!(device.content()[512..].iter().all(|byte| *byte == 0));
}

#[tokio::test]
async fn queued_writes_of_a_disconnected_client_are_dropped() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::ready(export(&device), false).await;
    let before = device.log().len();
    device.hold();
    let most = NBD_REQUESTS_MAX as usize;
    for cookie in 0..most as u64 {
        client.request(0, FLUSH, cookie, 0, 0, &[]).await;
    }
    // This write stays in the socket, because the request limit is reached.
    client.request(0, WRITE, 999, 0, 512, &[1; 512]).await;
    while device.log().len() < before + most {
        tokio::task::yield_now().await;
    }
    let Client { stream, served, .. } = client;
    drop(stream);
    device.release(most + 1);
    assert!(served.await.unwrap().is_err());
    assert_eq!(device.log().len(), before + most);
    assert!(device.content().iter().all(|byte| *byte == 0));
}
