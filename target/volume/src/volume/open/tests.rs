//! Tests of opening and checking a configuration.

use super::*;
use crate::backend::file::new_file::Existing;
use crate::image::Format;
use crate::settings::model::{LunSource, ServeSpec, TargetSpec};
use crate::store::StoreError;
use crate::volume::create::child;
use crate::volume::error::PrepareError;
use crate::volume::lun::Prepared;

fn spec(folder: &Path, targets: &[(Option<&str>, &[&str])]) -> ServeSpec {
    let targets = targets.iter().map(|(name, disks)| TargetSpec {
        name: name.map(|name| name.parse().unwrap()),
        luns: disks
            .iter()
            .zip(0..)
            .map(|(disk, number)| {
                let lun = format!("{}/{disk}", folder.display()).parse().unwrap();
                (number, LunSource::Image(lun))
            })
            .collect(),
        ..TargetSpec::default()
    });
    ServeSpec { targets: targets.collect(), ..ServeSpec::default() }
}

fn error(spec: &ServeSpec) -> String {
    let opened = open_all(spec).unwrap_err().to_string();
    let checked: Vec<_> = check(spec).unwrap_err().iter().map(ToString::to_string).collect();
    assert_eq!(checked, std::slice::from_ref(&opened), "check and open report different errors");
    opened
}

fn check(spec: &ServeSpec) -> Result<(), Vec<LunError>> {
    crate::volume::open::check::check(spec, &mut Vec::new())
}

fn open_all(spec: &ServeSpec) -> Result<Prepared, LunError> {
    Prepared::open_all(spec).map(|(prepared, _)| prepared)
}

#[test]
fn identities_survive_reopening() {
    let folder = tempfile::tempdir().unwrap();
    let spec = spec(folder.path(), &[(None, &["a.raw,size=1M", "b.raw,size=1M"])]);
    check(&spec).unwrap();
    let facts = |prepared: &Prepared| {
        let target = &prepared.targets[0];
        let luns: Vec<_> =
            target.luns.values().map(|lun| (lun.naa, lun.properties().serial, lun.path.clone())).collect();
        (target.name.clone(), luns)
    };
    let first = open_all(&spec).unwrap();
    assert!(first.targets[0].luns.values().all(|lun| lun.created));
    let before = facts(&first);
    assert!(before.0.as_str().ends_with(":a"), "{}", before.0);
    assert_ne!(before.1[0].0, before.1[1].0);
    assert!(first.close().is_empty());
    drop(first);
    check(&spec).unwrap();
    let second = open_all(&spec).unwrap();
    assert!(second.targets[0].luns.values().all(|lun| !lun.created));
    assert_eq!(facts(&second), before);
}

#[test]
fn symlinked_duplicate_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("a.raw"), [0; 512]).unwrap();
    std::os::unix::fs::symlink("a.raw", folder.path().join("b.raw")).unwrap();
    let error = error(&spec(folder.path(), &[(None, &["a.raw", "b.raw"])]));
    assert!(error.contains("b.raw is given twice, as LUN 0 and as LUN 1"), "{error}");
}

#[test]
fn dry_run_fails_if_image_cannot_be_created() {
    let folder = tempfile::tempdir().unwrap();
    for (disk, part) in [
        ("a.vhd,size=3T", "to 2040 GiB"),
        ("a.vhd,size=1M,block=4096", "512-byte sectors only"),
        ("a.vhdx,size=100T", "up to 64 TiB"),
        ("a.vhdx,size=1000", "multiple of the sector size"),
        ("a.raw,size=1000", "multiple of 512"),
        ("a.qcow2,size=1M", "qcow2"),
    ] {
        let error = error(&spec(folder.path(), &[(None, &[disk])]));
        assert!(error.contains("not create") && error.contains(part), "{disk}: {error}");
    }
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    std::os::unix::fs::symlink(".", folder.path().join("same")).unwrap();
    let error = error(&spec(folder.path(), &[(None, &["a.raw,size=1M", "same/a.raw,size=1M"])]));
    assert!(error.contains("a.raw is given twice"), "{error}");
}

#[test]
fn dry_run_fails_if_state_directory_cannot_be_created() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("file"), "").unwrap();
    for name in ["file", "file/below"] {
        let state = StateLocation::Folder(folder.path().join(name));
        let spec = ServeSpec { state, ..spec(folder.path(), &[(None, &["a.raw,size=1M"])]) };
        assert!(error(&spec).contains("cannot create the state directory"));
    }
}

const A: &str = "iqn.2026-11.org.example:a";
const B: &str = "iqn.2026-11.org.example:b";

fn with_same(mut spec: ServeSpec, named: &str) -> ServeSpec {
    spec.targets[0].luns.insert(3, LunSource::SameAs(named.parse().unwrap()));
    spec
}

