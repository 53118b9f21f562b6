//! Tests of `targets.conf`.

use std::collections::BTreeMap;

use super::*;
use crate::import::setup::Others;

fn naas(setup: &Setup) -> Vec<String> {
    let luns = setup.targets.iter().flat_map(|target| target.luns.values());
    luns.map(|lun| lun.identity.second_naa.as_ref().unwrap().to_string()).collect()
}

#[test]
fn unsupported_lines_are_refused() {
    let address = "192.0.2.0/24";
    Host::new().assert_refuses(
        TARGETS_CONF,
        &[
            (address, "192.0.2.1/24", "write 192.0.2.0/24"),
            (address, "192.0.2.1/32", "write 192.0.2.1"),
            (address, "0.0.0.0/0", "write ALL"),
            (address, "192.0.2.1 192.0.2.2", "matches no initiator"),
            (address, "host.example", "matches no initiator"),
            (address, "", "matches no initiator"),
            ("alice wonder", "alice  wonder", "exactly one space"),
            ("alice wonder", "alice wonder$1", "shell"),
            ("readonly 1", "readonly yes", "must be 0 or 1"),
            ("readonly 1", "readonly 1\nreadonly 0", "already set"),
            ("readonly 1", "incominguser bob wonder", "ignores it"),
            ("readonly 1", "params online=0", "not supported"),
            ("readonly 1", "bs-type glfs", "glfs"),
            ("readonly 1", "bs-type rbd", "skips it"),
            ("lun 5", "lun 0", "controller"),
            ("lun 5", "lun 010", "leading zeros"),
            ("write-cache off", "controller_tid 010", "leading zeros"),
            ("write-cache off", "include acl/*.conf", "matches no file"),
            ("write-cache off", "incominguser bob PLEASE_CORRECT_THE_PASSWORD", "placeholder"),
            (address, "::ffff:192.0.2.1", "write 192.0.2.1"),
            ("lun 5", "lun 16384", "highest"),
            ("block-size 4096", "block-size 2048", "512 or 4096"),
            ("write-cache off", "lun 1", "LUN 1 too"),
            ("write-cache off", "block-size 4096", "ignores it"),
            ("write-cache off", "scsi_id a19767d8-31bc-4396-a62f-3b35fd57185f", "same NAA"),
            ("write-cache off", "controller_tid 1", "id 1 too"),
            ("write-cache off", "state offline", "not ready"),
            ("write-cache off", "backing-store /x", "cannot mix"),
            ("/d.img", "/a.img", "another identity"),
            ("/a.img", "/gone.img", "does not exist"),
            ("@DIR@/a.img", "a.img", "absolute"),
            ("driver iscsi", "driver iser", "iser"),
            ("default-driver iscsi", "iSNS On", "iSNS"),
            ("default-driver iscsi", "include @DIR@/gone.conf", "no file"),
            ("default-driver iscsi", "/* open", "input:2: the comment has no end"),
            ("</target>", "", "input:4: the block has no end"),
        ],
    );
}

#[test]
fn include_handling_and_target_ids_match_tgt_admin() {
    let host = Host::new();
    let directory = host.0.path().join("conf.d");
    std::fs::create_dir(&directory).unwrap();
    for (name, text) in [
        ("1.conf", "<target iqn.c>\nbacking-store @DIR@/c.img\n</target>\ninclude @DIR@/input"),
        ("2.conf", "<target iqn.b>\nbacking-store @DIR@/b.vhdx\ncontroller_tid 7\n</target>"),
        (".3.conf", "hidden"),
    ] {
        std::fs::write(directory.join(name), host.expand(text)).unwrap();
    }
    let text =
        host.expand("include @DIR@/conf.d/*.conf\n<target iqn.a>\nbacking-store @DIR@/a.img\n</target>");
    assert_eq!(
        naas(&host.read(&text).unwrap()),
        ["3000000100000001", "3000000700000001", "3000000800000001"]
    );
    let only = |name: &str| {
        host.read_bytes(text.as_bytes(), &Selection { targets: vec![name.into()], ..super::open() })
    };
    assert_eq!(naas(&only("iqn.c").unwrap()), ["3000000800000001"]);
    assert!(only("iqn.d").unwrap_err().contains("no target iqn.d"));
}

/// `tgt-admin` treats `allow-in-use 1` as if LUN 1 were taken, so the first LUN gets the number 2.
#[test]
fn lun_numbering_reproduces_tgt_admin_allow_in_use_quirk() {
    let host = Host::new();
    let text = "<target iqn.a>\n<backing-store @DIR@/a.img>\nallow-in-use 1\n</backing-store>\n</target>";
    assert_eq!(naas(&host.read(&host.expand(text)).unwrap()), ["3000000100000002"]);
}

/// The secret comes from the target whose name sorts first.
#[test]
fn chap_user_defined_in_two_targets_gets_a_single_secret() {
    let text = "<target iqn.b>\nincominguser u second\n</target>\n<target iqn.a>\nincominguser u 'fir$t\\#'\n</target>";
    let setup = Host::new().read(text).unwrap();
    assert_eq!(setup.targets.iter().map(|it| &*it.chap.users[0].secret).collect::<Vec<_>>(), ["fir$t#"; 2]);
}

