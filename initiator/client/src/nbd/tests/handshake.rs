//! Option negotiation.

use super::*;

const UNSUPPORTED: u32 = (1 << 31) + 1;
const INVALID: u32 = (1 << 31) + 3;
const UNKNOWN: u32 = (1 << 31) + 6;
const TOO_BIG: u32 = (1 << 31) + 9;

#[tokio::test]
async fn opt_go_reports_export_info() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::greeted(export(&device), 3).await;
    assert_eq!(client.option(8, &[]).await, [(1, vec![])]);
    let answers = client.option(6, &info("disk", &[1, 2, 3])).await;
    // HAS_FLAGS, FLUSH, FUA, TRIM, WRITE_ZEROES, DF, MULTI_CONN.
    let size_and_flags = [&[0, 0][..], &(64 * 512_u64).to_be_bytes(), &0x01ed_u16.to_be_bytes()].concat();
    let sizes = [&[0, 3, 0, 0, 2, 0, 0, 0, 16, 0][..], &(32_u32 << 20).to_be_bytes()].concat();
    let expected = [
        (3, size_and_flags),
        (3, sizes),
        (3, b"\0\x01disk".to_vec()),
        (3, b"\0\x02a disk".to_vec()),
        (1, vec![]),
    ];
    assert_eq!(answers, expected);
    assert_eq!(client.option(7, &info("", &[])).await.len(), 3);
    client.request(0, 0, 1, 0, 512, &[]).await;
    assert_eq!(client.chunk().await, (1, 1, vec![0; 520]));
    client.request(0, 2, 2, 0, 0, &[]).await;
    assert!(client.ended().await.is_ok());
}

#[tokio::test]
async fn handshake_reports_current_size() {
    for option in [1, 6, 7] {
        let device = MemoryDevice::new(512, 64);
        device.grow(64);
        let mut client = Client::greeted(export(&device), 3).await;
        let size = if option == 1 {
            client.send_option(option, b"disk").await;
            client.read(10).await[..8].to_vec()
        } else {
            client.option(option, &info("disk", &[])).await[0].1[2..10].to_vec()
        };
        assert_eq!(size, (128 * 512_u64).to_be_bytes(), "option {option}");
    }
}

#[tokio::test]
async fn unsupported_features_not_advertised() {
    let flags = |device: MemoryDevice, read_only| {
        let export = Export { read_only, ..export(&device) };
        (export.flags(false), export.supports_allocation())
    };
    let plain = || MemoryDevice::new(512, 8);
    assert_eq!(flags(plain().with(|geometry| geometry.unmap = false), false), (0x014d, true));
    assert_eq!(flags(plain().with(|geometry| geometry.read_only = true), false), (0x010f, true));
    assert_eq!(flags(plain().without_extents(), true), (0x010f, false));
    for (block_len, fits) in [(512, true), (4096, true), (65536, true), (131_072, false), (520, false)] {
        assert_eq!(export(&MemoryDevice::new(block_len, 8)).check().is_ok(), fits, "{block_len}");
    }
}

#[tokio::test]
async fn bad_options_get_specific_errors() {
    let device = MemoryDevice::new(512, 64);
    let mut client = Client::greeted(export(&device), 3).await;
    let long = vec![0; 9000];
    let many = [text("disk"), vec![0xff, 0xff]].concat();
    let table: &[(u32, &[u8], u32)] = &[
        (4, &[], UNSUPPORTED),
        (5, &[], UNSUPPORTED),
        (11, &[], UNSUPPORTED),
        (0, &[], UNSUPPORTED),
        (0xffff_ffff, b"data", UNSUPPORTED),
        (3, b"x", INVALID),
        (8, b"x", INVALID),
        (6, b"", INVALID),
        (7, &many, INVALID),
        (7, &[0xff, 0xff, 0xff, 0xff], INVALID),
        (7, &[0, 0, 0, 1, 0xff, 0, 0], INVALID),
        (6, &long, TOO_BIG),
        // Structured replies must be negotiated first.
        (10, &contexts("", &["base:allocation"]), INVALID),
    ];
    for (option, data, error) in table {
        let answers = client.option(*option, data).await;
        assert_eq!(answers.iter().map(|answer| answer.0).collect::<Vec<_>>(), [*error], "{option} {data:?}");
    }
    assert_eq!(client.option(7, &info("other", &[])).await[0].0, UNKNOWN);
    assert_eq!(client.option(3, &[]).await, [(2, [text("disk"), b"a disk".to_vec()].concat()), (1, vec![])]);
    assert_eq!(client.option(2, &[]).await, [(1, vec![])]);
    assert!(client.ended().await.is_ok());
}

