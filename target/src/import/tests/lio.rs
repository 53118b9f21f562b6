//! Tests of `saveconfig.json`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::*;
use crate::import::setup::{Others, Target};

fn changed(change: impl FnOnce(&mut Value)) -> String {
    let mut file = serde_json::from_str(SAVECONFIG).unwrap();
    change(&mut file);
    file.to_string()
}

#[test]
fn invalid_or_unsupported_settings_are_refused() {
    Host::new().assert_refuses(
        SAVECONFIG,
        &[
            ("\"iscsi\"", "\"loopback\"", "--target"),
            ("\"iser\": false", "\"iser\": true", "iSER"),
            ("\"block_size\": 4096", "\"block_size\": 1024", "512 or 4096"),
            ("\"block_size\": 4096", "\"pi_prot_type\": 1", "protection information"),
            ("\"alua_access_state\": 0", "\"alua_access_state\": 2", "not active"),
            ("1048576", "2097152", "truncate -s 2097152"),
            ("1048576", "524288", "set `size` to 1048576"),
            ("@DIR@/a.img", "/dev/gone", "does not exist"),
            ("@DIR@/a.img", "@DIR@/b.vhdx", "another identity"),
            ("Lab-Disk-01", "f40c9f31-1ed7-4056-8526-d0419fffffff", "same NAA"),
            ("\"write_protect\": true", "\"write_protected\": true", "`write_protected` is not supported"),
            ("\"write_protect\": true", "\"write_protect\": \"no\"", "true or false"),
            ("\"chap_password\"", "\"chap_pasword\"", "`chap_pasword`"),
            ("\"wonder\"", "\"wonder\\n\"", "control character"),
            ("\"tpg_lun\": 1", "\"tpg_lun\": 9", "maps LUN 9"),
            ("fileio/second", "fileio/third", "not defined"),
            ("\"tag\": 1", "\"tag\": 2", "can have only one"),
            ("127.0.0.1", "127.0.0.2", "would become reachable"),
            (
                "\"fabric_modules\": []",
                "\"fabric_modules\": [{\"name\": \"iscsi\", \"discovery_enable_auth\": 1}]",
                "no user",
            ),
        ],
    );
    let ramdisk = SAVECONFIG.replace("fileio", "ramdisk");
    assert!(Host::new().read(&ramdisk).unwrap_err().contains("kernel's memory"));
}

#[test]
fn tpgs_with_identical_settings_are_imported_as_one_target() {
    let host = Host::new();
    let with_second = |key: &str, value: Value| {
        host.read(&changed(|file| {
            let mut group = file["targets"][0]["tpgs"][0].clone();
            (group["tag"], group["portals"]) = (json!(2), json!([{"ip_address": "[::0]", "port": 3261}]));
            group[key] = value;
            file["targets"][0]["tpgs"].as_array_mut().unwrap().push(group);
        }))
    };
    let setup = with_second("enable", json!(true)).unwrap();
    let portals: Vec<_> = setup.portals.iter().map(|(address, tag)| format!("{address} {tag}")).collect();
    assert_eq!(portals, ["0.0.0.0:3261 2", "127.0.0.1:3260 1", "[::]:3261 2"]);
    assert_eq!(setup.targets.iter().map(|target| target.groups.len()).collect::<Vec<_>>(), [2, 1]);
    host.store(&setup).unwrap();
    assert_eq!(with_second("enable", json!(false)), host.read(SAVECONFIG));
    assert!(with_second("node_acls", json!([])).unwrap_err().contains("differ"));
}

#[test]
fn lun_size_is_imported_only_if_image_file_is_missing() {
    let setup = Host::new().read(&SAVECONFIG.replace("a.img", "new.img")).unwrap();
    assert_eq!(setup.targets[0].luns.values().map(|lun| lun.size).collect::<Vec<_>>(), [Some(1 << 20), None]);
}

/// Maps each LUN number that an initiator sees to the target's LUN number and a write-protect flag.
type View = BTreeMap<u16, (u16, bool)>;

