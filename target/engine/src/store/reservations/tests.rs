//! The reservation record on disk: round trips, damage detection and power cuts.

use super::*;
use crate::store::files::HostFiles;
use crate::store::record::tests::VolatileFiles;

fn nexus(number: u8) -> Nexus {
    Nexus {
        initiator: InitiatorPort {
            name: format!("iqn.2026-11.org:node{number}").parse().unwrap(),
            isid: Isid([0x80, 0, 0, 0, 1, number]),
        },
        target: TargetPort { name: "iqn.2026-11.org:t".parse().unwrap(), portal_group: PortalGroupTag(1) },
        relative_target_port: 1,
    }
}

/// A record of `count` registrations, reserved by the last.
fn record(count: u8, kind: ReservationType) -> Record {
    let registrations = (0..count)
        .map(|n| (nexus(n), Registration { key: Key(u64::MAX - u64::from(n)), all_target_ports: n == 1 }));
    let registrations: std::collections::BTreeMap<_, _> = registrations.collect();
    let reservation = registrations.keys().last().map(|nexus| Reservation::new(kind, nexus));
    Record { generation: count.into(), activate_persist: true, registrations, reservation, lost: false }
}

fn naa() -> Naa {
    Naa::from_random([1; 8])
}

fn path() -> PathBuf {
    "/s/reservations.json".into()
}

#[test]
fn all_reservation_types_round_trip() {
    let folder = tempfile::tempdir().unwrap();
    let path = file_in(folder.path());
    let mut file = RecordFile::new(HostFiles, path.clone(), naa());
    let (empty, mut ticket) = file.load().unwrap();
    assert_eq!((empty, ticket), (Record::default(), Version(0)));
    let kinds = ReservationType::ALL.map(|kind| record(3, kind));
    for record in kinds.into_iter().chain([Record { generation: 9, ..Record::default() }]) {
        ticket = file.swap(ticket, &record).unwrap();
        let found = RecordFile::new(HostFiles, path.clone(), naa()).load().unwrap();
        assert_eq!(found, (record, ticket));
    }
}

#[test]
fn record_with_maximum_registrations_round_trips() {
    let mut largest = Record::default();
    for number in 0..crate::limits::REGISTRATIONS_MAX {
        let name = format!("iqn.2026-11.org:{number:0>207}").parse().unwrap();
        let mut nexus = Nexus { initiator: InitiatorPort { name, isid: Isid::default() }, ..nexus(0) };
        nexus.target.name = format!("iqn.2026-11.org:{:0>207}", "t").parse().unwrap();
        largest.registrations.insert(nexus, Registration { key: Key(u64::MAX), all_target_ports: true });
    }
    let folder = tempfile::tempdir().unwrap();
    let path = file_in(folder.path());
    RecordFile::new(HostFiles, path.clone(), naa()).swap(Version(0), &largest).unwrap();
    assert_eq!(RecordFile::new(HostFiles, path, naa()).load().unwrap().0, largest);
}

#[test]
fn compare_and_swap_rejects_stale_version() {
    let folder = tempfile::tempdir().unwrap();
    let mut file = RecordFile::new(HostFiles, file_in(folder.path()), naa());
    let first = file.swap(Version(0), &record(1, ReservationType::WriteExclusive)).unwrap();
    let error = file.swap(Version(0), &Record::default()).unwrap_err();
    assert!(matches!(error, LunStateError::Replaced { expected: 0, found: 1 }));
    assert_eq!(file.load().unwrap(), (record(1, ReservationType::WriteExclusive), first));
}

#[test]
fn record_of_another_lun_counts_as_damaged() {
    let folder = tempfile::tempdir().unwrap();
    let path = file_in(folder.path());
    RecordFile::new(HostFiles, path.clone(), naa()).swap(Version(0), &Record::default()).unwrap();
    let error = RecordFile::new(HostFiles, path, Naa::from_random([2; 8])).load().unwrap_err();
    assert!(matches!(error, LunStateError::Damaged { .. }), "{error}");
}

#[test]
fn corrupt_record_fails_to_load_but_can_be_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let path = file_in(folder.path());
    let old = record(2, ReservationType::WriteExclusive);
    RecordFile::new(HostFiles, path.clone(), naa()).swap(Version(0), &old).unwrap();
    let whole = std::fs::read(&path).unwrap();
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x20;
        for bytes in [&bytes[..], &whole[..at]] {
            // Use a new file, because ext4 writes a truncated one to disk when it is closed.
            std::fs::remove_file(&path).unwrap();
            std::fs::write(&path, bytes).unwrap();
            match RecordFile::new(HostFiles, path.clone(), naa()).load() {
                Err(LunStateError::Damaged { .. }) => {}
                // The flip only respelled the header's JSON, so the record is unchanged.
                Ok((found, _)) => assert_eq!(found, old, "byte {at}"),
                Err(error) => assert!(matches!(error, LunStateError::Store(_)), "byte {at}: {error}"),
            }
        }
    }
    std::fs::write(&path, &whole[..whole.len() / 2]).unwrap();
    let mut file = RecordFile::new(HostFiles, path, naa());
    assert!(file.load().is_err());
    let new = record(1, ReservationType::ExclusiveAccess);
    let ticket = file.swap(Version(0), &new).unwrap();
    assert_eq!(file.load().unwrap(), (new, ticket));
}

