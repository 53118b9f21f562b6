//! Tests of address parsing and SendTargets responses.

use proptest::prelude::{Strategy, any, prop_oneof};

use super::*;

pub(in crate::text) fn any_portal() -> impl Strategy<Value = TargetAddress> {
    let host =
        prop_oneof![any::<IpAddr>().prop_map(|ip| ip.to_string()), "[a-z][a-z0-9._-]{0,20}", "fe80::1%eth0"];
    (host, 1..=u16::MAX, any::<Option<u16>>()).prop_map(|(host, port, tag)| TargetAddress {
        host,
        port,
        portal_group: tag.map(PortalGroupTag),
    })
}

#[test]
fn addresses_round_trip() {
    let cases = [
        ("192.0.2.1", "192.0.2.1", 3260, None, "192.0.2.1:3260"),
        ("192.0.2.1:860,1", "192.0.2.1", 860, Some(1), "192.0.2.1:860,1"),
        (
            "storage.example.org,65535",
            "storage.example.org",
            3260,
            Some(65535),
            "storage.example.org:3260,65535",
        ),
        ("[2001:db8::1]", "2001:db8::1", 3260, None, "[2001:db8::1]:3260"),
        ("[fe80::1%eth0]:3261,2", "fe80::1%eth0", 3261, Some(2), "[fe80::1%eth0]:3261,2"),
    ];
    for (text, host, port, tag, written) in cases {
        let address: TargetAddress = text.parse().unwrap();
        let expected = TargetAddress { host: host.into(), port, portal_group: tag.map(PortalGroupTag) };
        assert_eq!(address, expected, "{text}");
        assert_eq!(address.to_string(), written);
        assert_eq!(written.parse::<TargetAddress>().unwrap(), expected);
    }
}

#[test]
fn malformed_addresses_are_rejected() {
    for text in [
        "",
        ":3260",
        "a:0",
        "a:65536",
        "a:x",
        "a,x",
        "a,70000",
        "a,1,2",
        "[::1",
        "[::1]3260",
        "2001:db8::1",
        "a b",
    ] {
        assert!(text.parse::<TargetAddress>().is_err(), "{text:?}");
    }
}

proptest::proptest! {
    #![proptest_config(crate::config::seeded::config())]

    #[test]
    fn random_addresses_round_trip(portal in any_portal(), ip: IpAddr, port: u16) {
        let text = portal.to_string();
        assert_eq!(text.parse().as_ref(), Ok(&portal));
        assert_eq!(HostPort::parse(&text).unwrap().into_portal(), Some(portal));
        let socket = SocketAddr::new(ip, port);
        assert_eq!(HostPort::parse(&socket.to_string()).unwrap().into_socket(1), Some(socket));
        assert_eq!(HostPort::parse(&ip.to_string()).unwrap().into_socket(port), Some(socket));
    }

    #[test]
    fn nonstandard_target_names_round_trip_in_send_targets_response(name in crate::name::tests::any_name()) {
        let targets = vec![DiscoveredTarget { name, addresses: vec![] }];
        let pairs = Pairs::decode(&encode_listing(&targets).encode()).unwrap();
        assert_eq!(decode_listing(&pairs).unwrap().targets, targets);
    }
}

#[test]
fn listen_address_must_be_numeric() {
    let socket = |text| HostPort::parse(text).unwrap().into_socket(1).map(|address| address.to_string());
    assert_eq!(socket("[fe80::1%2]:0").as_deref(), Some("[fe80::1%2]:0"));
    assert_eq!((socket("example.org"), socket("127.0.0.1:1,2")), (None, None));
}

fn listing(text: &str) -> Result<Listing, ListingError> {
    decode_listing(&Pairs::decode(text.as_bytes()).unwrap())
}

#[test]
fn send_targets_addresses_are_grouped_by_target() {
    let text = "TargetName=iqn.2026-11.org:a\0TargetAddress=a:1,1\0TargetName=iqn.2026-11.org:b\0\
                TargetName=iqn.2026-11.org:a\0TargetAddress=[::1]:2,2\0";
    let Listing { targets, .. } = listing(text).unwrap();
    assert_eq!(targets.len(), 2);
    assert_eq!(targets[0].addresses.len(), 2);
    assert_eq!(targets[1].addresses, []);
    let pairs = encode_listing(&targets);
    assert_eq!(decode_listing(&pairs), Ok(Listing { targets, unreadable: vec![] }));
}

#[test]
fn malformed_send_targets_entries_are_skipped() {
    let text = "TargetName=iqn.2026-11.org:disk\t1\0TargetAddress=b:1,1\0TargetName=iqn.2026-11.org:a\0\
                TargetAddress=a b:1,1\0TargetAddress=a:1,1\0";
    let Listing { targets, unreadable } = listing(text).unwrap();
    assert_eq!(targets.len(), 1);
    assert_eq!(targets[0].name.as_str(), "iqn.2026-11.org:a");
    assert_eq!(targets[0].addresses, ["a:1,1".parse().unwrap()]);
    assert!(matches!(unreadable[..], [UnreadableEntry::Name(_), UnreadableEntry::Address(_)]));
}

#[test]
fn target_is_omitted_if_all_its_addresses_are_malformed() {
    let text = "TargetName=iqn.2026-11.org:a\0TargetAddress=a b:1,1\0TargetName=iqn.2026-11.org:b\0";
    let Listing { targets, unreadable } = listing(text).unwrap();
    let names: Vec<&str> = targets.iter().map(|target| target.name.as_str()).collect();
    assert_eq!((names, unreadable.len()), (vec!["iqn.2026-11.org:b"], 1));
}

#[test]
fn send_targets_response_with_unexpected_key_is_rejected() {
    assert!(matches!(listing("TargetAddress=a:1,1\0"), Err(ListingError::NoTarget { .. })));
    assert!(matches!(listing("SendTargets=All\0"), Err(ListingError::Key { .. })));
    let other = listing("TargetName=a\0TargetAlias=b\0TargetAddress=c:1,1\0").unwrap();
    assert_eq!(other.targets[0].addresses.len(), 1);
    assert_eq!(other.unreadable, [UnreadableEntry::Key("TargetAlias".into())]);
    assert_eq!(listing(""), Ok(Listing::default()));
}