fn view(target: &Target, name: &str, secret: Option<&str>) -> Option<View> {
    let entry = target.initiators.iter().find(|entry| entry.name.as_deref() == Some(name));
    let chap = entry.map(|entry| &entry.chap).filter(|chap| !chap.users.is_empty()).unwrap_or(&target.chap);
    (chap.users.is_empty() || chap.users.iter().any(|user| Some(&*user.secret) == secret)).then_some(())?;
    match (entry, target.others) {
        (Some(entry), _) => Some(
            entry
                .luns
                .iter()
                .flatten()
                .map(|(seen, own)| (*seen, (*own, entry.read_only.contains(seen))))
                .collect(),
        ),
        (None, Others::Deny) => None,
        (None, others) => {
            Some(target.luns.keys().map(|lun| (*lun, (*lun, others == Others::ReadOnly))).collect())
        }
    }
}

/// Generates an ACL's LUN mappings. As in LIO, each LUN is mapped at most once.
fn mapped_luns() -> impl Strategy<Value = View> {
    proptest::collection::btree_map(0..2u16, (0..4u16, any::<bool>()), 0..=2)
        .prop_map(|luns| luns.into_iter().map(|(own, (seen, protected))| (seen, (own, protected))).collect())
}

proptest! {
    #![proptest_config(seeded(64))]

    #[test]
    fn import_never_grants_more_access_than_lio(
        [demo, protected, required, has_secret] in any::<[bool; 4]>(),
        acls in proptest::collection::vec(
            (any::<bool>(), -1..=1i8, mapped_luns()),
            0..3,
        ),
    ) {
        let (host, name) = (Host::new(), |at: usize| format!("iqn.2026-11.org.example:{at}"));
        let secret = |is_set: bool, at: usize| is_set.then(|| format!("secret-{at}"));
        let text = changed(|file| {
            let group = &mut file["targets"][0]["tpgs"][0];
            group["parameters"] = json!({});
            group["attributes"] = json!({
                "generate_node_acls": u8::from(demo),
                "demo_mode_write_protect": u8::from(protected),
                "authentication": u8::from(required),
            });
            (group["chap_userid"], group["chap_password"]) = (json!("user"), json!(secret(has_secret, 3)));
            let mapped = |(seen, (own, protected)): (&u16, &(u16, bool))| {
                json!({"index": seen, "tpg_lun": own, "write_protect": protected})
            };
            group["node_acls"] = acls.iter().enumerate().map(|(at, (has_secret, own, luns))| json!({
                "node_wwn": name(at),
                "attributes": {"authentication": own},
                "chap_userid": "user",
                "chap_password": secret(*has_secret, at),
                "mapped_luns": luns.iter().map(mapped).collect::<Value>(),
            })).collect();
        });
        let setup = match host.read(&text) {
            Ok(setup) => setup,
            Err(error) => {
                prop_assert!(demo && error.contains("give it credentials"), "{}", error);
                return Ok(());
            }
        };
        for at in 0..4 {
            // Compute the access that LIO would give this initiator. Initiator 3 never has an ACL.
            let (own, required, luns) = match acls.get(at) {
                Some((has_secret, own, luns)) => {
                    (secret(*has_secret, at), if *own < 0 { required } else { *own == 1 }, Some(luns.clone()))
                }
                None => {
                    let all = View::from([(0, (0, protected)), (1, (1, protected))]);
                    (secret(has_secret, 3), required, demo.then_some(all))
                }
            };
            for offered in (0..4).map(|at| secret(true, at)).chain([None]) {
                let before = luns.clone().filter(|_| !required || own.is_some() && own == offered);
                let after = view(&setup.targets[0], &name(at), offered.as_deref());
                // With its own credentials, an initiator must have exactly the access that LIO gave it. With
                // other credentials, it may also be refused.
                prop_assert!(after == before || after.is_none() && offered != own, "{} {:?}: {:?}", at, offered, after);
            }
        }
        prop_assert_eq!(host.store(&setup), Ok(()));
    }
}
