//! Cases that the simulation does not cover: cache losses and refusals by helpers.

use std::num::NonZeroU16;
use std::time::Duration;

use bytes::Bytes;
use lunkeep_common::scsi::persistent::Key;

use super::*;
use crate::block::io::{Cause, Io, IoError, Outcome};
use crate::cluster::keys::{ClaimKey, KeyKind, NodeId};

const LONG: Duration = Duration::MAX;

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

fn key(number: u16, epoch: u32) -> Key {
    let cluster = NonZeroU16::new(7).unwrap();
    ClaimKey { cluster, node: node(number), kind: KeyKind::Exclusive, epoch }.key()
}

fn at(seconds: u64) -> Moment {
    Duration::from_secs(seconds)
}

fn write(offset: u64) -> Io {
    Io::Write { offset, data: Bytes::from_static(b"data"), force_unit_access: false }
}

fn sent(owner: &mut Owner) -> Vec<(RequestId, RouteId)> {
    std::iter::from_fn(|| owner.poll_dispatch()).map(|dispatch| (dispatch.id, dispatch.way)).collect()
}

/// Completes all dispatchable requests, and returns their number.
fn done(owner: &mut Owner, now: Moment) -> usize {
    let sent = sent(owner);
    sent.iter().for_each(|(id, way)| owner.answered(*way, *id, Ok(Bytes::new()), now));
    sent.len()
}

fn redirected(owner: &mut Owner, helper: u16, epoch: u32, quiet: Duration, now: Moment) {
    owner.redirect(node(helper));
    assert!(matches!(owner.poll_action(), Some(Action::Ask { .. })));
    owner.asked(Ok(Continued { key: key(helper, epoch), quiet }), now);
    assert_eq!(owner.route(), Route::Through(node(helper)));
}

#[test]
fn next_flush_fails_if_the_target_restarted_during_a_route_change() {
    // Each case lists the seconds since the device restarted, whether the write was flushed, and whether the
    // next flush fails.
    for (quiet, flushes, lost) in [(3, false, true), (30, false, false), (3, true, false)] {
        let mut owner = Owner::new(node(1), key(1, 1));
        owner.submit(write(0), at(10));
        done(&mut owner, at(10));
        if flushes {
            owner.submit(Io::Flush, at(11));
            done(&mut owner, at(11));
        }
        redirected(&mut owner, 2, 2, Duration::from_secs(quiet), at(20));
        while owner.poll_answer().is_some() {}
        for expected in [lost, false] {
            owner.submit(Io::Flush, at(21));
            done(&mut owner, at(21));
            let (_, answer) = owner.poll_answer().unwrap();
            assert_eq!(answer.is_err(), expected, "{quiet} {flushes}: {answer:?}");
        }
    }
}

#[test]
fn error_of_a_cancelled_flush_is_reported_by_the_next_flush() {
    let mut owner = Owner::new(node(1), key(1, 1));
    owner.submit(write(0), at(10));
    done(&mut owner, at(10));
    redirected(&mut owner, 2, 2, Duration::from_secs(3), at(20));
    while owner.poll_answer().is_some() {}
    for _ in 0..2 {
        owner.submit(Io::Flush, at(21));
        done(&mut owner, at(21));
        let (_, answer) = owner.poll_answer().unwrap();
        owner.unheard(&answer.unwrap_err());
    }
}

#[test]
fn unfinished_writes_are_resent_in_order_after_redirection() {
    let mut owner = Owner::new(node(1), key(1, 1));
    let [first, second, other] = [0, 0, 8].map(|offset| owner.submit(write(offset), at(1)));
    let before = sent(&mut owner);
    assert_eq!(before.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [first, other], "the second waits");
    redirected(&mut owner, 2, 2, LONG, at(2));
    owner.answered(before[0].1, first, Ok(Bytes::new()), at(2));
    assert!(owner.poll_answer().is_none());
    let after = sent(&mut owner);
    assert_eq!(after.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [first, other]);
    // `ClaimLost` only means that the route has failed, so the request must stay queued.
    let cause = Cause::ClaimLost("taken".into());
    owner.answered(
        after[1].1,
        other,
        Err(IoError { request: "write", outcome: Outcome::Unknown, cause }),
        at(3),
    );
    owner.answered(after[0].1, first, Ok(Bytes::new()), at(3));
    assert_eq!(owner.poll_answer().map(|(id, _)| id), Some(first));
    assert!(owner.poll_answer().is_none());
    assert_eq!(sent(&mut owner), [(second, after[0].1)]);
}