#[test]
fn rbd_store_becomes_rbd_lun() {
    let host = Host::new();
    let text = "<target iqn.a>\nbs-type rbd\nbsopts \"conf=/etc/c.conf;id=tgt\"\nbacking-store pool/image\n</target>";
    let setup = host.read(text).unwrap();
    assert_eq!(
        (setup.targets[0].luns[&1].path.to_str(), &*setup.ceph["ceph_id"]),
        (Some("rbd:pool/image"), "tgt")
    );
    host.store(&setup).unwrap();
}

#[test]
fn hints_are_left_out_and_parameters_are_converted() {
    let host = Host::new();
    let text = "iSNSServerPort 3205\n<target iqn.a>\nbacking-store @DIR@/a.img\nMaxXmitDataSegmentLength 262144\n\
                MaxConnections 65535\nMaxQueueCmd 512\nrotation_rate 1\nlbppbe 0\nparams thin_provisioning=0,la_lba=7\n\
                mode_page 8:0:18:0x10:0\nmode_page 0x1c:0:10:8\n</target>\n\
                <target iqn.b>\nbacking-store @DIR@/c.img\ndevice-type cd\n</target>";
    let setup = host.read(text).unwrap();
    let (disk, cd) = (&setup.targets[0].luns[&1], &setup.targets[1].luns[&1]);
    assert_eq!((disk.physical_block, disk.no_unmap, disk.write_through), (Some(512), true, true));
    assert!(setup.targets[0].login.is_empty());
    assert_eq!(cd.device_type, crate::device::DeviceType::Cd);
    host.store(&setup).unwrap();
}

/// Formats an option in one of several equivalent syntaxes, chosen by `style`.
fn spelled(style: u8, key: &str, value: &str) -> String {
    match style % 6 {
        0 => format!("{key} {value}\n"),
        1 => format!("\t{key} = {value}  \n"),
        2 => format!("{key}=\"{value}\" # comment\n"),
        3 => format!("{key} \\\n   {value}\n"),
        4 => format!("/* {key}\n{key} other */\n{key}\t{value}\n"),
        _ => format!("#{key} other\n{key} {value} /* comment */\n"),
    }
}

proptest! {
    #![proptest_config(seeded(32))]

    #[test]
    fn random_configs_keep_lun_numbers_and_access_rules(
        images in Just(vec!["a.img", "b.vhdx", "c.img", "d.img"]).prop_shuffle(),
        numbers in Just((1..7u16).collect::<Vec<_>>()).prop_shuffle(),
        stores in proptest::collection::vec(any::<(bool, bool)>(), 0..=4),
        addresses in proptest::sample::subsequence(vec!["192.0.2.0/24", "2001:db8::1", "ALL"], 0..=3),
        names in proptest::sample::subsequence(vec!["iqn.2026-11.org.example:a", "iqn.2026-11.org.example:b"], 0..=2),
        styles in any::<[u8; 16]>(),
    ) {
        let (host, mut styles) = (Host::new(), styles.into_iter().cycle());
        let mut line = |key, value: &str| spelled(styles.next().unwrap(), key, value);
        // Put each of `parts` in a separate `<target>` block. The parser must merge blocks with the same
        // name.
        let (mut parts, mut expected, mut unnumbered) = (vec![String::new()], BTreeMap::new(), Vec::new());
        for ((image, number), (is_numbered, read_only)) in images.iter().zip(numbers).zip(stores) {
            let mut options = line("readonly", if read_only { "1" } else { "0" });
            if is_numbered {
                options += &line("lun", &number.to_string());
                expected.insert(number, (host.0.path().join(image), read_only));
            } else {
                unnumbered.push((host.0.path().join(image), read_only));
            }
            parts.push(format!("<backing-store @DIR@/{image}>\n{options}</backing-store>\n"));
        }
        unnumbered.sort();
        for store in unnumbered {
            expected.insert((1..99).find(|number| !expected.contains_key(number)).unwrap(), store);
        }
        parts.extend(addresses.iter().map(|address| line("initiator-address", address)));
        parts.extend(names.iter().map(|name| line("initiator-name", name)));
        let setup = host.read(&format!("<target iqn.t>\n{}</target>", parts.join("</target>\n<target \"iqn.t\">\n"))).unwrap();

        let target = &setup.targets[0];
        let luns = target.luns.iter().map(|(number, lun)| (*number, (lun.path.clone(), lun.read_only)));
        prop_assert_eq!(luns.collect::<BTreeMap<_, _>>(), expected);
        if addresses.is_empty() || addresses.contains(&"ALL") {
            prop_assert_eq!((target.others, target.initiators.len()), (Others::Allow, 0));
        } else {
            let admitted = target.initiators.iter().map(|entry| entry.name.iter().chain(&entry.from).cloned().collect());
            let listed = names.iter().map(|name| vec![*name]).chain([addresses]);
            prop_assert_eq!(admitted.collect::<Vec<Vec<_>>>(), listed.collect::<Vec<_>>());
            prop_assert_eq!(target.others, Others::Deny);
        }
        prop_assert_eq!(host.store(&setup), Ok(()));
    }
}
