//! `one_port_per_name`: all logins of an initiator name have one registration.

use lunkeep_tests::wire::{opcode, rw10};

use super::*;

const GOOD: u8 = 0x00;
const CONFLICT: u8 = 0x18;
const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const PREEMPT: u8 = 4;
const PREEMPT_AND_ABORT: u8 = 5;

fn ready(served: &Served, name: &str, isid: u8) -> Peer {
    let mut peer = login(served, name, isid).unwrap();
    assert!(peer.is_ready(0));
    peer
}

fn write_status(peer: &mut Peer) -> u8 {
    peer.write_blocks(0, 0, &[7; 512], 512).status
}

fn reserve(peer: &mut Peer) {
    assert_eq!([peer.reserve_out(0, REGISTER, 0, 1, 0), peer.reserve_out(0, RESERVE, 1, 0, 0)], [GOOD; 2]);
}

#[test]
fn logins_of_a_name_share_their_registration_and_their_fence() {
    let served = serve("one_port_per_name = true", &[]);
    reserve(&mut ready(&served, A, 2));
    let served = assert_saved(served);
    let mut logins = [3, 4].map(|isid| ready(&served, A, isid));
    let mut other = ready(&served, B, 3);
    assert_eq!(logins.each_mut().map(write_status), [GOOD; 2]);
    assert_eq!(write_status(&mut other), CONFLICT);
    assert_eq!(served.ctl("reservations")["luns"][0]["registrations"][0]["logged_in"], true);

    let write = logins[1].command_frame(0, &rw10(0x2a, 8, 1), 0xa1, 512);
    logins[1].send(&write);
    let r2t = logins[1].expect(opcode::R2T);
    assert_eq!(other.reserve_out(0, REGISTER, 0, 2, 0), GOOD);
    assert_eq!(other.reserve_out(0, PREEMPT_AND_ABORT, 2, 1, 0), GOOD);
    logins[1].give(&r2t, &[9; 512]);
    logins[1].until_quiet();
    for login in &mut logins {
        let attentions = Vec::from_iter((0..3).filter_map(|_| login.command_in(0, &[0; 6], 0).sense_code()));
        assert!(attentions.contains(&(6, 0x2a, 5)), "{attentions:?}");
        assert_eq!(write_status(login), CONFLICT);
    }
    assert_eq!(write_status(&mut ready(&served, A, 5)), CONFLICT);
    assert_eq!(other.read_blocks(0, 8, 1, 512).data, [0; 512]);
}

#[test]
fn guest_migrates_with_its_reservation_unless_it_is_fenced() {
    let served = serve("one_port_per_name = true", &[]);
    let mut source = ready(&served, A, 2);
    let mut other = ready(&served, B, 2);
    reserve(&mut source);
    let mut destination = ready(&served, A, 3);
    assert_eq!(destination.reserve_out(0, REGISTER, 0, 1, 0), GOOD);
    assert_eq!(destination.reserve_out(0, PREEMPT, 1, 1, 0), GOOD);
    source.logout();
    assert_eq!(write_status(&mut destination), GOOD);
    assert_eq!(write_status(&mut other), CONFLICT);

    assert_eq!(other.reserve_out(0, REGISTER, 0, 2, 0), GOOD);
    assert_eq!(other.reserve_out(0, PREEMPT_AND_ABORT, 2, 1, 0), GOOD);
    let mut next = ready(&served, A, 4);
    assert_eq!(next.reserve_out(0, REGISTER, 0, 1, 0), CONFLICT);
    assert_eq!(next.reserve_out(0, PREEMPT, 1, 1, 0), CONFLICT);
    assert_eq!(write_status(&mut next), CONFLICT);
}

#[test]
fn conflict_with_an_earlier_login_names_the_setting() {
    let served = serve("", &[]);
    let mut first = ready(&served, A, 2);
    reserve(&mut first);
    let mut second = ready(&served, A, 3);
    assert_eq!([write_status(&mut second), write_status(&mut ready(&served, B, 4))], [CONFLICT; 2]);
    first.logout();
    served.target.wait_for_log(&format!("session ended initiator={A}"));
    assert!(!served.target.log().contains("one_port_per_name"));
    assert_eq!(write_status(&mut second), CONFLICT);
    let step = format!("access --target {IQN} one-port-per-name on");
    served.target.wait_for_log(&format!("one_port_per_name: ctl {step}"));

    assert_eq!(served.ctl(&format!("{step} --within 0"))["sessions"]["dropped"], 1);
    let served = assert_saved(served);
    let mut again = ready(&served, A, 5);
    assert_eq!(write_status(&mut again), CONFLICT);
    assert_eq!(again.reserve_out(0, REGISTER, 0, 1, 0), GOOD);
    assert_eq!(write_status(&mut ready(&served, A, 6)), GOOD);
}

#[test]
fn lost_writes_are_still_reported_to_each_login() {
    let folder = Folder::new();
    folder.write("lab.toml", config("one_port_per_name = true").replace(".raw", ".vhdx"));
    let served = start(folder, &[]);
    served.ctl("snapshot create empty");
    assert_eq!(write_status(&mut ready(&served, A, 2)), GOOD);
    served.target.wait_for_log("session ended");
    served.ctl("snapshot revert empty");
    assert_eq!(write(&mut ready(&served, A, 3), 0), Some((4, 0x0c, 0)));
}