#[test]
fn owner_resumes_direct_io_if_redirection_is_refused() {
    let refused = || Refusal::Unreachable("busy".into());
    let mut owner = Owner::new(node(1), key(1, 1));
    owner.redirect(node(2));
    owner.submit(write(0), at(1));
    assert_eq!(done(&mut owner, at(1)), 0, "requests wait");
    owner.asked(Err(refused()), at(2));
    assert_eq!((owner.route(), done(&mut owner, at(2))), (Route::Direct, 1));

    // Once its reservation has been preempted, the owner cannot fall back to direct I/O. It then loses the
    // LUN, because the new holder is node 3 and not its helper, node 2.
    owner.redirect(node(2));
    owner.preempted("taken");
    owner.asked(Err(refused()), at(3));
    assert_eq!(owner.route(), Route::None);
    owner.path_is_back();
    owner.claimed(Err(Refusal::of(key(1, 1), Some(key(3, 2)), "held".into())), at(4));
    assert_eq!(owner.route(), Route::Lost);
    owner.submit(write(0), at(5));
    assert!(std::iter::from_fn(|| owner.poll_answer()).last().unwrap().1.is_err());
}

#[test]
fn redirect_request_is_resent_if_the_helper_nodes_response_is_lost() {
    let taken = || Refusal::Taken("held by node 2".into());
    let ask = |number| Some(Action::Ask { helper: node(number), over: key(1, 5) });
    // Test the three ways in which the owner can learn that another node holds the LUN: from the target, from
    // another helper, or by trying to reclaim the LUN.
    for found in [
        |owner: &mut Owner, _: Refusal| owner.preempted("taken"),
        |owner: &mut Owner, taken: Refusal| {
            owner.redirect(node(3));
            assert!(matches!(owner.poll_action(), Some(Action::Ask { .. })));
            owner.asked(Err(taken), at(2));
        },
        |owner: &mut Owner, taken: Refusal| {
            owner.redirect(node(3));
            owner.preempted("taken");
            owner.asked(Err(Refusal::Unreachable("busy".into())), at(2));
            owner.path_is_back();
            assert!(matches!(owner.poll_action(), Some(Action::Claim { .. })));
            owner.claimed(Err(taken), at(2));
        },
    ] {
        let mut owner = Owner::new(node(1), key(1, 5));
        owner.submit(write(0), at(1));
        owner.redirect(node(2));
        assert_eq!(owner.poll_action(), ask(2));
        owner.asked(Err(Refusal::Unheard("the connection broke".into())), at(1));
        assert_eq!((owner.route(), done(&mut owner, at(1))), (Route::Direct, 1), "direct I/O must resume");
        owner.submit(write(0), at(2));
        found(&mut owner, taken());
        assert_eq!((owner.poll_action(), done(&mut owner, at(2))), (ask(2), 0));
        owner.asked(Ok(Continued { key: key(2, 6), quiet: LONG }), at(3));
        assert_eq!((owner.route(), done(&mut owner, at(3))), (Route::Through(node(2)), 1));
    }
    // The owner keeps retrying while responses are lost, because the helper node may have claimed the LUN.
    let mut owner = Owner::new(node(1), key(1, 5));
    owner.redirect(node(2));
    for _ in 0..20 {
        owner.asked(Err(Refusal::Unheard("the connection broke".into())), at(1));
        owner.preempted("taken");
        owner.path_is_back();
        owner.claimed(Err(taken()), at(2));
        assert_eq!(owner.route(), Route::Asking(node(2)));
    }
    // An unreachable helper is retried a limited number of times.
    let mut owner = Owner::new(node(1), key(1, 5));
    owner.redirect(node(2));
    owner.asked(Err(Refusal::Unheard("the connection broke".into())), at(1));
    owner.preempted("taken");
    for _ in 1..3 {
        owner.asked(Err(Refusal::Unreachable("no answer".into())), at(2));
        assert_eq!(owner.route(), Route::None);
        owner.path_is_back();
        owner.claimed(Err(taken()), at(3));
        assert_eq!(owner.route(), Route::Asking(node(2)));
    }
    owner.asked(Err(Refusal::Unreachable("no answer".into())), at(4));
    owner.path_is_back();
    owner.claimed(Err(taken()), at(5));
    assert_eq!(owner.route(), Route::Lost);
    // The helper reports that a third node has the LUN.
    let mut owner = Owner::new(node(1), key(1, 5));
    owner.redirect(node(2));
    owner.asked(Err(Refusal::Unheard("the connection broke".into())), at(1));
    owner.preempted("taken");
    owner.asked(Err(taken()), at(2));
    assert_eq!(owner.route(), Route::Lost);
}

/// A gap between the owner's epoch and the helper node's epoch means that another node may have held the LUN.
#[test]
fn redirect_requires_consecutive_claim_epochs() {
    for (next, follows) in [(key(2, 6), true), (key(2, 7), false), (key(2, 5), false), (key(3, 6), false)] {
        let mut owner = Owner::new(node(1), key(1, 5));
        owner.redirect(node(2));
        owner.asked(Ok(Continued { key: next, quiet: LONG }), at(1));
        assert_eq!(owner.route() == Route::Through(node(2)), follows, "{next}");
    }
    // A failed takeover is transient if the same claim still holds the LUN and was only given up (parked),
    // because no other node has taken the LUN.
    let parked = ClaimKey { kind: KeyKind::Parked, ..ClaimKey::of(key(2, 6)).unwrap() }.key();
    assert_eq!(Refusal::of(key(2, 6), Some(parked), String::new()), Refusal::Unreachable(String::new()));
}