#[test]
fn lun_exported_by_two_targets_is_opened_once() {
    let folder = tempfile::tempdir().unwrap();
    let own = [(Some(B), &["b.raw,size=1M"][..]), (Some(A), &["a.raw,size=1M"][..])];
    let spec = with_same(spec(folder.path(), &own), "iqn.2026-11.org.example:a/0");
    check(&spec).unwrap();
    let prepared = open_all(&spec).unwrap();
    let [b, a] = &prepared.targets[..] else { panic!("two targets") };
    assert!(Arc::ptr_eq(&b.luns[&3], &a.luns[&0]));
    assert!(!Arc::ptr_eq(&b.luns[&0], &a.luns[&0]));
    let numbers: Vec<_> = prepared.port_numbers.iter().map(|(port, n)| (port.name.as_str(), n)).collect();
    assert_eq!(numbers, [(A, 1), (B, 2)]);
    // Each LUN stores the relative identifiers of only those target ports that export it.
    assert_eq!(b.luns[&0].folder.port_numbers().unwrap().iter().map(|(_, n)| n).collect::<Vec<_>>(), [2]);
    assert_eq!(a.luns[&0].folder.port_numbers().unwrap(), prepared.port_numbers);
    assert!(prepared.close().is_empty());
}

#[test]
fn invalid_same_as_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let own = [(Some(A), &["a.raw,size=1M"][..]), (Some(B), &["b.raw,size=1M"][..])];
    drop(open_all(&spec(folder.path(), &own)).unwrap());
    for named in ["iqn.2026-11.org.example:a/3", "iqn.2026-11.org.example:b/1", "iqn.2026-11.org.example:c/0"]
    {
        let error = error(&with_same(spec(folder.path(), &own), named));
        assert!(error.contains("LUN 3 of iqn.2026-11.org.example:a") && error.contains(named), "{error}");
    }
}

#[test]
fn colliding_relative_port_identifiers_are_reassigned() {
    let folder = tempfile::tempdir().unwrap();
    let (a, b) = ((Some(A), &["a.raw,size=1M"][..]), (Some(B), &["b.raw,size=1M"][..]));
    for alone in [a, b] {
        let prepared = open_all(&spec(folder.path(), &[alone])).unwrap();
        assert_eq!(prepared.port_numbers.iter().map(|(_, n)| n).collect::<Vec<_>>(), [1]);
    }
    let together = || open_all(&spec(folder.path(), &[a, b])).unwrap().port_numbers;
    let numbers = together();
    let mut found: Vec<_> = numbers.iter().map(|(_, n)| n).collect();
    found.sort_unstable();
    assert_eq!(found, [1, 2]);
    assert_eq!(together(), numbers, "the port identifiers changed on reopening");
}

#[test]
fn duplicate_serial_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    for name in ["a.raw", "b.raw"] {
        std::fs::write(folder.path().join(name), [0; 512]).unwrap();
    }
    let named = [(Some("iqn.2026-11.org.example:x"), &["a.raw,serial=S1", "b.raw,serial=S1"][..])];
    let error = error(&spec(folder.path(), &named));
    assert!(error.contains("LUN 1 of iqn.2026-11.org.example:x") && error.contains("\"S1\""), "{error}");
}

#[test]
fn duplicate_target_name_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let same = Some("iqn.2026-11.org.example:x");
    let spec = spec(folder.path(), &[(same, &["a.raw,size=1M"]), (same, &["b.raw,size=1M"])]);
    assert!(matches!(open_all(&spec), Err(LunError::Failed(PrepareError::SameName(_)))));
}

#[test]
fn failure_to_open_one_image_closes_the_others() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("a.raw"), vec![0; 1 << 20]).unwrap();
    let bad = spec(folder.path(), &[(None, &["a.raw", "missing.raw"])]);
    assert!(error(&bad).contains("missing.raw does not exist"));
    let good = spec(folder.path(), &[(None, &["a.raw"])]);
    assert!(open_all(&good).unwrap().close().is_empty());
}

#[test]
fn refused_start_creates_no_image() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("bad.vhdx"), "no image").unwrap();
    let name = Some("iqn.2026-11.org.example:x");
    let first = "a.raw,size=1M,serial=one";
    let later = [
        "missing.raw",
        "bad.vhdx",
        "b.vhdx,from=missing.vhdx",
        "no/b.raw,size=1M",
        "a.raw,size=1M",
        "b.raw,size=1M,serial=one",
    ];
    let specs = later.iter().map(|later| spec(folder.path(), &[(name, &[first, later])]));
    let shared = spec(folder.path(), &[(name, &[first]), (Some("iqn.2026-11.org.example:y"), &[])]);
    for spec in specs.chain([with_same(shared, "iqn.2026-11.org.example:x/7")]) {
        let error = error(&spec);
        assert_eq!(folder.path().read_dir().unwrap().count(), 1, "{error}");
    }
}