#[test]
fn record_with_invalid_fields_is_rejected() {
    let good = Kept::new(naa(), 1, &record(2, ReservationType::WriteExclusive));
    assert!(good.to_record().is_ok());
    let broken: [fn(&mut Kept); 8] = [
        |kept| kept.registrations[0].key = "0x0".into(),
        |kept| kept.registrations[0].key = "17".into(),
        |kept| kept.registrations[0].isid = "0x1000000000000".into(),
        |kept| kept.registrations[0].initiator = "no\nbody".into(),
        |kept| kept.registrations[1] = kept.registrations[0].clone(),
        |kept| kept.reservation.as_mut().unwrap().kind = 2,
        |kept| kept.reservation.as_mut().unwrap().holder = Some(2),
        |kept| kept.reservation.as_mut().unwrap().holder = None,
    ];
    for (number, breaks) in broken.into_iter().enumerate() {
        let mut kept = good.clone();
        breaks(&mut kept);
        assert!(kept.to_record().is_err(), "{number}");
    }
}

/// Saves five records, cutting the power before each file operation in turn. With `failure`, each earlier
/// operation also fails once in turn. Returns the invalid states that a restart found.
fn cut_everywhere(failure: bool, without: Option<&'static str>) -> Vec<String> {
    let records = [1, 2, 3, 4, 5].map(|count| record(count, ReservationType::WriteExclusiveRegistrantsOnly));
    let mut faults = Vec::new();
    for cut in 0..=36 {
        for failure in if failure { 1..cut } else { 0..1 } {
            for names_survived in [false, true] {
                let files = VolatileFiles::with_cut(cut, Some(failure), without);
                let mut file = RecordFile::new(files, path(), naa());
                let mut ticket = Version::default();
                // The last acknowledged record, and those attempted since.
                let (mut answered, mut tried) = (Record::default(), Vec::new());
                for record in &records {
                    tried.push(record.clone());
                    if let Ok(next) = file.swap(ticket, record) {
                        (ticket, answered) = (next, record.clone());
                        tried.clear();
                    }
                }
                let files = file.files.after_power_cut(names_survived);
                match RecordFile::new(files, path(), naa()).load() {
                    Ok((found, _)) if found == answered || tried.contains(&found) => {}
                    other => faults.push(format!("cut {cut}, {failure} fails, {names_survived}: {other:?}")),
                }
            }
        }
    }
    faults
}

#[test]
fn power_cut_keeps_acknowledged_record() {
    assert_eq!(cut_everywhere(false, None), Vec::<String>::new());
}

#[test]
fn reservation_record_survives_io_error_followed_by_power_cut() {
    assert_eq!(cut_everywhere(true, None), Vec::<String>::new());
}

#[test]
fn negative_control_skipped_file_sync_damages_record() {
    assert_ne!(cut_everywhere(false, Some("sync_file")), Vec::<String>::new());
}

/// Negative control for the power cut tests.
#[test]
fn power_cut_loses_reservations_if_directory_sync_is_skipped() {
    assert_ne!(cut_everywhere(false, Some("sync_folder")), Vec::<String>::new());
}

#[test]
fn cancelled_update_is_not_loaded_after_power_cut() {
    let old = record(2, ReservationType::WriteExclusive);
    for names_survived in [false, true] {
        let mut file = RecordFile::new(VolatileFiles::with_cut(usize::MAX, None, None), path(), naa());
        let ticket = file.swap(Version(0), &old).unwrap();
        assert_eq!(file.swap_if(ticket, &Record::default(), &|| false).unwrap(), None);
        let files = file.files.after_power_cut(names_survived);
        assert_eq!(RecordFile::new(files, path(), naa()).load().unwrap(), (old.clone(), ticket));
    }
}

#[test]
fn preallocated_files_are_reused() {
    use std::os::unix::fs::MetadataExt as _;
    let folder = tempfile::tempdir().unwrap();
    let path = file_in(folder.path());
    let old = record(40, ReservationType::WriteExclusive);
    record::save(&HostFiles, &path, &Kept::new(naa(), 7, &old)).unwrap();
    FileState::new(path.clone(), naa()).allocate();
    let files = || {
        let found = std::fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().metadata().unwrap());
        found.map(|file| (file.ino(), file.len())).collect::<std::collections::BTreeSet<_>>()
    };
    let (allocated, store) = (files(), FileState::new(path.clone(), naa()));
    let (found, mut ticket) = store.load().unwrap();
    assert_eq!((found, ticket, allocated.len()), (old, Version(7), 3));
    for count in [39, 1, 41] {
        ticket = store.compare_and_swap(ticket, &record(count, ReservationType::WriteExclusive)).unwrap();
        assert_eq!(files(), allocated);
    }
    std::fs::write(&path, "damaged").unwrap();
    FileState::new(path.clone(), naa()).allocate();
    assert_eq!(std::fs::read(&path).unwrap(), b"damaged");
}
