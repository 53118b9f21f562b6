//! Task management functions and the commands that were sent before them (RFC 7143 §4.2.3.3, §11.5).

use super::*;

const LUN: Lun = Lun(3 << 48);
const OTHER_LUN: Lun = Lun(4 << 48);

/// The first byte of each CDB delivered to the device.
fn begun(peer: &mut Peer) -> Vec<u8> {
    std::iter::from_fn(|| peer.session.poll_event())
        .map(|event| match event {
            Event::Command(request) => request.cdb[0],
            other => panic!("{other:?}"),
        })
        .collect()
}

/// Sends a task management function after three writes. The first write is delayed, and the last is for
/// another LUN. Returns the commands delivered once the first write arrives.
fn begun_after(function: TaskManagementFunction, result: TaskManagementResult) -> (Peer, Vec<u8>) {
    let mut peer = Peer::normal();
    let write = |peer: &mut Peer, itt, lun| {
        let command = peer.command(itt, 512);
        ScsiCommand { write: true, is_final: false, lun, ..command }
    };
    let first = write(&mut peer, 1, LUN);
    for (itt, lun) in [(2, LUN), (3, OTHER_LUN)] {
        let command = write(&mut peer, itt, lun);
        peer.send(command, &[]);
        peer.data_out(itt, TargetTransferTag::RESERVED, 0, 0, &[7; 512], true);
    }
    peer.manage(function, 50, u32::MAX);
    let Some(Event::TaskManagement { cid, itt, .. }) = peer.session.poll_event() else { panic!() };
    peer.session.task_management_done(cid, itt, result);
    peer.sent_one();
    peer.send(first, &[]);
    peer.data_out(1, TargetTransferTag::RESERVED, 0, 0, &[7; 512], true);
    let begun = begun(&mut peer);
    (peer, begun)
}

#[test]
fn tmf_aborts_earlier_commands_that_arrive_late() {
    use TaskManagementFunction as F;
    for (function, expected) in [
        (F::AbortTaskSet, vec![3]),
        (F::ClearTaskSet, vec![3]),
        (F::LogicalUnitReset, vec![3]),
        (F::TargetWarmReset, vec![]),
    ] {
        let (mut peer, begun) = begun_after(function, TaskManagementResult::FunctionComplete);
        assert_eq!(begun, expected, "{function:?}");
        assert_eq!(peer.session.window.room() as usize, 4 - expected.len(), "{function:?}");
        // A new write that reuses the tag of an aborted write must not receive the aborted write's data.
        let task = peer.write(2, 512, &[], false);
        peer.session.solicit(task, 512);
        peer.data_out(2, TargetTransferTag::RESERVED, 0, 0, &[8; 512], true);
        assert_eq!(delivered(&mut peer), [8; 512], "{function:?}");
    }
}

#[test]
fn failed_tmf_aborts_no_commands() {
    let refused = TaskManagementResult::LunDoesNotExist;
    let (_, begun) = begun_after(TaskManagementFunction::LogicalUnitReset, refused);
    assert_eq!(begun, [1, 2, 3]);
}