#[test]
fn luns_with_a_file_in_common_are_opened_in_order() {
    let folder = tempfile::tempdir().unwrap();
    let open = |disks: &[&str]| open_all(&spec(folder.path(), &[(None, disks)])).unwrap().close();
    let from = |image: &str| format!("{image},from={}", folder.path().join("a.raw").display());
    assert!(open(&["a.raw,size=1M,ro", &from("b.raw")]).is_empty());
    assert!(open(&[&from("c.raw"), "a.raw"]).is_empty());
    let shared =
        |size: &str, naa: u8| format!("d.raw,{size}ro,format=raw,naa=600000000000000000000000000000{naa}");
    assert!(open(&[&shared("size=1M,", 10), &shared("", 11)]).is_empty());
}

#[test]
fn dry_run_reports_locked_images_and_writable_parents() {
    let folder = tempfile::tempdir().unwrap();
    let own = |disks: &[&str]| spec(folder.path(), &[(None, disks)]);
    drop(open_all(&own(&["a.raw,size=1M"])).unwrap());
    let reader = open_all(&own(&["a.raw,ro"])).unwrap();
    check(&ServeSpec { state: StateLocation::Folder(folder.path().join("s")), ..own(&["a.raw,ro"]) })
        .unwrap();
    assert!(error(&own(&["a.raw"])).contains("a.raw is in use"));
    drop(reader);

    drop(open_all(&own(&["parent.vhdx,size=4M"])).unwrap());
    let [parent, path] = ["parent.vhdx", "child.vhdx"].map(|name| folder.path().join(name));
    let parents = ParentFolders::new(&[]).unwrap();
    let child = child::create(
        &path,
        Format::Vhdx,
        &parent,
        (None, None),
        &parents,
        Existing::Keep,
        (&|| false, || Ok(())),
    );
    drop(child.unwrap());
    check(&own(&["parent.vhdx,ro", "child.vhdx"])).unwrap();
    assert!(error(&own(&["parent.vhdx", "child.vhdx"])).contains("child.vhdx is based on it"));
    assert!(error(&own(&["parent.vhdx,break_children", "child.vhdx"])).contains("parent.vhdx is in use"));
}

#[test]
fn served_image_is_locked() {
    let folder = tempfile::tempdir().unwrap();
    let spec = spec(folder.path(), &[(None, &["a.raw,size=1M"])]);
    let held = open_all(&spec).unwrap();
    let error = open_all(&spec).unwrap_err().to_string();
    assert!(error.contains("a.raw is in use"), "{error}");
    drop(held);
    open_all(&spec).unwrap();
}

#[test]
fn new_image_is_not_deleted_if_its_state_directory_is_locked() {
    let folder = tempfile::tempdir().unwrap();
    let image = folder.path().join("a.raw");
    let spec: LunSettings = format!("{},size=1M", image.display()).parse().unwrap();
    let state = StateLocation::BesideImage.folder_of(&image);
    std::fs::create_dir(&state).unwrap();
    let lock = std::fs::File::create(state.join("lock")).unwrap();
    lock.lock().unwrap();
    let parents = ParentFolders::new(&[]).unwrap();
    let open = || PendingLun::alone(&spec, &parents);
    assert!(matches!(open(), Err(LunError::Failed(PrepareError::Store(StoreError::InUse { .. })))));
    assert!(image.exists());
}

#[test]
fn bad_image_or_state_is_rejected() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("bad.vhdx"), "no image").unwrap();
    let bad = spec(folder.path(), &[(None, &["bad.vhdx"])]);
    assert!(error(&bad).contains("bad.vhdx"));
    assert!(!folder.path().join("bad.vhdx.lunkeep").exists());

    let good = spec(folder.path(), &[(None, &["a.raw,size=1M"])]);
    assert!(open_all(&good).unwrap().close().is_empty());
    std::fs::write(folder.path().join("a.raw.lunkeep/identity.json"), "{}").unwrap();
    assert!(error(&good).contains("identity.json is damaged"));
}

#[test]
fn size_option_that_differs_from_existing_image_causes_warning() {
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(
        open_all(&spec(folder.path(), &[(None, &["a.raw,size=1M"])])).unwrap().notes,
        Vec::<String>::new()
    );
    let notes = open_all(&spec(folder.path(), &[(None, &["a.raw,size=2M"])])).unwrap().notes;
    assert!(notes[0].contains("1048576 bytes"), "{notes:?}");
}
