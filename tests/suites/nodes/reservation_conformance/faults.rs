//! A relay simulates target bugs by modifying PDUs. Each bug must cause failures in conformance cases that
//! otherwise pass.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use lunkeep_tests::liar::{Liar, Lie, Twist};

use super::served::{Served, with_verdict};

fn unmodified() -> Twist {
    Box::new(|_| {})
}

/// Asserts that the cases listed in `only` succeed with unmodified PDUs, and that a case whose name starts
/// with `failing_case` fails once the bug is injected.
fn assert_detected(only: &[&str], failing_case: &str, requests: Twist, responses: Twist) {
    let served = Served::ours();
    let arguments: Vec<&str> = only.iter().flat_map(|name| ["--only", name]).collect();
    let honest = Liar::to(served.portals[0], unmodified(), unmodified());
    let (outcome, report) = served.run_suite(honest.portal(), &arguments);
    assert_eq!(with_verdict(&report, "failed"), [""; 0], "cases failed without an injected bug");
    assert_eq!(outcome.code(), Some(0), "the control: {}", outcome.stderr);
    let liar = Liar::to(served.portals[0], requests, responses);
    let (outcome, report) = served.run_suite(liar.portal(), &arguments);
    let failed = with_verdict(&report, "failed");
    assert!(
        failed.iter().any(|case| case.starts_with(failing_case)),
        "no case {failing_case} among {failed:#?}"
    );
    assert_eq!(outcome.code(), Some(8), "{}", outcome.stderr);
    served.assert_healthy();
}

/// Asserts that the cases selected by `only` still pass when the relay modifies the responses.
fn is_accepted(only: &str, responses: Twist) {
    let served = Served::ours();
    let other = Liar::to(served.portals[0], unmodified(), responses);
    let (outcome, report) = served.run_suite(other.portal(), &["--only", only]);
    assert_eq!(with_verdict(&report, "failed"), [""; 0], "{only}");
    assert_eq!(outcome.code(), Some(0), "{}", outcome.stderr);
    served.assert_healthy();
}

/// Modifies the responses to one operation code.
fn on_opcode(opcode: u8, mut lie: impl FnMut(&mut Lie, [u8; 16]) + Send + 'static) -> Twist {
    Box::new(move |pdu| {
        if let Some(cdb) = pdu.cdb.filter(|cdb| cdb[0] == opcode) {
            lie(pdu, cdb);
        }
    })
}

/// Modifies the Data-In payload of PERSISTENT RESERVE IN commands with this service action.
fn parameter_data(action: u8, mut lie: impl FnMut(&mut Vec<u8>) + Send + 'static) -> Twist {
    on_opcode(0x5e, move |pdu, cdb| {
        if pdu.opcode() == 0x25 && cdb[1] & 0x1f == action {
            lie(&mut pdu.data);
        }
    })
}

#[test]
fn detects_good_instead_of_conflict() {
    let lie = on_opcode(0x35, |pdu, _| {
        if pdu.status() == Some(0x18) {
            pdu.set_status(0);
        }
    });
    assert_detected(
        &["matrix/SYNCHRONIZE CACHE(10)"],
        "matrix/SYNCHRONIZE CACHE(10)/type-1/stranger",
        unmodified(),
        lie,
    );
}

#[test]
fn detects_successful_preempt_of_unknown_key() {
    let lie = on_opcode(0x5f, |pdu, cdb| {
        if cdb[1] == 4 && pdu.status() == Some(0x18) {
            pdu.set_status(0);
        }
    });
    assert_detected(&["preempt/no-match", "preempt/loser"], "preempt/no-match", unmodified(), lie);
}

#[test]
fn detects_wrong_unit_attention() {
    let lie: Twist = Box::new(|pdu| {
        if pdu.code() == Some((0x2a, 5)) {
            pdu.data[15] = 3;
        }
    });
    assert_detected(&["preempt/holder"], "preempt/holder", unmodified(), lie);
}

#[test]
fn detects_conflict_status_instead_of_invalid_release_sense() {
    let lie = on_opcode(0x5f, |pdu, _| {
        if pdu.code() == Some((0x26, 4)) {
            pdu.set_status(0x18);
        }
    });
    assert_detected(&["release/wrong-type"], "release/wrong-type/type-8", unmodified(), lie);
}

#[test]
fn detects_prgeneration_that_never_increments() {
    let lie = parameter_data(0, |data| data.iter_mut().take(4).for_each(|byte| *byte = 0));
    assert_detected(&["generation"], "generation/register", unmodified(), lie);
}

#[test]
fn detects_wrong_key_byte_order() {
    let lie = parameter_data(3, |data| {
        if data.len() >= 16 {
            data[8..16].reverse();
        }
    });
    assert_detected(&["in/read-full-status", "register/new"], "in/read-full-status", unmodified(), lie);
}

#[test]
fn detects_truncated_additional_length() {
    let lie = on_opcode(0x5e, |pdu, _| {
        if pdu.opcode() == 0x25 && pdu.data.len() >= 8 {
            let len = u32::try_from(pdu.data.len() - 8).unwrap();
            pdu.data[4..8].copy_from_slice(&len.to_be_bytes());
        }
    });
    assert_detected(&["in/cut-read-keys"], "in/cut-read-keys", unmodified(), lie);
}

