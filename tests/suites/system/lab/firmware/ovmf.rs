//! The UEFI variables that OVMF's "iSCSI Configuration" menu would store. The layouts are those of edk2's
//! `NetworkPkg/IScsiDxe`.

use std::net::Ipv4Addr;

use lunkeep_tests::lab::{A, IQN, host};
use uuid::{Uuid, uuid};

use super::{MAC, SECRET, USER};

const INITIATOR_NAME_PROTOCOL: Uuid = uuid!("59324945-ec44-4c0d-b1cd-9db139df070c");
const ISCSI_CONFIG: Uuid = uuid!("4b47d616-a8d6-4552-9d44-ccad2e0f4cf9");
/// The number of boot attempt configurations that OVMF's iSCSI driver stores, including unused ones.
const ATTEMPTS: u8 = 8;
/// Offset after the headers of the firmware volume and the variable store.
const FIRST_VARIABLE: usize = 100;

/// Writes one enabled boot attempt into an empty variable store.
pub(super) fn configure_iscsi(store: &mut [u8]) {
    let mut all = variable("I_NAME", INITIATOR_NAME_PROTOCOL, format!("{}\0", host(1)).as_bytes());
    all.extend(variable("AttemptOrder", ISCSI_CONFIG, &[1]));
    all.extend(variable("InitialAttemptOrder", ISCSI_CONFIG, &Vec::from_iter(1..=ATTEMPTS)));
    for index in 1..=ATTEMPTS {
        all.extend(variable(&format!("Attempt {index}"), INITIATOR_NAME_PROTOCOL, &attempt(index)));
    }
    let place = &mut store[FIRST_VARIABLE..][..all.len()];
    assert!(place.iter().all(|byte| *byte == 0xff), "the variable store is not empty");
    place.copy_from_slice(&all);
}

/// Encodes an `AUTHENTICATED_VARIABLE_HEADER`, followed by the name and data. The variable has the state
/// `VAR_ADDED`, is non-volatile, and is accessible to boot services.
fn variable(name: &str, vendor: Uuid, data: &[u8]) -> Vec<u8> {
    let name: Vec<u8> = name.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect();
    let [name_len, data_len] = [name.len(), data.len()].map(|len| u32::try_from(len).unwrap().to_le_bytes());
    let start = [0xaa, 0x55, 0x3f, 0, 3, 0, 0, 0];
    let mut bytes = [&start[..], &[0; 28], &name_len, &data_len, &vendor.to_bytes_le(), &name, data].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0xff);
    bytes
}

/// An `ISCSI_ATTEMPT_CONFIG_NVDATA`. Only the first is enabled.
fn attempt(index: u8) -> Vec<u8> {
    let (name, enabled) = (format!("Attempt {index}"), u8::from(index == 1));
    let fields: [(usize, &[u8]); 15] = [
        (17, &[index]),
        (26, name.as_bytes()),
        (38, MAC.as_bytes()),
        (182, &3260_u16.to_le_bytes()),
        (184, &[enabled]),
        // InitiatorInfoFromDhcp
        (222, &[1]),
        (224, IQN.as_bytes()),
        (448, &A.parse::<Ipv4Addr>().unwrap().octets()),
        // ConnectTimeout in milliseconds, ConnectRetryCount, IsId
        (473, &20_000_u16.to_le_bytes()),
        (475, &[3]),
        (476, &[0x80, 0, 0, 0, 0, index]),
        // One-way CHAP
        (757, &[1]),
        (759, USER.as_bytes()),
        (886, SECRET.as_bytes()),
        // The field `Actived` (edk2's spelling)
        (1048, &[enabled]),
    ];
    let mut bytes = vec![0; 1049];
    for (at, field) in fields {
        bytes[at..][..field.len()].copy_from_slice(field);
    }
    bytes
}
