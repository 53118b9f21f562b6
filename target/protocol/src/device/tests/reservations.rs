//! Scripted reservation cases, including regressions known from other targets.
//!
//! fixtures/reservations/README.md describes the script language.

mod bugs;
mod script;

use script::run;

macro_rules! files {
    ($($name:ident: $file:literal;)*) => {$(
        #[test]
        fn $name() {
            run($file, include_str!(concat!("../../../testdata/reservations/", $file)));
        }
    )*};
}

files! {
    windows_cluster_validation_and_failover: "windows.txt";
    pacemaker_fences_with_fence_scsi: "fence_scsi.txt";
    multipath_moves_reservation_between_paths: "mpathpersist.txt";
    vmware_reserves_for_metadata_with_spc2: "vmware.txt";
    coordinator_disks_use_only_registrations: "coordinator.txt";
    registrations_survive_resets_and_logouts: "survival.txt";
    lost_records_are_replaced: "lost.txt";
    spc2_and_persistent_reservations_exclude_each_other: "compatible.txt";
    registers_other_ports: "ports.txt";
    preempt_without_reservation_ignores_type: "preempt.txt";
}

/// Checks that the list above names every case file in `testdata/reservations`.
#[test]
fn every_reservation_script_in_testdata_has_a_test() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/reservations");
    let source = include_str!("reservations.rs");
    for entry in std::fs::read_dir(folder).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(name == "README.md" || source.contains(&format!("\"{name}\"")), "{name}");
    }
}

#[test]
fn sixteen_nodes_can_fence_each_other() {
    let mut text = String::new();
    let nodes: Vec<char> = ('a'..='p').collect();
    for (number, node) in (1..).zip(&nodes) {
        text += &format!("{node} register 0 {number} -> good\n");
    }
    text += "a reserve 1 5 -> good\n";
    for pair in nodes.windows(2) {
        let (victim, winner) = (pair[0], pair[1]);
        let (old, new) = (victim as u32 - 96, winner as u32 - 96);
        text += &format!(
            "{winner} abort {new} {old} 5 -> good\n{victim} ua -> 2a05\n{victim} write -> conflict\n"
        );
        text += &format!("{winner} write -> good\n{winner} held -> 5 {new}\n");
    }
    text += "p keys -> 16\n";
    run("sixteen nodes", &text);
}
