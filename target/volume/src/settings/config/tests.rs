//! Configuration files, good and bad.

use std::path::PathBuf;

use lunkeep_common::name::PortalGroupTag;

use super::*;
use crate::image::{Allocation, Format};
use crate::server::config::PortalGroups;
use crate::settings::model::LunSource;
use crate::settings::spec::{Authentication, LunSpec};
use crate::store::StateLocation;
use crate::topology::access::Others;

fn fixtures(kind: &str) -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/config").join(kind);
    let mut files: Vec<_> = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

fn variable(name: &str) -> Option<String> {
    (name == "BOB_SECRET").then(|| "a secret of bob's".to_owned())
}

fn load_fixture(path: &Path) -> Result<ServeSpec, ConfigError> {
    let text = std::fs::read_to_string(path).unwrap();
    parse(path.file_name().unwrap().to_str().unwrap(), &text, path.parent().unwrap(), &variable)
}

#[test]
fn good_files_are_accepted() {
    let files = fixtures("good");
    assert!(files.len() >= 2);
    for file in files {
        load_fixture(&file).unwrap_or_else(|error| panic!("{error}"));
    }
}

#[test]
fn bad_files_match_error_snapshots() {
    let files = fixtures("bad");
    assert!(files.len() >= 20);
    for file in files {
        let error = load_fixture(&file).expect_err(&file.display().to_string()).to_string();
        // The OS error for a missing file includes the fixture directory.
        let error = error.replace(&format!("{}/", file.parent().unwrap().display()), "");
        insta::assert_snapshot!(file.file_stem().unwrap().to_str().unwrap(), error);
    }
}

fn image(lun: &LunSource) -> LunSpec {
    let LunSource::Image(image) = lun else { panic!("not an image") };
    image.image()
}

#[test]
fn file_with_every_key_is_parsed_correctly() {
    let path = fixtures("good").into_iter().find(|path| path.ends_with("full.toml")).unwrap();
    let folder = path.parent().unwrap().to_owned();
    let spec = load_fixture(&path).unwrap();
    assert_eq!(spec.state, StateLocation::Folder(folder.join("state")));
    assert!(!spec.default_portals);
    assert_eq!(spec.web.as_ref().map(|web| web.listen.to_string()).as_deref(), Some("127.0.0.1:9260"));
    assert!(spec.web.is_some_and(|web| web.token.is(b"not-a-secret-0123456789")));
    let portals: Vec<_> = spec
        .portals
        .iter()
        .map(|p| (p.listen.to_string(), p.announce.clone().map(|it| (it.host, it.port)), p.group.0))
        .collect();
    assert_eq!(
        portals,
        [
            ("0.0.0.0:3260".into(), Some(("storage.example".into(), Some(3260))), 1),
            ("[::1]:3261".into(), None, 2)
        ]
    );
    assert!(matches!(&spec.discovery, Authentication::Chap { users, mutual: Some(_) } if users.len() == 1));

    let settings = &spec.settings;
    assert_eq!((settings.offer.max_connections, settings.offer.error_recovery_level), (4, 1));
    assert_eq!(
        (settings.sessions_max, settings.session.queue_depth, settings.session_buffer_bytes),
        (64, 32, 16 << 20)
    );
    let times = [
        settings.login_timeout,
        settings.session.ping_interval,
        settings.session.ping_timeout,
        settings.drain_timeout,
    ];
    assert_eq!(times.map(|time| time.as_secs()), [5, 10, 6, 20]);

    let [cluster, open] = &spec.targets[..] else { panic!("two targets") };
    assert_eq!(cluster.name.as_ref().unwrap().as_str(), "iqn.2026-11.org.example:cluster");
    assert_eq!(cluster.alias.as_deref(), Some("Cluster disks"));
    assert_eq!(cluster.luns.keys().copied().collect::<Vec<_>>(), [0, 5]);
    let quorum = image(&cluster.luns[&0]);
    assert_eq!(quorum.path, folder.join("quorum.vhdx"));
    let create = quorum.create.unwrap();
    assert_eq!(
        (create.size, create.allocation, quorum.logical_block),
        (1 << 30, Allocation::Fixed, Some(4096))
    );
    assert!(!settings.force_aptpl);
    assert_eq!(settings.cold_reset, crate::server::config::ColdResetPolicy::Nobody);
    let data = image(&cluster.luns[&5]);
    assert_eq!(data.path, Path::new("/srv/images/data.img"));
    assert_eq!((data.format, data.read_only, data.create), (Some(Format::Raw.into()), true, None));
    assert_eq!(data.serial.as_ref().unwrap().as_str(), "DATA-0005");
    let Authentication::Chap { users, mutual: Some(mutual) } = &cluster.access.authentication else {
        panic!("mutual CHAP")
    };
    assert_eq!(users[0].secret.bytes(), b"correct horse battery");
    assert_eq!(users[1].secret.bytes(), b"a secret of bob's");
    assert_eq!((mutual.name.as_str(), mutual.secret.bytes()), ("lunkeep", &b"staple of the target"[..]));
    let maps: Vec<_> = cluster.access.entries.values().map(|entry| entry.grant.luns.clone()).collect();
    assert_eq!(maps, [None, Some([(0, 0)].into()), Some([(0, 5), (1, 0)].into())]);
    assert_eq!(cluster.access.others_in_force(), Others::Deny);

    let LunSource::SameAs(quorum) = &open.luns[&7] else { panic!("the quorum disk") };
    assert_eq!(quorum.to_string(), "iqn.2026-11.org.example:cluster/0");
    assert_ne!(open.access.others_in_force(), Others::Deny);
    assert!(
        open.portal_groups.contains(PortalGroupTag(2)) && !open.portal_groups.contains(PortalGroupTag(1))
    );
    let redirect = open.redirect.as_ref().unwrap();
    assert_eq!((redirect.to.to_string().as_str(), redirect.permanent), ("[::1]:3270", true));
    assert_eq!((&cluster.portal_groups, &cluster.redirect), (&PortalGroups::All, &None));
    assert_eq!(open.access.authentication, Authentication::None);
    assert_eq!(image(&open.luns[&0]).create.unwrap().allocation, Allocation::Dynamic);
}

#[test]
fn error_messages_do_not_reveal_inline_secrets() {
    for file in fixtures("bad").iter().filter(|path| path.to_str().unwrap().contains("/inline_secret")) {
        assert!(!load_fixture(file).unwrap_err().to_string().contains("horse"), "{}", file.display());
    }
}

#[test]
fn missing_or_oversized_file_is_reported() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("lab.toml");
    assert!(load(&path, false).unwrap_err().to_string().contains("lab.toml: cannot read"));
    std::fs::File::create(&path).unwrap().set_len(CONFIG_LEN_MAX + 1).unwrap();
    assert!(load(&path, false).unwrap_err().to_string().contains("limit"));
}

#[test]
fn truncated_input_does_not_panic() {
    let stride = if std::env::var_os("LUNKEEP_TIER").is_some_and(|tier| tier == "long") { 1 } else { 7 };
    for file in fixtures("good").iter().chain(&fixtures("bad")) {
        let text = std::fs::read_to_string(file).unwrap();
        for end in (0..text.len()).step_by(stride).filter(|&end| text.is_char_boundary(end)) {
            for text in [&text[..end], &text[end..]] {
                if let Err(error) = parse("x", text, Path::new(""), &variable) {
                    assert!(!error.to_string().is_empty());
                }
            }
        }
    }
}