#[tokio::test]
async fn base_allocation_is_offered_only_if_device_reports_extents() {
    let device = MemoryDevice::new(512, 64);
    let context = |id: u32| [&id.to_be_bytes()[..], b"base:allocation"].concat();
    let mut client = Client::greeted(export(&device), 3).await;
    client.option(8, &[]).await;
    for queries in [&[][..], &["base:"], &["x:y", "base:allocation"]] {
        let answers = client.option(9, &contexts("disk", queries)).await;
        assert_eq!(answers, [(4, context(0)), (1, vec![])], "{queries:?}");
    }
    for queries in [&[][..], &["base:"], &["x:y"]] {
        assert_eq!(client.option(10, &contexts("disk", queries)).await, [(1, vec![])], "{queries:?}");
    }
    let set = contexts("disk", &["base:allocation"]);
    assert_eq!(client.option(10, &set).await, [(4, context(1)), (1, vec![])]);
    assert_eq!(client.option(10, &contexts("other", &[])).await[0].0, UNKNOWN);

    let mut client = Client::greeted(export(&device.without_extents()), 3).await;
    client.option(8, &[]).await;
    assert_eq!(client.option(10, &set).await, [(1, vec![])]);
}

#[tokio::test]
async fn export_selected_by_name() {
    let (first, second) = (MemoryDevice::new(512, 64), MemoryDevice::new(4096, 8));
    let second = Export { name: "3".into(), description: "another".into(), ..export(&second) };
    let exports = vec![export(&first), second];
    let limit = Duration::from_secs(60);
    let timeouts = Timeouts { handshake: limit, replies: limit };
    for (chosen, errno) in [("3", 0), ("disk", 22)] {
        let mut client = Client::among(exports.clone(), timeouts).greet(3).await;
        let listed = client.option(3, &[]).await;
        let names = [[text("disk"), b"a disk".to_vec()], [text("3"), b"another".to_vec()]];
        assert_eq!(listed, [(2, names[0].concat()), (2, names[1].concat()), (1, vec![])]);
        client.option(8, &[]).await;
        assert_eq!(client.option(10, &contexts(chosen, &["base:allocation"])).await.len(), 2);
        let answers = client.option(7, &info("3", &[])).await;
        assert_eq!(answers[0].1[2..10], (8 * 4096_u64).to_be_bytes());
        // A context selected for another export does not apply.
        assert_eq!(client.errno(0, 7, 0, 4096).await, errno, "{chosen}");
    }
}

#[tokio::test]
async fn export_name_reply_omits_padding_with_no_zeroes_flag() {
    for (flags, name, zeroes) in [(1, "disk", 124), (3, "", 0), (0, "disk", 124), (2, "disk", 0)] {
        let device = MemoryDevice::new(512, 64);
        let mut client = Client::greeted(export(&device), flags).await;
        client.send_option(1, name.as_bytes()).await;
        let answer = client.read(10 + zeroes).await;
        assert_eq!(answer[..10], [0, 0, 0, 0, 0, 0, 0x80, 0, 1, 0x6d]);
        assert!(answer[10..].iter().all(|byte| *byte == 0));
        client.request(0, 3, 7, 0, 0, &[]).await;
        assert_eq!(client.simple().await, (7, 0));
    }
    let mut client = Client::greeted(export(&MemoryDevice::new(512, 64)), 3).await;
    client.send_option(1, b"other").await;
    assert!(client.ended().await.is_ok());
}

#[tokio::test]
async fn client_with_unknown_flags_is_disconnected() {
    let client = Client::greeted(export(&MemoryDevice::new(512, 64)), 4).await;
    assert!(matches!(client.ended().await, Err(ConnectionError::Protocol(_))));
}