#[test]
fn detects_nonzero_key_of_all_registrants_reservation() {
    let lie = parameter_data(1, |data| {
        if data.len() == 24 && matches!(data[21] & 0x0f, 7 | 8) {
            data[15] = 1;
        }
    });
    assert_detected(&["reserve/becomes-holder"], "reserve/becomes-holder/type-7", unmodified(), lie);
}

#[test]
fn detects_registrations_lost_on_logout() {
    // Rewrite the ISID in each login request, so that the target sees a new initiator port. Restore the
    // original ISID in the response.
    let mut logins: HashMap<[u8; 6], u8> = HashMap::new();
    let names: Arc<Mutex<HashMap<[u8; 6], [u8; 6]>>> = Arc::default();
    let known = names.clone();
    let requests: Twist = Box::new(move |pdu| {
        if pdu.opcode() == 0x03 {
            let isid: [u8; 6] = pdu.header[8..14].try_into().unwrap();
            let first = pdu.data.windows(14).any(|window| window == b"InitiatorName=");
            let count = logins.entry(isid).or_default();
            *count += u8::from(first);
            pdu.header[9] ^= *count;
            known.lock().unwrap().insert(pdu.header[8..14].try_into().unwrap(), isid);
        }
    });
    let responses: Twist = Box::new(move |pdu| {
        if pdu.opcode() == 0x23
            && let Some(isid) = names.lock().unwrap().get(&pdu.header[8..14])
        {
            pdu.header[8..14].copy_from_slice(isid);
        }
    });
    assert_detected(&["session/logout"], "session/logout", requests, responses);
}

#[test]
fn detects_ignored_aptpl() {
    let lie: Twist = Box::new(|pdu| {
        if pdu.opcode() == 0x01 && pdu.cdb.is_some_and(|cdb| cdb[0] == 0x5f) && pdu.data.len() >= 24 {
            pdu.data[20] &= !1;
        }
    });
    assert_detected(&["aptpl/active"], "aptpl/active", lie, unmodified());
}

#[test]
fn detects_register_and_move_that_always_unregisters() {
    // Always set UNREG.
    let lie: Twist = Box::new(|pdu| {
        if pdu.opcode() == 0x01
            && pdu.cdb.is_some_and(|cdb| cdb[0] == 0x5f && cdb[1] == 7)
            && pdu.data.len() >= 24
        {
            pdu.data[17] |= 2;
        }
    });
    assert_detected(&["move/to-an-unregistered-port"], "move/to-an-unregistered-port", lie, unmodified());
}

#[test]
fn detects_incomplete_preempt() {
    // Turn PREEMPT AND ABORT into REGISTER AND IGNORE EXISTING KEY with the sender's key, which returns GOOD.
    let lie: Twist = Box::new(|pdu| {
        if pdu.opcode() == 0x01
            && pdu.cdb.is_some_and(|cdb| cdb[0] == 0x5f && cdb[1] == 5)
            && pdu.data.len() == 24
        {
            pdu.header[33] = 6;
            let own: [u8; 8] = pdu.data[..8].try_into().unwrap();
            pdu.data[8..16].copy_from_slice(&own);
        }
    });
    assert_detected(
        &["preempt-and-abort/registrant", "fence/preempt-and-abort-of-a-registrant/type-5"],
        "fence/preempt-and-abort-of-a-registrant/type-5",
        lie,
        unmodified(),
    );
}

#[test]
fn tolerates_missing_all_tg_pt_bit_in_read_full_status() {
    let unsaid = parameter_data(3, |data| data.iter_mut().skip(20).take(1).for_each(|flags| *flags &= !2));
    is_accepted("all-tg-pt/shown", unsaid);
}

#[test]
fn suite_allows_replace_lost_reservation_to_return_conflict() {
    let conflict = on_opcode(0x5f, |pdu, cdb| {
        if cdb[1] == 8 && pdu.status().is_some() {
            pdu.set_status(0x18);
        }
    });
    is_accepted("replace/on-a-free-unit", conflict);
}

#[test]
fn suite_allows_unsupported_reservation_type_if_tmv_is_clear() {
    let mut clear_type_mask = parameter_data(2, |data| {
        if let [_, _, _, modes, types @ ..] = data.as_mut_slice() {
            *modes &= !0x80;
            types.fill(0);
        }
    });
    let mut refused = on_opcode(0x5f, |pdu, cdb| {
        if (cdb[1], cdb[2]) == (1, 8) && pdu.status().is_some() {
            pdu.set_status(0x18);
        }
    });
    let both = move |pdu: &mut Lie| {
        clear_type_mask(pdu);
        refused(pdu);
    };
    is_accepted("in/type-mask", Box::new(both));
}

#[test]
fn unresponsive_target_times_out() {
    let served = Served::ours();
    // Turn READ RESERVATION into a NOP-Out that needs no response, so that it times out.
    let lie: Twist = Box::new(|pdu| {
        if pdu.opcode() == 0x01 && pdu.cdb.is_some_and(|cdb| cdb[0] == 0x5e && cdb[1] == 1) {
            pdu.header[16..20].fill(0xff);
            pdu.header[0] = 0x40;
            pdu.header[1] = 0x80;
            pdu.header[20..24].fill(0xff);
        }
    });
    let liar = Liar::to(served.portals[0], lie, unmodified());
    let (outcome, report) = served.run_suite(liar.portal(), &["--only", "register/new", "--timeout", "1"]);
    assert_eq!(with_verdict(&report, "failed").len(), 1, "{outcome}");
    assert_eq!(outcome.code(), Some(8), "{outcome}");
}
