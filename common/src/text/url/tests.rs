//! Tests of libiscsi's URL forms and our extensions.

use proptest::prelude::*;

use super::*;
use crate::config::seeded;
use crate::text::address::tests::any_portal;
use crate::text::{escape, redact};

#[test]
fn user_and_password_are_split_as_in_libiscsi() {
    for (credentials, user, password) in [
        ("me@", Some("me"), None),
        ("me%s%e@cret@", Some("me"), Some("s%e@cret")),
        ("me:se:c?ret@", Some("me"), Some("se:c?ret")),
        ("me%a/b+c/1@", Some("me"), Some("a/b+c/1")),
        ("me:1/b/2?c@", Some("me"), Some("1/b/2?c")),
        ("me%%41@", Some("me"), Some("%41")),
        ("iqn.2026-11.org:a%s@", Some("iqn.2026-11.org:a"), Some("s")),
        ("iqn.1993-08.org.debian:01:5f3c@", Some("iqn.1993-08.org.debian:01:5f3c"), None),
        ("", None, None),
        ("@", None, None),
        ("%@", None, None),
        ("me%@", None, None),
    ] {
        let url = parse(&format!("iscsi://{credentials}host/iqn.2026-11.org:disk/7")).unwrap();
        assert_eq!((url.user.as_deref(), url.password.as_deref()), (user, password), "{credentials}");
        assert_eq!(format!("{url:?}"), "\"iscsi://host:3260/iqn.2026-11.org:disk/7\"");
    }
}

#[test]
fn alternative_url_forms_parse() {
    for (text, normal) in [
        ("h:860,1/iqn.2026-11.org%3aA/0", "h:860/iqn.2026-11.org:A/0"),
        ("h,1/iqn.PC 79/+007", "h:3260/iqn.PC%2079/7"),
        ("u@h/a@b%/0?\r\n", "h:3260/a%40b%25/0"),
        ("[fe80::1%eth0]/t/300", "[fe80::1%eth0]:3260/t/16684"),
        ("::1/t/16684", "[::1]:3260/t/16684"),
        ("::1:13260/t/0x012c000000000000", "[::1]:13260/t/0x012c000000000000"),
    ] {
        let url = parse(&format!("iscsi://{text}")).unwrap();
        assert_eq!(format(&url.portal, url.target.as_given(), url.lun), format!("iscsi://{normal}"));
    }
    for text in
        ["h:860", "h:860,1", "iscsi://h:860", "iscsi://h:860/", "iscsi://h:860/t", "iscsi://h:860/t/0"]
    {
        assert_eq!(portal(text).unwrap().to_string(), "h:860");
        assert_eq!(discovery(text).unwrap().portal.to_string(), "h:860");
    }
    let url = discovery("iscsi://u%a/b@h?target_user=t").unwrap();
    assert_eq!((url.password.as_deref(), url.arguments.target_user.as_deref()), (Some("a/b"), Some("t")));
}

#[test]
fn query_arguments_parse() {
    let query =
        "new=1&header_digest=crc32c&data_digest=none&auth=sha-256&target_user=t&target_password=a@b/c/1&d";
    let expected = Arguments {
        target_user: Some("t".into()),
        target_password: Some("a@b/c/1".into()),
        header_digest: Some(true),
        data_digest: Some(false),
        auth: Some(7),
        unknown: vec!["new".into(), "...".into()],
    };
    let url = parse(&format!("iscsi://u%p@h/t/0?{query}")).unwrap();
    assert!(url.arguments == expected && url.portal.host == "h");
}

#[test]
fn parse_errors_do_not_reveal_passwords() {
    for (url, cause) in [
        ("http://host/t/0", "not of the form"),
        ("iser://host/t/0", "iSER"),
        ("iscsi://host/t/0?iser", "iSER"),
        ("iscsi://host/t/0?force_usn=1", "force_usn"),
        ("iscsi://host/t/0?auth=hunter2", "md5"),
        ("iscsi://host/t/0?data_digest", "crc32c"),
        ("iscsi://host", "not of the form"),
        ("iscsi://host/t", "not of the form"),
        ("iscsi://host/t/x", "LUN"),
        ("iscsi://host/t/65536", "LUN"),
        ("iscsi://host//0", "target name"),
        ("iscsi://host/a%0a/0", "target name"),
        ("iscsi://host:0/t/0", "host:0"),
        ("iscsi://host:99999/t/0", "host:99999"),
        ("iscsi://::1:3260/t/0", "brackets"),
        ("iscsi:///t/0", "portal"),
        ("iscsi://me%hunter2@ho st/t/0", "ho st"),
        ("iscsi://me%hunter2/t/0", "an @"),
        ("iscsi://me:hunter2/t/0", "me:..."),
        ("iscsi://me:1/hunter2@host/0", "not of the form"),
        ("iscsi://me%a@hunter2 b/c/d@host", "not of the form"),
        ("iscsi://iqn.2026-11.org:a:hunter2!@host/t/0", "as the CHAP user"),
        ("iscsi://host?target_password=hunter2@host/t/0", "not of the form"),
    ] {
        let error = parse(url).unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("hunter2"), "{url}: {error}");
    }
    assert!(portal("iscsi://me%hunter2@host").unwrap_err().to_string().contains("no credentials"));
}

proptest! {
    #![proptest_config(seeded::config())]

    #[test]
    fn urls_round_trip(
        portal in any_portal(),
        target in crate::name::tests::any_name(),
        lun in prop_oneof![(0..=Lun::NUMBER_MAX).prop_map(|n| Lun::from_number(n).unwrap()), any::<u64>().prop_map(Lun)],
        password in "[ -~]{1,16}",
    ) {
        let text = format(&portal, target.as_given(), lun);
        let url = parse(&text).unwrap();
        assert_eq!(url.portal, TargetAddress { portal_group: None, ..portal.clone() });
        assert_eq!((url.target.as_given(), url.lun), (target.as_given(), lun));
        assert_eq!(super::portal(&portal.to_string()).unwrap(), url.portal);
        assert_eq!(super::lun(&lun.to_string()), Some(lun));
        let with_password = parse(&text.replacen("//", &format!("//me%{password}@"), 1)).unwrap();
        assert_eq!(with_password.password, Some(password));
        assert_eq!(Url { user: None, password: None, ..with_password }, url);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..seeded::config() })]

    #[test]
    fn redaction_hides_whole_password(
        pattern in r"(iqn\.2026-11\.org)?(X|X|X|[@%:\[\] 1?/\n]){1,12}",
        portal in r"host|host:3260|\[fe80::1\]:3260",
    ) {
        // Replace each X with a unique letter, so that any leaked part of the password can be detected.
        let credentials: String =
            pattern.chars().zip('\u{4e00}'..).map(|(c, unique)| if c == 'X' { unique } else { c }).collect();
        let url = format!("iscsi://{credentials}@{portal}/iqn.2026-11.org:disk/0");
        let password = parse(&url).ok().and_then(|url| url.password).unwrap_or_default();
        for shown in [redact_argument(&url), redact(&escape(format!("cannot open {url}: refused")))] {
            assert!(!shown.contains(|c: char| !c.is_ascii() && password.contains(c)), "{url}: {shown}");
        }
    }
}
